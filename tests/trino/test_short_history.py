"""Real Trino reads a store whose history has been cut."""

from commitlake import Store
from commitlake.pipelines.maintenance.maintain import tiers
from commitlake.schemas import COMMITLOG
from tests.harness import START_MS
from tests.histories import SHORT, commit_versions, cut_everything
from tests.s3.conftest import bucket, on_s3, s3  # noqa: F401
from tests.trino.test_deletion_vectors import sql  # noqa: F401


def test_log_keeps_its_rows_through_cuts(sql, on_s3, monkeypatch):  # noqa: F811
    store, sent = on_s3.store, []
    Store(store.spark, store.uri).change_settings(SHORT)
    monkeypatch.setattr(tiers, "NEW_FILES", 2)
    sql(f"CALL system.register_table('lake', 'log', '{store.path(COMMITLOG)}')")
    for bodies in ("abc", "def"):  # the second cut deletes the versions that Trino has cached
        for body in bodies:
            tiers.merge_small_files(store, COMMITLOG)
            on_s3.put(START_MS, {"topic": "T", "body": body})
        sent += bodies
        cut_everything(store, [COMMITLOG])
        assert commit_versions(store, COMMITLOG)[0] > len(sent)
        assert [row[0] for row in sql("SELECT from_utf8(body) FROM log ORDER BY physical_offset")] == sent
