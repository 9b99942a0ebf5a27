"""Refuse a commit that would hide damage to its table, and so make it permanent. Every commit passes these guards."""

import shlex
from collections.abc import Iterable

from commitlake.pipelines.engine.spark_internals.delta_commits import commit_file
from commitlake.pipelines.engine.spark_internals.delta_log import TableLog
from commitlake.pipelines.engine.spark_internals.delta_snapshot import DeltaSnapshot
from commitlake.pipelines.engine.spark_internals.files import hadoop_path
from commitlake.pipelines.errors import DamagedTableError
from commitlake.pipelines.storage.store.foreign_changes import expect_no_foreign_change, is_own_application
from commitlake.schemas import STORE_SETTINGS, TABLES_BY_NAME


def expect_can_follow(table: TableLog, newest: DeltaSnapshot, app_ids: Iterable[str] = ()) -> None:
    """Raise DamagedTableError unless a commit that sets these transaction versions can follow the latest version."""
    expect_no_lost_commit(table, newest)
    uri, _, name = table.path.rpartition("/")
    if name in TABLES_BY_NAME and any(is_own_application(name, app_id) for app_id in app_ids):
        expect_no_foreign_change(uri, TABLES_BY_NAME[name], newest)


def expect_no_lost_commit(table: TableLog, newest: DeltaSnapshot) -> None:
    """Raise DamagedTableError if the next version was lost. A repair needs that version, and its unlisted data files."""
    if not table.has_lost_commit(newest.version):
        return
    uri = table.path.rpartition("/")[0]
    settings, files = hadoop_path(table.spark, f"{uri}/{STORE_SETTINGS.name}")
    remedy = (
        f"Run `commitlake validate --store {shlex.quote(uri)} --repair`"
        if files.exists(settings)
        else "Rebuild the table with `commitlake materialize --rebuild`"
    )
    raise DamagedTableError(
        f"{table.path}/_delta_log/{commit_file(newest.version + 1)} is missing, so the table's last commit cannot be read. "
        f"Nothing was committed, because a new commit would replace it for good. {remedy}, then retry.",
        code="DELTA_COMMIT_MISSING",
    )
