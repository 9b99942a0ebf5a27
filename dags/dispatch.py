"""
**dispatch** updates the consume queues, the key index and the other derived tables from the commit log. It is triggered
whenever a job has appended messages.

**Late?** New messages are durable and can be looked up by id or key, but consumers do not see them yet, and queue queries
report `complete: false`.

**Failed?** It is idempotent and safe to retry, even concurrently. If the derived tables were lost, trigger it with `more`
set to `--rebuild`.
"""

from typing import Any

from airflow.sdk import DAG, task

from commitlake_jobs import EVERY_DAG, LOG, QUEUES_GREW, SHARED_PARAMS, Job, stores_of

with DAG(
    dag_id="dispatch",
    description="Update the consume queues and key index after each append",
    schedule=[LOG],
    doc_md=__doc__,
    params=SHARED_PARAMS,
    **EVERY_DAG,
):

    @task
    def stores(triggering_asset_events: Any = None) -> list[dict[str, str]]:
        """Return the distinct stores in the triggering events. A manual run uses its params instead."""
        return stores_of((triggering_asset_events or {}).get(LOG, [])) or [{}]

    Job.partial(task_id="dispatch", job="dispatch", outlets=[QUEUES_GREW]).expand_kwargs(stores())
