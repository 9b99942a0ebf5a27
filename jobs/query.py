"""The `query` command."""

import sys
from collections.abc import Mapping, Sequence
from typing import Annotated, Any

import typer

from commitlake.jobs.launch.cluster_option import ClusterOption, select_target
from commitlake.jobs.launch.job import job_for_any_store, main
from commitlake.jobs.launch.options import ReplicaOption
from commitlake.jobs.launch.output import Output, cell, fit_table, readable_messages, show, terminal
from commitlake.jobs.launch.run import Run
from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.formatting import count, moment
from commitlake.pipelines.reading.query import operation
from commitlake.pipelines.reading.query.kinds import NOT_MESSAGES, BoundaryOption, QueryKind


@job_for_any_store
def query(
    run: Run,
    kind: Annotated[QueryKind, typer.Argument(help="What to look up.", show_default=False)],
    value: Annotated[
        str | None,
        typer.Argument(metavar="[ID|KEY]", help="The id or key. Same as --key.", show_default=False),
    ] = None,
    topic: Annotated[str | None, typer.Option(help="The topic to search.")] = None,
    queue_id: Annotated[int | None, typer.Option(help="The queue within the topic.")] = None,
    offset: Annotated[
        int | None, typer.Option(help="A queue offset or, for by-offset without --topic, a physical offset.")
    ] = None,
    max_messages: Annotated[
        int | None, typer.Option("--max", help="The batch size of pull. Default: 32.")
    ] = None,
    key: Annotated[
        str | None, typer.Option("--key", "--id", help="A message id, a unique key or one word of KEYS.")
    ] = None,
    keys_from: Annotated[
        str | None,
        typer.Option(metavar="FILE", help="A text file with one key per line, for by-key and by-unique-key."),
    ] = None,
    group: Annotated[
        str | None, typer.Option(help="The consumer group, for consumer-progress and consumer-status.")
    ] = None,
    timestamp: Annotated[
        str | None,
        typer.Option(metavar="TIME", help="The store time for by-time: ISO 8601, now, -10m or epoch ms."),
    ] = None,
    boundary: Annotated[
        BoundaryOption | None,
        typer.Option(
            help="lower (default): the first message at or after --timestamp. upper: the last at or before it."
        ),
    ] = None,
    begin: Annotated[
        str | None, typer.Option(metavar="TIME", help="The earliest store time for by-key, inclusive.")
    ] = None,
    end: Annotated[
        str | None, typer.Option(metavar="TIME", help="The latest store time for by-key, inclusive.")
    ] = None,
    limit: Annotated[int | None, typer.Option(metavar="N", help="Show at most N rows.")] = None,
    as_broker: Annotated[
        bool,
        typer.Option(
            "--as-broker",
            help="Make by-key answer as a broker would: with hash collisions, without waiting messages.",
        ),
    ] = False,
    as_of: Annotated[
        str | None,
        typer.Option(metavar="TIME", help="Answer topic-status or consumer-progress as of this time."),
    ] = None,
    replica: ReplicaOption = None,
    cluster: ClusterOption = None,
    output: Annotated[
        Output, typer.Option(help="A table on stderr, or one JSON object per row on stdout.")
    ] = Output.table,
) -> operation.QueryResult:
    """Look up messages by id, key, offset or time, or show queue and consumer status."""
    select_target(run, cluster)
    if value is not None and key is not None:
        raise BadInput(f"The key is given twice: {value!r} and --key {key!r}.", code="CONFLICTING_OPTIONS")
    result = operation.query(
        run,
        kind,
        key if value is None else value,
        topic=topic,
        queue_id=queue_id,
        offset=offset,
        max_messages=max_messages,
        keys_from=keys_from,
        group=group,
        timestamp=timestamp,
        boundary=boundary,
        begin=begin,
        end=end,
        limit=limit,
        as_broker=as_broker,
        as_of=as_of,
        replica=replica,
        cluster=cluster,
    )
    is_message_table = output == Output.table and kind not in NOT_MESSAGES
    show(readable_messages(result.rows) if is_message_table else result.rows, output)
    if output == Output.table:
        _show_keys("key", result.keys or ())
        for broker, details in (result.brokers or {}).items():
            _show_keys(f"key on {broker}", details.get("keys", ()))
    return result


def _show_keys(title: str, keys: Sequence[Mapping[str, Any]]) -> None:
    lines = [
        [
            cell(key["property"]),
            cell(key["value"] or f"({key['remark']})"),
            count(key["behind"]),
            moment(key["held_until_ms"]),
        ]
        for key in keys
    ]
    if lines:
        names = ("property", title, "behind", "held until, UTC")
        terminal().print()
        terminal().print(
            fit_table(names, (True, True, False, False), (False, False, True, False), lines, sys.maxsize)
        )


if __name__ == "__main__":
    main(query)
