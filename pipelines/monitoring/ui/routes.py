"""The browser's Flask routes: `/search`, `/message` and `/body`. They only read, and their pages contain no script."""

from typing import Any

from flask import Blueprint, Response, g, request

from commitlake.pipelines.engine.spark_internals.sessions import make_active
from commitlake.pipelines.errors import BadInput, StoreError
from commitlake.pipelines.monitoring.execution.failures import classify
from commitlake.pipelines.monitoring.report.stops import read_stops
from commitlake.pipelines.monitoring.ui.activity import ActiveSearches
from commitlake.pipelines.monitoring.ui.details import body_download, message_details
from commitlake.pipelines.monitoring.ui.pages import render_page
from commitlake.pipelines.monitoring.ui.request import SearchFieldError, SearchRequest, parse_offset
from commitlake.pipelines.monitoring.ui.results import find_messages
from commitlake.pipelines.reading.query.replicas import replica_to_query
from commitlake.pipelines.storage.metadata.topics import read_topics
from commitlake.pipelines.storage.rocketmq.names import belongs_to_group, is_system_topic
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.snapshot import Snapshot

# Keeps message text from running or loading anything, even if it were not escaped.
SECURITY_HEADERS = {
    "Content-Security-Policy": (
        "default-src 'none'; style-src 'unsafe-inline'; img-src data:; "
        "form-action 'self'; base-uri 'none'; frame-ancestors 'none'"
    ),
    "X-Content-Type-Options": "nosniff",
}


def search_routes(context: JobContext, searches: ActiveSearches, replica: str | None = None) -> Blueprint:
    """Build the routes for a store or one of its replicas. Every request reads a new snapshot."""
    routes = Blueprint("search", __name__)

    def new_snapshot() -> Snapshot:
        make_active(context.spark)  # each request has its own thread
        return replica_to_query(context.store, replica, lambda _: None).snapshot()

    def page(template: str, status: int = 200, **values: Any) -> Response:
        common = {"store": context.store_uri, "form": request.args.to_dict(), "now_ms": context.now_ms}
        html = render_page(template, **common, topics=g.get("topics", ()), **values)
        return Response(html, status, SECURITY_HEADERS, mimetype="text/html")

    @routes.get("/search")
    @searches.running()
    def search() -> Response:
        snapshot = new_snapshot()
        settings, names = snapshot.store.settings, sorted(read_topics(snapshot))
        system = [name for name in names if is_system_topic(name, settings) or belongs_to_group(name)]
        g.topics = sorted({*names} - {*system})
        if not request.args:
            return page("search.html", system_topics=system)
        for name, values in request.args.lists():
            if len(values) > 1:
                raise BadInput(
                    f"The search parameter {name!r} is repeated. Pass it once.", code="INVALID_OPTION"
                )
        wanted = SearchRequest.parse(request.args, context.now_ms, settings["timeZone"])
        results = find_messages(snapshot, wanted)
        return page("search.html", wanted=wanted, results=results, stops=read_stops(snapshot, context.now_ms))

    @routes.get("/message")
    @searches.running()
    def message() -> Response:
        offset = parse_offset("offset", request.args.get("offset", ""))
        snapshot = new_snapshot()
        details = message_details(snapshot, offset)
        return page("message.html", details=details, stops=read_stops(snapshot, context.now_ms))

    @routes.get("/body")
    @searches.running()
    def body() -> Response:
        offset = parse_offset("offset", request.args.get("offset", ""))
        name, content = body_download(new_snapshot(), offset)
        response = Response(content, headers=SECURITY_HEADERS, mimetype="application/octet-stream")
        response.headers.set("Content-Disposition", "attachment", filename=name)
        return response

    @routes.app_errorhandler(404)
    def not_found(_: Exception) -> Response:
        return page("search.html", 404, error=BadInput(f"There is no page at {request.path}."))

    @routes.errorhandler(Exception)
    def failed(failure: Exception) -> Response:
        error = failure if isinstance(failure, StoreError) else classify("The search", failure)
        if isinstance(error, BadInput):
            status = 404 if error.code == "MESSAGE_NOT_FOUND" else 400
        else:
            status = 500
            context.warn(str(error))
        invalid = error.fields if isinstance(error, SearchFieldError) else ()
        return page("search.html", status, error=error, invalid=invalid)

    return routes
