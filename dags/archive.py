"""
**archive** appends the new messages of a running RocketMQ cluster every minute, and then triggers **dispatch**. Set
`namesrv` and `archive_topics`. If the cluster has ACLs, name a connection with its keys in `rocketmq_connection`. Pass TLS
and namespace options in `more`.

**Late or missed?** The next run catches up. Messages that the brokers delete before then are counted in `lost`.

**Failed?** It is safe to retry: each message is appended exactly once. If one broker is unreachable, the others were still
archived. If the log says that a queue was recreated, trigger one run with `--recover` in `more`.
"""

from datetime import timedelta

from airflow.sdk import DAG

from commitlake_jobs import EVERY_DAG, LOG_GREW, ROCKETMQ_PARAMS, SHARED_PARAMS, Job, given, text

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
    Job(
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
