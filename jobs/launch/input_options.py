"""Command-line options shared by the jobs that read message or request files."""

import inspect
from collections.abc import Callable, Sequence
from functools import wraps
from typing import Annotated, Any

import typer

from commitlake.jobs.launch.put_options import parse_assignments
from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.messaging.inputs.options import InputOptions

INPUT_PATHS = typer.Option(
    "--input", metavar="PATH", help="A file, directory, glob or Delta table, or - for stdin. Repeatable."
)


def _parameter(name: str, kind: Any, flag: str, metavar: str | None, text: str) -> inspect.Parameter:
    option = typer.Option(flag, metavar=metavar, help=text, rich_help_panel="Input format")
    default = False if kind is bool else None
    return inspect.Parameter(
        name, inspect.Parameter.KEYWORD_ONLY, annotation=Annotated[kind, option], default=default
    )


_FILE_PARAMETERS = (
    _parameter(
        "format", str | None, "--format", "FORMAT", "jsonl, json, csv, parquet or delta. Default: detected."
    ),
    _parameter(
        "encoding",
        str | None,
        "--encoding",
        "NAME",
        "Encoding of every text file, such as gbk or cp1252. UTF-8, UTF-16 and UTF-32 are detected.",
    ),
    _parameter(
        "delimiter", str | None, "--delimiter", "CHAR", "CSV field delimiter, or tab. Default: detected."
    ),
    _parameter(
        "csv_escape",
        str | None,
        "--csv-escape",
        "quote|backslash",
        "How quotes are escaped inside quoted CSV fields. Default: detected.",
    ),
    _parameter(
        "columns",
        list[str] | None,
        "--column",
        "NAME=SOURCE",
        "Read column NAME from the input's column SOURCE. Repeatable.",
    ),
    _parameter(
        "ignore_extra_columns",
        bool,
        "--ignore-extra-columns",
        None,
        "Ignore unknown columns and partition directories instead of rejecting them.",
    ),
)
_MESSAGE_PARAMETERS = (
    _parameter("topic", str | None, "--topic", "TOPIC", "Topic for every message. Overrides a topic column."),
    _parameter(
        "row_as_body", bool, "--row-as-body", None, "Use the whole row, as a JSON object, for the body."
    ),
    _parameter(
        "topic_map",
        list[str] | None,
        "--map-topic",
        "OLD=NEW",
        "Rename a topic of the input. .=_ replaces the dots in all other names. Repeatable.",
    ),
    _parameter(
        "tombstones",
        str | None,
        "--tombstones",
        "reject|skip|empty",
        "What to do with rows whose body is null, such as Kafka's tombstones. Default: reject.",
    ),
    _parameter(
        "time_zone",
        str | None,
        "--time-zone",
        "ZONE",
        "Time zone of input timestamps that have none, such as Asia/Shanghai.",
    ),
)


def message_input_options[Result](function: Callable[..., Result]) -> Callable[..., Result]:
    """Replace a job's `input_options` parameter with the flags for message files. Apply it below `@job`."""
    return _with_flags(function, (*_FILE_PARAMETERS, *_MESSAGE_PARAMETERS))


def request_input_options[Result](function: Callable[..., Result]) -> Callable[..., Result]:
    """Like `message_input_options`, for files that list transactions to end or messages to retry."""
    return _with_flags(function, _FILE_PARAMETERS)


def _with_flags[Result](
    function: Callable[..., Result], flags: Sequence[inspect.Parameter]
) -> Callable[..., Result]:
    @wraps(function)
    def command(*arguments: Any, **options: Any) -> Result:
        values = {flag.name: options.pop(flag.name, flag.default) for flag in flags}
        values["columns"] = _column_mapping(values["columns"] or ())
        values["topic_map"] = parse_assignments("--map-topic", "OLD=NEW", values.get("topic_map") or ())
        return function(*arguments, input_options=InputOptions(**values), **options)

    signature = inspect.signature(function, eval_str=True)
    own = [parameter for name, parameter in signature.parameters.items() if name != "input_options"]
    command.__signature__ = signature.replace(parameters=[*own, *flags])  # type: ignore[attr-defined]
    return command


def _column_mapping(assignments: Sequence[str]) -> dict[str, str]:
    mapping: dict[str, str] = {}
    for assignment in assignments:
        name, _, source = assignment.partition("=")
        if not name or not source or name in mapping:
            raise BadInput(
                f"--column is {assignment!r}; expected NAME=SOURCE, such as keys=order_id, with no NAME repeated.",
                code="INVALID_OPTION",
            )
        mapping[name] = source
    return mapping
