"""The report operation: render a store's state as one self-contained HTML file."""

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path

from commitlake.pipelines.reading.query.out_file import expect_out_file, write_text
from commitlake.pipelines.reading.query.replicas import replica_to_query
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.result import PYTHON_ONLY, OperationResult


@dataclass(frozen=True)
class ReportResult(OperationResult):
    """A rendered report.

    Attributes:
        out: The file that was written, if any.
        bytes: The size of the HTML.
        html: The HTML document.
    """

    out: str | None
    bytes: int
    html: str = field(repr=False, metadata=PYTHON_ONLY)


def report(context: JobContext, out: str | Path | None = None, *, replica: str | None = None) -> ReportResult:
    """Render an HTML report of throughput, consumer lag, delays, failures and job runs. It needs no network to open.

    Args:
        out: A local file to replace atomically with the report.
        replica: The replica to read: `master`, `auto` or a replica id.

    Raises:
        BadInput: If the file cannot be written.
    """
    return render_report(context, out, replica, version=None)


def render_report(
    context: JobContext,
    out: str | Path | None,
    replica: str | None,
    version: str | None,
    pause: Callable[[], object] | None = None,
) -> ReportResult:
    """Render the report. With a `version`, the page reloads itself when its server has a different one.

    `pause` is called before each query, and may block to give other work priority.
    """
    file = None if out is None else expect_out_file(out)
    with ThreadPoolExecutor(1) as pool:
        pool.submit(_load_libraries)  # takes two seconds, which overlap with Spark's start
        store = replica_to_query(context.store, replica, context.info)
    from commitlake.pipelines.monitoring.report.overview import overview
    from commitlake.pipelines.monitoring.report.render import render

    html = render(overview(store.snapshot(), context.now_ms, pause), version)
    if file is not None:
        write_text(file, html)
    return ReportResult(None if out is None else str(out), len(html.encode()), html)


def _load_libraries() -> None:
    from commitlake.pipelines.monitoring.report.render import prepare

    prepare()
