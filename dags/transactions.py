"""
**transactions** commits or rolls back the half messages listed in `ends`, then resolves those older than
`transactionTimeOut` with a `checker` or an `outcomes` file. A step without its param is skipped. Scheduled runs take
these params from the Variable `commitlake`.

**Late?** A transaction's message stays invisible until it is committed. Missed runs and failed calls do not count
towards `transactionCheckMax`, and a message is checked at most once per `transactionCheckInterval`.

**Failed?** It is safe to retry: each transaction ends exactly once, although the checker may be called again. Invalid input
(exit status 2) is not retried automatically; fix the file named in the task log. Write `checker` as
`GROUP=MODULE:NAME`, and set `producer_group` with `outcomes`. The group `*` stands for all.
"""

from airflow.sdk import DAG

from commitlake_jobs import EVERY_DAG, LOG_GREW, SHARED_PARAMS, Job, given, text

with DAG(
    dag_id="transactions",
    description="Commit, roll back and check transactions",
    # A RocketMQ broker checks every 30 s, but starting a Spark job that often would be wasteful.
    schedule="*/5 * * * *",
    doc_md=__doc__,
    params=SHARED_PARAMS
    | {
        "ends": text("A file with the producer_group, message_id and state of each transaction to end."),
        "checker": text(
            "GROUP=MODULE:NAME of the function that resolves a producer group's open transactions."
        ),
        "producer_group": text("Check only this producer group's transactions; * for all groups."),
        "outcomes": text(
            "A file with unique_key and state columns, used instead of a checker. Needs producer_group."
        ),
    },
    **EVERY_DAG,
):
    end = Job(
        job="end_transactions",
        options={"--input": given("ends")},
        only_with=given("ends"),
        outlets=[LOG_GREW],
    )
    check = Job(
        job="check_transactions",
        options={
            "--checker": given("checker"),
            "--outcomes": given("outcomes"),
            "--producer-group": given("producer_group"),
        },
        only_with=given("checker") + given("outcomes"),
        outlets=[LOG_GREW],
        # Run even if end_transactions was skipped.
        trigger_rule="none_failed",
    )
    end >> check
