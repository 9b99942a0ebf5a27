"""
**publish** sends messages to a running RocketMQ cluster. Every minute it relays `relay_topic` as the consumer group
`relay_group`. A manual run with `replay_where` replays that selection once instead. Set `namesrv`, and if the cluster has
ACLs, name a connection with its keys in `rocketmq_connection`. Pass TLS and namespace options in `more`.

**Late or missed?** The cluster's consumers get the messages later. The next run catches up.

**Failed?** It is safe to retry: the run resumes, and repeats at most its last seconds of messages. If the broker rejects a
message, its queue waits until the cause is fixed or a run has `--skip-rejected` in `more`.
"""

from datetime import timedelta

from airflow.sdk import DAG

from commitlake_jobs import EVERY_DAG, ROCKETMQ_PARAMS, SHARED_PARAMS, Job, given, text

WHERE = "{{ params.get('replay_where') or '' }}"


def if_relaying(template: str) -> str:
    """Return a template that renders empty in a replay, so that the relay's defaults do not apply to it."""
    return f"{{% if not params.get('replay_where') %}}{template}{{% endif %}}"


with DAG(
    dag_id="publish",
    description="Relay a topic, or replay messages, to a running RocketMQ cluster",
    schedule="* * * * *",
    doc_md=__doc__,
    params=SHARED_PARAMS
    | ROCKETMQ_PARAMS
    | {
        "relay_topic": text(
            "The store's topic to relay. If this and replay_where are empty, the task is skipped."
        ),
        "relay_group": text("The store's consumer group that relays it. Default: relay."),
        "replay_where": text("Instead of relaying: a predicate over the view messages."),
        "to_topic": text("The cluster's topic. Default: the same name."),
    },
    **EVERY_DAG,
):
    Job(
        job="publish",
        options={
            "--namesrv": given("namesrv"),
            "--where": WHERE,
            "--topic": if_relaying(given("relay_topic")),
            "--group": if_relaying(given("relay_group", "relay")),
            "--to-topic": "{% if params.get('replay_where') %}{{ params.get('to_topic') or '' }}{% endif %}"
            + if_relaying(given("to_topic")),
        },
        only_with=WHERE + given("relay_topic"),
        rocketmq_connection=given("rocketmq_connection"),
        # The next minute's run is the retry.
        retries=0,
        execution_timeout=timedelta(hours=12),
    )
