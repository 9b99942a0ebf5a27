"""Files as Excel, pandas, Spark, DuckDB and kcat write them. The expected results in cases.json are model-labelled."""

import json
import re

import pytest

from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.storage.store.store import StoreTables
from tests.messaging.inputs.conftest import NOW, read_messages
from tests.paths import DATA

pytestmark = pytest.mark.slow

SAMPLES = DATA / "inputs"
CASES = json.loads((SAMPLES / "cases.json").read_text(encoding="utf-8"))
# Of the cases that allow either result, only these are rejected.
REJECTED = ("_export.jsonl", "by-day", "empty-body.csv")


def cases_of(command):
    return [pytest.param(case, id=case["file"]) for case in CASES if case["command"].startswith(command)]


def summary(row, other_fields):
    due_ms = row.get("due_at_ms") or NOW + (row.get("due_after_ms") or 0)
    values = row | {"due_ms": due_ms, "flag": row.get("flag") or 0}
    others = {name: values[name] for name in other_fields}
    return [
        row.get("parked_topic") or row["topic"],
        row["body"],
        row.get("tags"),
        (row.get("keys") or "").split(),
        others,
    ]


@pytest.mark.parametrize("case", cases_of("put_messages"))
def test_sample_message_file_is_read_as_expected(spark, case):
    path, expected = SAMPLES / case["file"], case["expected"]
    if "rows" in expected and case["file"] not in REJECTED:
        rows = read_messages(spark, path)  # without the case's --format, which is detected
        assert [
            summary(row, wanted[4]) for row, wanted in zip(rows, expected["rows"], strict=True)
        ] == expected["rows"]
    else:
        flags = dict(zip(case["args"][::2], case["args"][1::2], strict=True))
        with pytest.raises(
            BadInput, match=re.escape(expected.get("refusal_naming") or expected["or_refusal_naming"])
        ):
            read_messages(spark, path, format=flags.get("--format"))


@pytest.mark.parametrize("case", cases_of("create_store"))
def test_sample_broker_conf_is_read_as_expected(spark, commitlake, tmp_path, case):
    run = commitlake(*case["command"].split(), SAMPLES / case["file"], "--store", tmp_path / "store")
    assert run.exit_status == 0, run.stderr
    settings, expected = StoreTables(spark, str(tmp_path / "store")).settings, case["expected"]["settings"]
    assert {name: settings.text(name) for name in expected} == expected
