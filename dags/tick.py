"""
**tick** dispatches, delivers and checks transactions every few seconds, in one Spark session that lasts ten minutes. Use it
instead of **dispatch**, **deliver** and the checks of **transactions** if latency matters. It permanently occupies one
pool slot, and triggers consumer DAGs only when a run ends.

**Late or missed?** Messages arrive late, but none is lost.

**Failed?** The next run starts within ten minutes and does the same work. It is also safe to retry, even concurrently,
because each message is delivered exactly once. If every run fails, the task log has the cause.
"""

from datetime import timedelta

from airflow.sdk import DAG

from commitlake_jobs import EVERY_DAG, QUEUES_GREW, SHARED_PARAMS, Job, given, text

with DAG(
    dag_id="tick",
    description="Dispatch, deliver and check every few seconds, in one session",
    schedule="*/10 * * * *",
    doc_md=__doc__,
    params=SHARED_PARAMS
    | {
        "every": text("Interval between rounds, in seconds. Default: 5."),
        "lasting": text("Duration of a run, in seconds. Default: 585, so that the next run starts on time."),
        "checker": text("MODULE:NAME of the function that resolves open transactions."),
        "producer_group": text("Check only this producer group's transactions. Default: all groups."),
        "outcomes": text("A file with unique_key and state columns, used instead of a checker."),
    },
    **EVERY_DAG,
):
    Job(
        job="run_cycle",
        options={
            "--every": given("every", "5"),
            "--for": given("lasting", "585"),
            "--checker": given("checker"),
            "--outcomes": given("outcomes"),
            "--producer-group": given("producer_group"),
        },
        outlets=[QUEUES_GREW],
        # The next run is the retry.
        retries=0,
        execution_timeout=timedelta(minutes=30),
    )
