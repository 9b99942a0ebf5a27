"""The Flask routes of message search: `/search` and `/message`. They only read, and their pages contain no script."""

from dataclasses import asdict
from typing import Any

from flask import Blueprint, Response, request, url_for
from jinja2 import ChoiceLoader, Environment, PackageLoader, StrictUndefined

from commitlake.pipelines.engine.spark_internals.sessions import make_active
from commitlake.pipelines.errors import BadInput, StoreError
from commitlake.pipelines.monitoring.execution.failures import classify
from commitlake.pipelines.monitoring.ui.activity import ActiveSearches
from commitlake.pipelines.monitoring.ui.details import message_details
from commitlake.pipelines.monitoring.ui.request import SearchRequest, parse_offset
from commitlake.pipelines.monitoring.ui.results import PREVIEW_CHARS, find_messages
from commitlake.pipelines.reading.query.replicas import replica_to_query
from commitlake.pipelines.storage.metadata.topics import read_topics
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.pipelines.times import format_time

# Keeps message text from running or loading anything, even if it were not escaped.
CONTENT_POLICY = (
    "default-src 'none'; style-src 'unsafe-inline'; img-src data:; "
    "form-action 'self'; base-uri 'none'; frame-ancestors 'none'"
)


def search_routes(context: JobContext, searches: ActiveSearches, replica: str | None = None) -> Blueprint:
    """Build the search routes for a store or one of its replicas. Every request reads a new snapshot."""
    routes, templates = Blueprint("search", __name__), _templates()

    def new_snapshot() -> Snapshot:
        make_active(context.spark)  # each request has its own thread
        return replica_to_query(context.store, replica, lambda _: None).snapshot()

    def page(template: str, status: int = 200, **values: Any) -> Response:
        html = templates.get_template(template).render(store=context.store_uri, form=request.args, **values)
        return Response(html, status, {"Content-Security-Policy": CONTENT_POLICY}, mimetype="text/html")

    @routes.get("/search")
    @searches.running()
    def search() -> Response:
        snapshot = new_snapshot()
        topics = sorted(read_topics(snapshot))
        if not request.args:
            return page("search.html", topics=topics)
        for name, values in request.args.lists():
            if len(values) > 1:
                raise BadInput(
                    f"The search parameter {name!r} is repeated; pass it once.", code="INVALID_OPTION"
                )
        wanted = SearchRequest.parse(request.args, context.now_ms, snapshot.store.settings["timeZone"])
        results = find_messages(snapshot, wanted)
        # The link has absolute times, so that a relative range such as -10m does not move between pages.
        times = {
            name: format_time(ms) for name in ("begin", "end") if (ms := getattr(wanted, name)) is not None
        }
        older: dict[str, Any] = {**asdict(wanted), **times, "before": results.next_before}
        return page("search.html", topics=topics, wanted=wanted, results=results, older=older)

    @routes.get("/message")
    @searches.running()
    def message() -> Response:
        offset = parse_offset("offset", request.args.get("offset", ""))
        return page("message.html", details=message_details(new_snapshot(), offset))

    @routes.errorhandler(Exception)
    def failed(failure: Exception) -> Response:
        error = failure if isinstance(failure, StoreError) else classify("The search", failure)
        if isinstance(error, BadInput):
            status = 404 if error.code == "MESSAGE_NOT_FOUND" else 400
        else:
            status = 500
            context.warn(str(error))
        return page("search.html", status, topics=(), error=error)

    return routes


def _templates() -> Environment:
    # The report has the stylesheet.
    packages = (
        "commitlake.pipelines.monitoring.ui",
        "commitlake.pipelines.monitoring.report",
    )
    templates = Environment(
        loader=ChoiceLoader([PackageLoader(package, "template") for package in packages]),
        autoescape=True,
        undefined=StrictUndefined,
        trim_blocks=True,
        lstrip_blocks=True,
    )
    templates.filters["time"] = format_time
    templates.globals.update(url_for=url_for, preview_chars=PREVIEW_CHARS)
    return templates
