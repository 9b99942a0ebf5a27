"""Scrubs of the tables in which a healthy store holds no message content."""

from commitlake.pipelines.engine.spark_internals.arrow import frame_of
from commitlake.pipelines.maintenance.erase.row_set import RowSet
from commitlake.pipelines.maintenance.erase.scrubs import scrubs_beside_log
from commitlake.pipelines.storage.rocketmq.redaction import ERASED_TEXT
from commitlake.schemas import VALIDATIONS


def test_only_samples_of_erased_records_are_replaced(spark) -> None:
    samples = [
        f"message_index: the key {key} of topic T, of the record at byte {offset}, is missing"
        for key, offset in (("alice", 7), ("record at byte 7", 70))
    ]
    row = ("run", 0, "index", "complete", "critical", -1, 1, 2, 2, samples)
    rows = frame_of(spark, [row], VALIDATIONS.columns)
    erased = RowSet.of(frame_of(spark, [(7,)], "physical_offset long"))
    (scrub,) = (each for each in scrubs_beside_log(erased, erased, 0) if each.table is VALIDATIONS)

    cleaned = scrub.cleaned(scrub.with_hits(rows)).select(*rows.columns)
    assert cleaned.first().complaints == [ERASED_TEXT, samples[1]]
    assert scrub.hits(cleaned).isEmpty()
