"""
**consume** reads a topic as a consumer group: it calls a listener, schedules retries for failed messages and commits the
group's offsets. Trigger it manually for any group, or copy `my_group.py.example` to give a group its own DAG.

**Late?** The group lags; `commitlake query consumer-progress --group NAME` shows by how much. Messages remain available
until retention deletes them.

**Failed?** It is safe to retry. Delivery is at-least-once, so the listener may see messages again whose offsets were not
committed. Listener errors do not fail the task: those messages count as `failed`, are retried, and finally dead-lettered.
The task also succeeds while the group is paused, or held by `RetryLater`.
"""

from airflow.sdk import DAG

from commitlake_jobs import EVERY_DAG, LOG_GREW, SHARED_PARAMS, Job, given, is_true, text

with DAG(
    dag_id="consume",
    description="Consume a topic as a consumer group",
    schedule=None,
    doc_md=__doc__,
    params=SHARED_PARAMS
    | {
        "group": text("The consumer group."),
        "topic": text("Topic to read. Default: all of the group's subscriptions."),
        "listener": text("MODULE:NAME of def listen(message) -> ConsumeStatus."),
        "filter_type": text("TAG, SQL92 or CLASS; default TAG."),
        "filter": text(
            "Filter expression, or * for all messages. Required if a consumer has stored a filter."
        ),
        "max_messages": text("Maximum number of messages to deliver.", pattern="^[0-9]*$"),
        "max_rate": text("Maximum messages per second.", pattern="^[0-9.]*$"),
        "fair_by": text("Name of a property whose values take turns, such as tenant."),
        "max_rate_per_key": text("Maximum messages per second for each such value.", pattern="^[0-9.]*$"),
        "max_age": text("Skip a message this long after it first fell due, such as 1h."),
        "newest_only": text("true to skip a message if a newer one has the same keys."),
        "retry_delays": text("The delay before each retry, such as 1m,5m,30m."),
    },
    **EVERY_DAG,
):
    Job(
        job="consume",
        options={
            "--group": given("group"),
            "--topic": given("topic"),
            "--listener": given("listener"),
            "--filter-type": given("filter_type"),
            "--filter": given("filter"),
            "--max-messages": given("max_messages"),
            "--max-rate": given("max_rate"),
            "--fair-by": given("fair_by"),
            "--max-rate-per-key": given("max_rate_per_key"),
            "--max-age": given("max_age"),
            "--retry-delays": given("retry_delays"),
        },
        flags={"--newest-only": is_true(given("newest_only"))},
        outlets=[LOG_GREW],
    )
