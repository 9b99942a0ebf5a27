"""Render the browser's pages from their data. Needs neither Spark nor a request."""

from functools import cache
from typing import Any

from jinja2 import ChoiceLoader, Environment, PackageLoader, StrictUndefined

from commitlake.pipelines import formatting
from commitlake.pipelines.monitoring.report.links import message_link, search_link
from commitlake.pipelines.monitoring.ui.highlights import split_at_key, split_at_text
from commitlake.pipelines.monitoring.ui.request import SEARCH_VIEWS
from commitlake.pipelines.monitoring.ui.states import EXPLANATIONS, LABELS
from commitlake.pipelines.storage.rocketmq.flags import COMPRESSED
from commitlake.pipelines.storage.views.states import State
from commitlake.pipelines.times import format_time


def render_page(template: str, **values: Any) -> str:
    """Render `search.html`, `message.html` or `building.html`."""
    return _templates().get_template(template).render(**values)


@cache
def _templates() -> Environment:
    # The report has the stylesheet.
    packages = ("commitlake.pipelines.monitoring.ui", "commitlake.pipelines.monitoring.report")
    templates = Environment(
        loader=ChoiceLoader([PackageLoader(package, "template") for package in packages]),
        autoescape=True,
        undefined=StrictUndefined,
        trim_blocks=True,
        lstrip_blocks=True,
    )
    templates.filters |= {
        "time": format_time,
        "moment": formatting.moment,
        "count": formatting.count,
        "plural": formatting.plural,
        "split_at_key": split_at_key,
        "split_at_text": split_at_text,
    }
    templates.tests["compressed"] = lambda record: bool(record.sys_flag & COMPRESSED)
    templates.globals.update(
        search_link=search_link,
        message_link=message_link,
        explanations=EXPLANATIONS,
        labels=LABELS,
        states=State,
        views=SEARCH_VIEWS,
    )
    return templates
