"""commitlake's LogStores list a local Delta log as Delta's do, at the cost of its recent commits."""

import json
import shutil
from contextlib import contextmanager

import pytest

from commitlake.pipelines.engine.runtime import log_listing
from commitlake.pipelines.engine.spark_internals.delta_commits import checkpoint_file, commit_file
from commitlake.pipelines.engine.spark_internals.delta_log import TableLog
from commitlake.pipelines.engine.spark_internals.delta_log_stores import SessionLogStore
from commitlake.pipelines.engine.spark_internals.delta_transaction import TableChange
from commitlake.pipelines.storage.store.table_commit import commit_change, set_properties
from commitlake.schemas import PROGRESS
from tests.old_logs import age_table
from tests.prerequisites import needs_jdk

OURS, DELTAS = "io.commitlake.storage.IncrementalLocalLogStore", "io.delta.storage.LocalLogStore"
START, NEWEST = 5_000, 5_020
UUID = "80a083e8-7026-4e79-81be-64bd76c43a11"


def listing(spark, log_store, log, version):
    """Return the path, size and time of each file of a version from `version` on."""
    java, conf = spark._jvm, spark._jsparkSession.sessionState().newHadoopConf()
    files = getattr(java, log_store)(conf).listFrom(
        java.org.apache.hadoop.fs.Path(f"{log}/{version:020d}."), conf
    )
    lines = java.org.apache.commons.lang3.StringUtils.join(files, "\n").splitlines()
    statuses = [dict(each.split("=", 1) for each in line.partition("{")[2].split("; ")) for line in lines]
    found = [(each["path"], each.get("length"), each["modification_time"]) for each in statuses]
    return [each for each in found if "/_delta_log/0" in each[0]]


def names_examined(spark):
    return spark._jvm.io.commitlake.storage.LocalListing.namesExamined()


def add(log, *names):
    for name in names:
        (log / name).write_text(name)


def hint(log, version):
    (log / "_last_checkpoint").write_text(json.dumps({"version": version, "size": 1}))


def delete(log, start, end):
    for file in log.glob("0*"):
        if start <= int(file.name[:20]) < end:
            file.unlink()


@pytest.fixture
def log(spark, tmp_path):
    """The end of a long log, with a checkpoint at START."""
    log_listing.enable_incremental_listing(spark)
    log = tmp_path / "a table" / "_delta_log"
    log.mkdir(parents=True)
    for version in range(START - 50, NEWEST + 1):
        add(log, commit_file(version), f"{version:020d}.crc")
    add(log, checkpoint_file(START))
    hint(log, START)
    return log


def later_checkpoint(*suffixes):
    def change(log):
        add(log, *(f"{NEWEST:020d}.checkpoint.{suffix}" for suffix in suffixes))
        hint(log, NEWEST)

    return change


def erase_history(log, *recreated):
    delete(log, 0, NEWEST + 1)
    add(log, checkpoint_file(START + 500), commit_file(START + 500), *recreated)


def lose_many_commits(log):
    add(log, checkpoint_file(START + 500), commit_file(START + 500))
    hint(log, START + 500)


CHANGES = {
    "unchanged": lambda log: None,
    "later checkpoint": later_checkpoint("parquet"),
    "multi-part checkpoint": later_checkpoint(*(f"{part:010d}.{2:010d}.parquet" for part in (1, 2))),
    "V2 checkpoint": later_checkpoint(f"{UUID}.json"),
    "V2 checkpoint at the start": lambda log: (log / checkpoint_file(START)).rename(
        log / f"{START:020d}.checkpoint.{UUID}.parquet"
    ),
    "compaction instead of commits": lambda log: (
        delete(log, START + 1, START + 6),
        add(log, f"{START + 1:020d}.{START + 5:020d}.compacted.json"),
    ),
    "erased history": erase_history,
    "slow writer in an erased history": lambda log: erase_history(
        log, commit_file(START), checkpoint_file(START)
    ),
    "lost commits": lambda log: delete(log, START + 3, NEWEST),
    "lost last commit": lambda log: (log / commit_file(NEWEST)).unlink(),
    "many lost commits": lose_many_commits,
    "no hint": lambda log: (lose_many_commits(log), (log / "_last_checkpoint").unlink()),
    "partial hint": lambda log: (
        lose_many_commits(log),
        (log / "_last_checkpoint").write_text('{"version":5'),
    ),
}


