"""
**deliver** moves delayed messages, timed messages and retries to their topics when they are due. It runs every minute, so
a message arrives up to a minute plus Spark's start-up time after its due time.

**Late or missed?** Nothing is lost: the next run delivers everything that is due, in due-time order. A run may take longer
than a minute; the next one waits for it.

**Failed?** The next run does the same work. It is also safe to retry, even concurrently, because each message is delivered
exactly once. If every run fails, the task log has the cause.
"""

from datetime import timedelta

from airflow.sdk import DAG

from commitlake_jobs import EVERY_DAG, LOG_GREW, SHARED_PARAMS, Job

with DAG(
    dag_id="deliver",
    description="Deliver scheduled messages and retries that are due",
    schedule="* * * * *",
    doc_md=__doc__,
    params=SHARED_PARAMS,
    **EVERY_DAG,
):
    Job(
        job="deliver",
        outlets=[LOG_GREW],
        # The next minute's run is the retry.
        retries=0,
        # Runs are sequential, so a hung run would block all later ones.
        execution_timeout=timedelta(minutes=30),
    )
