"""Record a consumer group's subscription to a topic; upload its class filter."""

from pathlib import Path
from typing import Annotated, Any

import typer

from commitlake.jobs.launch.job import job, main
from commitlake.jobs.launch.run import Run
from commitlake.pipelines.consume.class_pages import find_class_filter, plan_upload
from commitlake.pipelines.consume.subscriptions import (
    CLASS,
    TAG,
    Subscription,
    expect_subscription,
    plan_subscribe,
)
from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.filter.class_filters import UploadedClass, expect_uploads
from commitlake.pipelines.query.queues import expect_topic
from commitlake.pipelines.retry.send_back import group_config, plan_group
from commitlake.pipelines.store.role import expect_master


@job
def subscribe(
    run: Run,
    group: Annotated[str, typer.Option(help="The consumer group.")],
    topic: Annotated[str, typer.Option(help="What it reads.")],
    filter_type: Annotated[str, typer.Option(help="TAG, SQL92 or CLASS.")] = TAG,
    filter_: Annotated[
        str,
        typer.Option("--filter", help="Tags joined by ||, a SQL92 expression, or MODULE:NAME of a class."),
    ] = "*",
    filter_class: Annotated[
        str | None,
        typer.Option(metavar="FILE:CLASS", help="Upload this class; needs filterSupportUpload."),
    ] = None,
) -> dict[str, Any]:
    """Record a consumer group's subscription."""
    snapshot = run.store.snapshot()
    expect_master(snapshot)
    expect_topic(snapshot, topic)
    uploaded = None if filter_class is None else _uploaded(run, topic, group, filter_class)
    if uploaded is not None:
        filter_type, filter_ = CLASS, uploaded.class_name
    made = Subscription(group, topic, filter_type.upper(), filter_, run.now_ms)
    expect_subscription(made, run.store.settings)
    group_config(snapshot, group)  # refused before anything is recorded
    if uploaded is not None:
        run.commit(lambda snapshot: plan_upload(snapshot, uploaded))
    elif made.expression_type == CLASS:
        find_class_filter(snapshot, group, topic, filter_)
    run.commit(lambda snapshot: plan_group(snapshot, group))
    return run.commit(lambda snapshot: plan_subscribe(snapshot, made)).result


def _uploaded(run: Run, topic: str, group: str, filter_class: str) -> UploadedClass:
    expect_uploads(run.store.settings)
    path, colon, class_name = filter_class.rpartition(":")
    if not colon or not class_name.isidentifier():
        raise BadInput(f"--filter-class is {filter_class!r}; expected FILE:CLASS")
    try:
        source = Path(path).read_text(encoding="utf-8")
    except (OSError, UnicodeDecodeError) as failure:
        raise BadInput(f"--filter-class {filter_class}: {path} cannot be read ({failure})") from failure
    return UploadedClass.of(topic, group, class_name, source)


if __name__ == "__main__":
    main(subscribe)
