"""
**dispatch** updates the consume queues, the key index and the other derived tables from the commit log. It is triggered
whenever a job has appended messages. It also runs every five minutes for the store in the Variable `commitlake`, because
failed tasks and jobs outside Airflow append without an event.

**Late?** New messages are durable and can be looked up by id or key, but consumers do not see them yet, and queue queries
report `complete: false`.

**Failed?** It is idempotent and safe to retry, even concurrently. If the derived tables were lost, trigger it with `more`
set to `--rebuild`.
"""

from typing import Any

from airflow.sdk import DAG, AssetOrTimeSchedule, CronTriggerTimetable, task

from commitlake_jobs import DEFAULT_STORE, EVERY_DAG, LOG, QUEUES_GREW, SHARED_PARAMS, Job, stores_of

with DAG(
    dag_id="dispatch",
    description="Update the consume queues and key index after each append",
    schedule=AssetOrTimeSchedule(timetable=CronTriggerTimetable("*/5 * * * *", timezone="UTC"), assets=[LOG]),
    doc_md=__doc__,
    params=SHARED_PARAMS,
    **EVERY_DAG,
):

    @task
    def stores(
        default: str, dag_run: Any = None, triggering_asset_events: Any = None
    ) -> list[dict[str, str]]:
        """Return the distinct stores in the triggering events. Other runs use their params or the Variable instead."""
        if triggering_asset_events and (named := stores_of(triggering_asset_events.get(LOG, []))):
            return named
        return [] if dag_run.run_type == "scheduled" and not default else [{}]

    Job.partial(task_id="dispatch", job="dispatch", outlets=[QUEUES_GREW]).expand_kwargs(
        stores(DEFAULT_STORE)
    )
