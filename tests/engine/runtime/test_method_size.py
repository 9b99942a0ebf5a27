"""The methods that Spark generates for bulk steps stay small enough for the JIT compiler."""

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
from pyspark.sql import functions as F

from commitlake.pipelines.engine.runtime.method_size import split_method, with_constant, with_first_of
from commitlake.pipelines.engine.runtime.profiles import LOCAL_PROFILE
from commitlake.pipelines.engine.runtime.query_size import COMPILED, QuerySize, session_for

TOO_LONG = re.compile(r"Generated method too long to be JIT compiled: \S+ is (\d+) bytes")


@pytest.fixture(params=["interpreted", "compiled"])
def numbers(spark, request):
    return session_for(spark, QuerySize.SMALL, COMPILED if request.param == "compiled" else {}).range(20)


def test_splits_keep_the_rows_and_their_order(numbers):
    rows = with_constant(split_method(numbers), "now_ms", 7)
    assert rows.dtypes == [("id", "bigint"), ("now_ms", "bigint")]
    assert [tuple(row) for row in rows.collect()] == [(number, 7) for number in range(20)]


def test_first_value_wins_and_later_ones_are_not_evaluated(numbers):
    number = F.col("id")
    values = [F.when(number <= limit, F.lit(limit)) for limit in range(19)]
    values.append(F.when(F.lit(1) / (number - 3) < 0, F.lit(-1)))
    assert [row.first for row in with_first_of(numbers, "first", values).collect()] == [*range(19), None]


def test_small_query_gets_no_further_step(spark):
    rows = session_for(spark, QuerySize.SMALL).range(1)
    assert split_method(rows) is rows


@pytest.mark.slow
def test_bulk_steps_generate_no_method_above_8000_bytes(tmp_path):
    script = Path(__file__).with_name("bulk_steps.py")
    environment = {**os.environ, "COMMITLAKE_SPARK_CONF": str(LOCAL_PROFILE)}
    printed = subprocess.check_output([sys.executable, script, tmp_path], env=environment, cwd=tmp_path)
    logs = {step["step"]: step["log"] for step in map(json.loads, printed.splitlines())}
    assert TOO_LONG.search(logs.pop("control")), "Spark no longer logs large methods in these words"
    assert [step for step, log in logs.items() if "Code generated" not in log] == []
    assert {step: sizes for step, log in logs.items() if (sizes := TOO_LONG.findall(log))} == {}
