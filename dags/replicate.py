"""
**replicate** copies new messages and metadata from the master (`store`) to `slave` every minute, then dispatches on the
slave.

**Late or missed?** The slave lags, as the master's `replicas` table shows, and the next run catches up. Promoting a lagging
slave loses the messages that it has not copied.

**Failed?** The next run does the same work. It is also safe to retry, because it resumes from the slave's log end offset.
If the logs have diverged, for example after a failover, the error explains how to proceed.
"""

from datetime import timedelta

from airflow.sdk import DAG

from commitlake_jobs import EVERY_DAG, SHARED_PARAMS, Job, given, text

with DAG(
    dag_id="replicate",
    description="Replicate a master to a slave",
    schedule="* * * * *",
    doc_md=__doc__,
    params={
        **SHARED_PARAMS,
        "slave": text("URI of the slave. If empty, the tasks are skipped."),
        "replica_id": text("The slave's replica id. Default: its current id."),
    },
    **EVERY_DAG,
):
    copied = Job(
        job="replicate",
        store=given("slave"),
        options={"--master": given("store"), "--replica-id": given("replica_id")},
        only_with=given("slave"),
        # The next minute's run is the retry.
        retries=0,
        # The first run copies the whole log.
        execution_timeout=timedelta(hours=12),
    )
    copied >> Job(job="dispatch", store=given("slave"), more="", only_with=given("slave"), retries=0)
