"""Linking a published copy to its message when the log no longer has the record that was sent."""

import pytest
from pyspark.sql import functions as F

from commitlake.pipelines.maintenance.erase.lineage import described, offsets_with_link
from commitlake.pipelines.storage.rocketmq.properties import stored_property
from commitlake.pipelines.storage.rocketmq.published import PUBLISHED_BY, origin_name, source_word
from commitlake.schemas import COMMITLOG
from tests.harness import raw

KEY, OTHER_KEY, BATCH_KEY, ID, OTHER_ID = (letter * 32 for letter in "ABCDE")
IMPORTED = {"append_id": "import:1"}


def local(offset, key=KEY, **columns):
    return {"physical_offset": offset, "append_id": "put", "properties": raw(UNIQ_KEY=key), **columns}


def archived(offset, upstream_id=ID, **columns):
    return local(offset, append_id=f"archive {upstream_id} 1 0 0 a", **columns)


def member(key):
    return raw(UNIQ_KEY=key) + raw(UNIQ_KEY=BATCH_KEY)


def dead_letter(key, offset=900, origin_id=ID):
    return archived(
        offset, f"{offset:032}", topic="%DLQ%g", properties=raw(UNIQ_KEY=key, ORIGIN_MESSAGE_ID=origin_id)
    )


# The record that was sent, and the one that is erased.
SAME_MESSAGE = {
    "lost_redrive": (local(900, origin_offset=0), local(0)),
    "expired_original": (local(0), local(900, origin_offset=0)),
    "own_key": (local(900, "ann", origin_offset=0), local(0, "ann")),
    "archived_again": (archived(0), archived(300)),
    "member_archived_again": (archived(0, properties=member(KEY)), archived(300, properties=member(KEY))),
    "expired_original_of_a_dead_letter": (archived(0), dead_letter(KEY)),
    "another_groups_dead_letter": (dead_letter(KEY, 600), dead_letter(KEY)),
    "expired_imported_original": (
        local(0) | IMPORTED,
        dead_letter(KEY, origin_id="0A000002000000010000000000000000") | IMPORTED,
    ),
    "lost_redrive_of_a_dead_letter": (local(1_200, origin_offset=900), archived(0)),
}
OTHER_MESSAGE = {
    "reused_offset": (local(0), local(0, OTHER_KEY)),
    "reused_offset_with_own_keys": (local(0, "ann"), local(0, "bob")),
    "shared_key": (local(0, "ann"), local(300, "ann")),
    "tiered_id": (archived(0), archived(300, key=OTHER_KEY)),
    "tiered_id_and_shared_key": (archived(0, key="ann"), archived(300, key="ann", born_timestamp=3)),
    "other_member": (
        archived(0, properties=member(KEY)),
        archived(0, OTHER_ID, properties=member(OTHER_KEY)),
    ),
    "other_members_dead_letter": (archived(0, OTHER_ID, properties=member(KEY)), dead_letter(BATCH_KEY)),
}


def log_of(spark, *rows, stored_ms=1):
    defaults = {
        "topic": "T", "sys_flag": 0, "born_timestamp": 1, "store_timestamp": stored_ms, "store_host": "10.0.0.2:1",
    }  # fmt: skip
    values = [[(defaults | row).get(name) for name in COMMITLOG.names] for row in rows]
    return spark.createDataFrame(values, COMMITLOG.columns.toNullable())


def is_recognized(spark, sent, erased):
    unique_key = stored_property("UNIQ_KEY")
    key, word = log_of(spark, sent).select(unique_key, source_word(unique_key)).first()
    copy = archived(5_000, "1" * 32, born_timestamp=2, properties=raw(UNIQ_KEY=key, **{PUBLISHED_BY: word}))
    links = described(log_of(spark, erased, stored_ms=2)).select(F.explode("links").alias("link"))
    return not offsets_with_link(log_of(spark, copy), links).isEmpty()


@pytest.mark.parametrize("name", SAME_MESSAGE)
def test_copy_is_linked_to_another_record_of_its_message(spark, name):
    assert is_recognized(spark, *SAME_MESSAGE[name])


@pytest.mark.parametrize("name", OTHER_MESSAGE)
def test_copy_is_not_linked_to_another_message(spark, name):
    assert not is_recognized(spark, *OTHER_MESSAGE[name])


def test_origin_name_does_not_identify_a_users_key(spark):
    log = log_of(spark, *(local(0, f"customer-{number}") for number in range(1_000)))
    assert log.select(origin_name()).distinct().count() <= 256
