"""Loading and evaluating class filters (docs/rocketmq/consume-filter-ha.md 4.6)."""

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest
from pyspark.sql import DataFrame, SparkSession

from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.messaging.consume.subscriptions.classes import (
    find_class_filter,
    plan_upload,
)
from commitlake.pipelines.reading.filter.class_filters import (
    UploadedClass,
    expect_uploads,
    load_class_filter,
    source_crc,
    verdicts,
)
from commitlake.pipelines.storage.rocketmq.settings import Settings
from commitlake.pipelines.storage.store.commit import commit
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.schemas import COMMITLOG

SOURCE = """
from __future__ import annotations

from dataclasses import dataclass

LARGE = 3

@dataclass
class Seen:
    group: str
    body: bytes

class Large:
    def match(self, message, context) -> bool:
        if message.body == b"oops":
            raise ValueError(f"{message.topic} has an oops")
        if message.body == b"none":
            return None
        seen = Seen(context.group, message.body)
        return seen.group == "readers" and len(seen.body) > LARGE and message.tags == "A"

class NoFilter:
    pass

class WantsMore:
    def __init__(self, size):
        self.size = size

not_a_class = 3
"""


def upload(class_name: str = "Large", source: str = SOURCE) -> UploadedClass:
    return UploadedClass.of("orders", "readers", class_name, source)


def log_rows(spark: SparkSession, *bodies: str) -> DataFrame:
    """Rows of the log with tag A, one a body, 100 bytes apart."""
    known = {"topic": "orders", "queue_id": 0, "sys_flag": 0, "properties": "TAGS\x01A\x02"}
    rows = [{**known, "physical_offset": 100 * at, "body": body.encode()} for at, body in enumerate(bodies)]
    return spark.createDataFrame(
        [tuple(row.get(name) for name in COMMITLOG.names) for row in rows], COMMITLOG.columns
    )


def said(rows: DataFrame) -> list[tuple]:
    return sorted(tuple(row) for row in rows.collect())


def test_uploaded_class_sees_whole_messages_on_the_executors(spark: SparkSession) -> None:
    answers = verdicts(log_rows(spark, "abc", "abcd"), upload().load(), "readers")
    assert said(answers) == [(0, False, None), (100, True, None)]
    assert answers.columns == ["physical_offset", "match", "error"]


def test_filter_exception_is_not_a_match_result(spark: SparkSession) -> None:
    answers = verdicts(log_rows(spark, "abcd", "oops", "none"), upload().load(), "readers")
    assert said(answers) == [
        (0, True, None),
        (100, None, "ValueError: orders has an oops"),
        (200, None, "match returned None; expected True or False"),
    ]


def test_same_class_name_in_two_sources_gives_two_filters(spark: SparkSession) -> None:
    rows = log_rows(spark, "abc")
    larger, smaller = upload(), upload(source=SOURCE.replace("LARGE = 3", "LARGE = 2"))
    assert said(
        verdicts(rows, larger.load(), "readers").union(verdicts(rows, smaller.load(), "readers"))
    ) == [
        (0, False, None),
        (0, True, None),
    ]


def test_filter_class_loads_from_a_module(
    spark: SparkSession, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "filters_of_a_test.py").write_text(SOURCE)
    monkeypatch.chdir(tmp_path)
    large = load_class_filter("--filter", "filters_of_a_test:Large")
    assert said(verdicts(log_rows(spark, "abcd"), large, "readers")) == [(0, True, None)]
    with pytest.raises(BadInput, match="--filter filters_of_a_test:NoFilter has no method match"):
        load_class_filter("--filter", "filters_of_a_test:NoFilter")


@pytest.mark.quick
def test_tampered_source_is_not_run() -> None:
    uploaded = upload()
    changed = replace(uploaded, source="raise SystemExit(7)")
    with pytest.raises(BadInput, match=f"CRC {source_crc(changed.source)}.*{uploaded.crc}"):
        changed.load()


@pytest.mark.quick
@pytest.mark.parametrize(
    ("class_name", "source", "complaint"),
    [
        ("Large", "class Large:\nmatch", "Large.*IndentationError"),
        ("Large", "import no_such_module", "ModuleNotFoundError: .*no_such_module"),
        ("Missing", SOURCE, "no class 'Missing'"),
        ("not_a_class", SOURCE, "no class 'not_a_class'"),
        ("NoFilter", SOURCE, r"NoFilter has no method match\(self, message, context\)"),
        ("WantsMore", SOURCE, "WantsMore.*TypeError: .*size"),
    ],
)  # fmt: skip
def test_invalid_upload_is_rejected(class_name: str, source: str, complaint: str) -> None:
    with pytest.raises(BadInput, match=complaint):
        upload(class_name, source)


@pytest.mark.quick
def test_uploads_are_rejected_unless_enabled() -> None:
    expect_uploads(Settings.of({"filterSupportUpload": "true"}))
    with pytest.raises(BadInput, match=r"filterSupportUpload is false"):
        expect_uploads(Settings.of({}))


@pytest.mark.quick
def test_stored_upload_is_not_run_when_uploads_are_disabled(
    new_store: Callable[..., StoreTables],
) -> None:
    for takes in ("true", "false"):
        store = new_store(filterSupportUpload=takes)
        commit(store, lambda at: plan_upload(at, upload()))  # as somebody with access to the tables would
        if takes == "true":
            assert find_class_filter(store.snapshot(), "readers", "orders", "Large")
            continue
        with pytest.raises(BadInput, match=r"filterSupportUpload is false"):
            find_class_filter(store.snapshot(), "readers", "orders", "Large")


def test_crc_matches_rocketmq() -> None:
    assert source_crc("") == 0
    assert (
        source_crc("123456789") == 0xCBF43926 & 0x7FFFFFFF
    )  # the check value of CRC-32, without its highest bit
