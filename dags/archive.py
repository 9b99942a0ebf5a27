"""
**archive** appends the new messages of a running RocketMQ cluster every minute, and then triggers **dispatch**. Set
`namesrv` and `archive_topics`. If the cluster has ACLs, name a connection with its keys in `rocketmq_connection`. Pass TLS
and namespace options in `more`.

**Late or missed?** The next run catches up. Messages that the brokers delete before then are counted in `lost`.

**Failed?** It is safe to retry: each message is appended exactly once. If one broker is unreachable, the others were still
archived. If the log says that a queue was recreated, trigger one run with `--recover` in `more`.
"""

from datetime import timedelta
from typing import Any

from airflow.sdk import DAG, task

from commitlake_jobs import EVERY_DAG, LOG, LOG_GREW, ROCKETMQ_PARAMS, SHARED_PARAMS, Job, given, text

TOPICS = given("archive_topics")

with DAG(
    dag_id="archive",
    description="Archive a running RocketMQ cluster's topics",
    schedule="* * * * *",
    doc_md=__doc__,
    params=SHARED_PARAMS
    | ROCKETMQ_PARAMS
    | {
        "archive_topics": text("Topics separated by commas, or * for all. If empty, the task is skipped."),
        "archive_from": text("Where to start a new topic: first (default), last or a time."),
        "archive_group": text("A consumer group whose offsets show the archive's progress in consoles."),
    },
    **EVERY_DAG,
):
    archive = Job(
        job="archive",
        options={
            "--namesrv": given("namesrv"),
            "--topic": f"{{% set topics %}}{TOPICS}{{% endset %}}{{{{ '' if topics == '*' else topics }}}}",
            "--from": given("archive_from"),
            "--group": given("archive_group"),
        },
        flags={"--all-topics": f"{{% set topics %}}{TOPICS}{{% endset %}}{{{{ topics == '*' }}}}"},
        only_with=TOPICS,
        rocketmq_connection=given("rocketmq_connection"),
        outlets=[LOG_GREW],
        # The next minute's run is the retry.
        retries=0,
        execution_timeout=timedelta(hours=12),
    )

    @task(trigger_rule="one_failed", outlets=[LOG_GREW], retries=0)
    def dispatch_partial_run(target: dict[str, str], ti: Any = None, outlet_events: Any = None) -> None:
        """A failed task emits no event, so announce the messages of the brokers that were archived."""
        if (ti.xcom_pull(task_ids="archive") or {}).get("archived"):
            outlet_events[LOG_GREW].add(LOG, extra=target)

    @task(retries=0)
    def all_brokers_archived() -> None:
        """Fail the run with the archive task. Airflow looks only at the last tasks."""

    target = {
        "store": given("store"),
        "profile": given("profile", "spark-conf/local.conf"),
        "connection": given("connection", "spark_default"),
    }
    archive >> [dispatch_partial_run(target), all_brokers_archived()]
