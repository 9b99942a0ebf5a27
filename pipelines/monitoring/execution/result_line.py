"""The JSON result of a job run. Importing this module does not load PySpark."""

from typing import Any

from commitlake.pipelines.uris import redact_uri


def result_line(
    job_name: str, status: str, store: str | None, seconds: float, counts: dict[str, Any]
) -> dict[str, Any]:
    """Build the result of a run, with credentials removed from the store URI."""
    store = None if store is None else redact_uri(store)
    return {"job": job_name, "status": status, "store": store, "seconds": round(seconds, 3), **counts}
