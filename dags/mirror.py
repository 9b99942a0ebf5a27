"""
**mirror** follows a live RocketMQ broker: every minute it imports and dispatches the new records in the directory
`mirror_from`. The store rejects puts until `commitlake promote` cuts over. Pause this DAG then, or its runs will fail.

**Late or missed?** The mirror lags (`lag_bytes` in the result), and the next run catches up. If the broker deletes segments
before they are imported, the job records the gap in `holes` and warns.

**Failed?** The next run does the same work. It is also safe to retry, because it resumes from the log end offset.
"""

from datetime import timedelta

from airflow.sdk import DAG

from commitlake_jobs import EVERY_DAG, QUEUES_GREW, SHARED_PARAMS, Job, given, text

with DAG(
    dag_id="mirror",
    description="Follow a live RocketMQ broker",
    schedule="* * * * *",
    doc_md=__doc__,
    params=SHARED_PARAMS
    | {
        "mirror_from": text("The broker's storePathRootDir. If empty, the task is skipped."),
        "broker_conf": text("The broker's broker.conf."),
    },
    **EVERY_DAG,
):
    Job(
        job="import_store",
        options={"--from": given("mirror_from"), "--broker-conf": given("broker_conf")},
        flags={"--follow": True},
        only_with=given("mirror_from"),
        outlets=[QUEUES_GREW],
        # The next minute's run is the retry.
        retries=0,
        # The first run imports the whole log.
        execution_timeout=timedelta(hours=12),
    )
