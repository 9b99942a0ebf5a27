"""Record job runs in the `job_runs` table."""

import json
import logging
from typing import Any

from commitlake.pipelines.engine.spark_internals.arrow import frame_of
from commitlake.pipelines.errors import StoreError
from commitlake.pipelines.maintenance.erase.journal import read_erasures
from commitlake.pipelines.maintenance.erase.scrubs import without_error_texts
from commitlake.pipelines.monitoring.execution.failures import classify
from commitlake.pipelines.monitoring.execution.run import BaseRun
from commitlake.pipelines.storage.store.commit import commit
from commitlake.pipelines.storage.store.plan import Plan
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.schemas import JOB_RUNS

log = logging.getLogger("commitlake")


def record_run(run: BaseRun, started_ms: int, line: dict[str, Any], round_number: int | None = None) -> None:
    """Append a job's JSON result to `job_runs`. If that fails, only warn, because the job's own work is committed.

    `round_number` marks the result of one round of a job that keeps running.
    """
    run_id = run.run_id if round_number is None else f"{run.run_id}:{round_number}"
    try:
        # File names in the result need not be valid UTF-8.
        result = json.dumps(line, ensure_ascii=False).encode(errors="replace").decode()
        row = (run.job, run_id, started_ms, line["seconds"], line["status"], result)

        def plan(snapshot: Snapshot) -> Plan:
            # An exception may quote a message that was erased while the job ran.
            erasures = read_erasures(snapshot) if '"errors": {"' in result else ()
            if not any(each.system_ms >= started_ms for each in erasures):
                return Plan((snapshot.append_unnumbered(JOB_RUNS, [row]),))
            rows = frame_of(run.spark, [row], JOB_RUNS.columns).coalesce(1)
            kept = rows.withColumn("result", without_error_texts(rows["result"]))
            return Plan((snapshot.append_unnumbered(JOB_RUNS, kept),))

        commit(run.store, plan)
    except (Exception, KeyboardInterrupt) as failure:
        if isinstance(failure, StoreError) and failure.code in ("STORE_NOT_FOUND", "ENGINE_UNSUPPORTED"):
            return  # the job failed before it created or opened its store
        cause = "it was interrupted" if run.is_interruption(failure) else classify("the write", failure)
        log.warning("this run could not be recorded in job_runs: %s", cause)
