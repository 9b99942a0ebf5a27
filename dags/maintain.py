"""
**maintain** deletes segments older than `fileReservedTime` (if that is set), compacts small files and vacuums. It is
scheduled hourly, but a scheduled run does its work only during the store's `deleteWhen` hours (default 04) in the store's
`timeZone` (default UTC). A manual run compacts and vacuums at any hour.

**cycle**, **tick** and **sync** do the same work themselves, so they do not need this DAG. If one of them is maintaining the
store, a scheduled run waits for it.

Retention waits for every consumer group that has offsets, and the task warns of a group that holds it up. Dead letters
expire like other messages. The result `group_losses` lists what each group lost.

**Late or missed?** Queries get slower and the store grows until the next `deleteWhen` hour.

**Failed?** It is safe to retry, even while other jobs write. An interrupted run resumes.
"""

from airflow.sdk import DAG

from commitlake_jobs import EVERY_DAG, LOG_GREW, SHARED_PARAMS, Job

with DAG(
    dag_id="maintain",
    description="Apply retention, compact and vacuum",
    # Hourly, because only the job can read the store's deleteWhen and timeZone.
    schedule="0 * * * *",
    doc_md=__doc__,
    params=SHARED_PARAMS,
    **EVERY_DAG,
):
    Job(job="maintain", flags={"--scheduled": "{{ dag_run.run_type == 'scheduled' }}"}, outlets=[LOG_GREW])
