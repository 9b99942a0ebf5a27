"""
**cycle** runs the whole queue once a minute, in one task. It puts the files of `inbox`, dispatches, delivers due messages
and retries, checks transactions, and lets each group in `consumers` read its messages. It also runs the daily
maintenance, unless **maintain** is doing so or `more` has `--no-maintain`. Enable it instead of **dispatch**,
**deliver** and the groups' own DAGs. For a delay of seconds, enable **tick** instead.

**Late or missed?** Nothing is lost: the next run does everything that is due. It waits for the current run, so give a group
`max_seconds` if it can have a long backlog.

**Failed?** The next run does the same work. It is also safe to retry, even concurrently, although a listener may see a
message again. If every run fails, the task log has the cause.
"""

from datetime import timedelta

from airflow.sdk import DAG

from commitlake_jobs import CYCLE_OPTIONS, CYCLE_PARAMS, EVERY_DAG, QUEUES_GREW, SHARED_PARAMS, Job

with DAG(
    dag_id="cycle",
    description="Put, dispatch, deliver and consume in one task",
    schedule="* * * * *",
    doc_md=__doc__,
    params=SHARED_PARAMS | CYCLE_PARAMS,
    **EVERY_DAG,
):
    Job(
        job="run_cycle",
        options=CYCLE_OPTIONS,
        outlets=[QUEUES_GREW],
        # The next minute's run is the retry.
        retries=0,
        # Runs are sequential, so a hung run would block all later ones.
        execution_timeout=timedelta(hours=1),
    )
