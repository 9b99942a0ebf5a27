"""
**sync** keeps a typed Delta table for every topic of a running RocketMQ cluster, and for every table of its change feeds. It
runs every minute, creates the store if needed, and also dispatches and maintains it, so it needs no other DAG. Set `namesrv`
and `lake`. If the cluster has ACLs, name a connection with its keys in `rocketmq_connection`. Pass TLS and namespace options
in `more`.

Each table that a run has changed gets an event for the asset of its name, such as `Asset("lake.shop_orders")`.

**Late or missed?** The next run catches up. Messages that the brokers delete before then are counted in `lost`.

**Failed?** It is safe to retry: each message reaches its table exactly once. The log names the topic or broker and the way
forward. All others were still synced, and have their events. A run that was killed has none.
"""

from datetime import timedelta
from typing import Any

from airflow.sdk import DAG, Asset, AssetAlias, task

from commitlake_jobs import (
    EVERY_DAG,
    QUEUES_GREW,
    ROCKETMQ_PARAMS,
    SHARED_PARAMS,
    Job,
    given,
    is_true,
    text,
    unless_more,
)

TABLE_CHANGED = AssetAlias("commitlake-table-changed")


# Airflow drops the events of a failed task, so one stopped table would silence all others if `sync` emitted them. It needs
# no Spark driver, and so no slot in their pool.
@task(outlets=[TABLE_CHANGED], pool="default_pool")
def changed_tables(**context: Any) -> None:
    """Emit an event for each table in the result of `sync`."""
    result = context["ti"].xcom_pull(task_ids="sync") or {}
    for name in result.get("changed_tables", ()):
        context["outlet_events"][TABLE_CHANGED].add(Asset(name), extra={"store": result["store"]})


with DAG(
    dag_id="sync",
    description="Keep a typed table for every topic of a RocketMQ cluster",
    schedule="* * * * *",
    doc_md=__doc__,
    params=SHARED_PARAMS
    | ROCKETMQ_PARAMS
    | {
        "lake": text("Path or URI of the directory for the tables. If empty, the task is skipped."),
        "sync_topics": text("Topics or patterns, separated by commas. Default: all, including later ones."),
        "sync_tables": text("Patterns that select the tables of change feeds, such as shop.*,!*_old."),
        "snapshot": text("jdbc:mysql://HOST/DATABASE, from which Canal's tables get their existing rows."),
        "verify_every": text("Compare each table with the database in `snapshot` every this many hours."),
        "mysql_connection": text(
            "Id of a connection whose login and password are the account for `snapshot`."
        ),
        "lake_database": text("The database of the catalog in which the tables are registered."),
        "metastore": text("thrift://HOST:PORT of the Hive metastore. Default: from the Spark profile."),
        "canal_time_zone": text("The zone of Canal's JVM, such as Asia/Shanghai."),
        "deletion_vectors": text(
            "`true` marks the replaced rows of change feeds instead of rewriting their files."
        ),
        "omit_bodies": text("`true` leaves a JSON body out of its row if the columns hold all of it."),
    },
    **EVERY_DAG,
):
    sync = Job(
        job="sync",
        options={
            "--namesrv": given("namesrv"),
            "--to": given("lake"),
            "--topic": given("sync_topics"),
            "--tables": given("sync_tables"),
            "--snapshot": given("snapshot"),
            "--verify-every": given("verify_every"),
            "--database": given("lake_database"),
            "--metastore": given("metastore"),
            "--time-zone": given("canal_time_zone"),
            # One round of a series, so that the rewrites of large tables are spaced out.
            "--every": "60",
            "--for": unless_more(["--every"], "0"),
        },
        flags={
            "--deletion-vectors": is_true(given("deletion_vectors")),
            "--omit-bodies": is_true(given("omit_bodies")),
        },
        only_with=given("lake"),
        rocketmq_connection=given("rocketmq_connection"),
        mysql_connection=given("mysql_connection"),
        outlets=[QUEUES_GREW],
        # The next minute's run is the retry.
        retries=0,
        execution_timeout=timedelta(hours=12),
    )
    # A teardown runs after a failure too, and does not hide it in the state of the DAG run.
    sync >> changed_tables().as_teardown()