@pytest.mark.parametrize("change", CHANGES)
@needs_jdk
def test_listing_equals_deltas(spark, log, change):
    CHANGES[change](log)
    for version in (0, START, START + 1):
        assert listing(spark, OURS, log, version) == listing(spark, DELTAS, log, version) != []


@needs_jdk
def test_missing_log_fails_as_with_delta(spark, log):
    shutil.rmtree(log)
    with pytest.raises(Exception, match="FileNotFoundException"):
        listing(spark, OURS, log, START)


@needs_jdk
def test_older_commits_cost_nothing(spark, log):
    def cost():
        before = names_examined(spark)
        assert len(listing(spark, OURS, log, START)) == 43
        return names_examined(spark) - before

    young = cost()
    add(log, *map(commit_file, range(500)))
    assert cost() == young > 0


@contextmanager
def application_settings(spark, settings):
    """Replace the application's LogStore settings."""
    conf = spark._jsc.sc().conf()

    def replace(new):
        old = {each._1(): each._2() for each in conf.getAll() if "delta.logStore." in each._1()}
        for name in old:
            conf.remove(name)
        for name, value in new.items():
            conf.set(name, value)
        return old

    log_listing.enable_incremental_listing(spark)
    before = replace(settings)
    try:
        yield
    finally:
        replace(before)


@pytest.mark.parametrize(
    ("settings", "selected"),
    [
        ({}, "io.commitlake.storage.IncrementalHDFSLogStore"),
        ({"spark.delta.logStore.file.impl": DELTAS, "delta.logStore.file.impl": DELTAS}, OURS),
        ({"delta.logStore.file.impl": "io.delta.storage.AzureLogStore"}, "io.delta.storage.AzureLogStore"),
        ({"spark.delta.logStore.class": DELTAS}, DELTAS),
    ],
)
@needs_jdk
def test_only_deltas_default_log_stores_are_replaced(spark, settings, selected):
    with application_settings(spark, settings):
        log_listing._enable_once.__wrapped__(spark)
        assert SessionLogStore(spark, "file:/table").class_name == selected


def test_application_can_opt_out(spark):
    session = spark.newSession()
    session.conf.set(log_listing.INCREMENTAL_LISTING, "false")
    with application_settings(spark, {}):
        log_listing._enable_once.__wrapped__(session)
        assert SessionLogStore(spark, "file:/table").class_name == "io.delta.storage.HDFSLogStore"


def test_application_without_the_jar_keeps_deltas_log_store(spark, monkeypatch, caplog):
    with application_settings(spark, {}):
        monkeypatch.setattr(log_listing.HadoopRuntime, "has_class", lambda *_: False)
        monkeypatch.setattr(log_listing, "log_store_jar", lambda: None)
        log_listing._enable_once.__wrapped__(spark)
        assert SessionLogStore(spark, "file:/table").class_name == "io.delta.storage.HDFSLogStore"
    assert "no JDK" in caplog.text


@needs_jdk
def test_opening_and_committing_examine_only_recent_commits(store):
    spark, path = store.spark, store.path(PROGRESS)
    age_table(spark, path, 1_001, days=1)
    table, before = TableLog(spark, path), names_examined(spark)
    version = commit_change(table, TableChange(table.update(), "append"))
    assert table.update().version == version > 1_001
    assert 0 < names_examined(spark) - before < 1_000  # of 4,000


@pytest.mark.slow
def test_writer_adopts_its_own_checkpoints(store):
    table = store.delta(PROGRESS)
    set_properties(store.spark, store.uri, table.path, {"delta.checkpointInterval": "2"})
    while table.newest().version < 3:
        commit_change(table, TableChange(table.newest(), "append"))
    assert table.newest().checkpoint()[0] == 2
