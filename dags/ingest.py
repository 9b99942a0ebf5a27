"""
**ingest** appends messages from files (`input`) or from a RocketMQ broker's directory (`import_from`), and then triggers
**dispatch**. It detects the file format and ingests only files and Delta versions that are new, so it can run repeatedly
on a landing directory. Trigger it from the process that writes the files, or set the environment variable
`COMMITLAKE_INGEST_SCHEDULE` to a cron expression.

**Failed?** It is safe to retry with the same params: each input is appended exactly once, and an interrupted run resumes.
Invalid input (exit status 2) is not retried automatically. The task log lists the invalid lines; fix them, or set `on_bad`
to `quarantine` to append the valid rows and store the others in `rejected_messages`.

**Late?** Consumers cannot read the messages until they are ingested. Nothing is lost.
"""

import os

from airflow.sdk import DAG, task

from commitlake_jobs import EVERY_DAG, LOG_GREW, SHARED_PARAMS, Job, given, text

with DAG(
    dag_id="ingest",
    description="Ingest new files, or import a broker's directory",
    schedule=os.environ.get("COMMITLAKE_INGEST_SCHEDULE") or None,
    doc_md=__doc__,
    params=SHARED_PARAMS
    | {
        "input": text("A file or directory of messages."),
        "format": text("jsonl, parquet, delta or csv. Default: detected from the files."),
        "batch_id": text("Put the whole input once under this id. Default: ingest only new files."),
        "on_bad": text(
            "reject (default): fail if any row is invalid. quarantine: store invalid rows in rejected_messages."
        ),
        "import_from": text("Instead of input: a broker's storePathRootDir."),
        "broker_conf": text("The broker's broker.conf, for import_from."),
    },
    **EVERY_DAG,
):

    @task.branch
    def source(import_from: str, params: dict | None = None) -> str:
        """Choose between import and put. The run's params take precedence over the Variable."""
        own = params or {}
        is_import = own.get("import_from") or (import_from and not own.get("input"))
        return "import_store" if is_import else "put_messages"

    source(given("import_from")) >> [
        Job(
            job="put_messages",
            options={
                "--input": given("input"),
                "--format": given("format"),
                "--batch-id": given("batch_id"),
                "--on-bad": given("on_bad", "reject"),
            },
            outlets=[LOG_GREW],
        ),
        Job(
            job="import_store",
            options={"--from": given("import_from"), "--broker-conf": given("broker_conf")},
            outlets=[LOG_GREW],
        ),
    ]
