"""
**quality** validates the store's invariants once a day, then writes the HTML report, even if validation failed.

**Invariant violated (exit status 3)?** The task is not retried, because the result would be the same. Its log lists the
invariants and the first offending rows. If they concern the commit log, stop writing until you know the cause. Derived
tables can be rebuilt: trigger **dispatch** with `more` set to `--rebuild`.

**Late, or failed for another reason?** Only the report is out of date. It is safe to retry: validation changes no
messages and only appends to the `validations` table.
"""

from airflow.providers.standard.operators.empty import EmptyOperator
from airflow.sdk import DAG

from commitlake_jobs import EVERY_DAG, SHARED_PARAMS, Job, given, text

with DAG(
    dag_id="quality",
    description="Validate the store and write the HTML report",
    # After the default deleteWhen hour, so that the result of maintenance is checked too.
    schedule="0 5 * * *",
    doc_md=__doc__,
    params=SHARED_PARAMS
    | {"out": text("Path of the report. Default: commitlake-report.html in the jobs' working directory.")},
    **EVERY_DAG,
):
    validate = Job(job="validate")
    report = Job(
        job="report",
        options={"--out": given("out", "commitlake-report.html")},
        # `more` is for validate.
        more="",
        trigger_rule="all_done",
    )
    validate >> report
    # A DAG run takes the state of its leaf tasks. Without this one, a successful report would hide a failed validation.
    [validate, report] >> EmptyOperator(task_id="all_promises_hold")
