"""Map the column names found in an input to the columns of a message or request."""

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from difflib import get_close_matches

from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.messaging.inputs.options import InputOptions

# Columns of Spark's Kafka source and of `kcat -J`, by normalized name. None: broker metadata that is not stored.
_KAFKA = {
    "value": "body", "payload": "body", "key": "keys", "partition": "queue_id", "headers": "properties",
    "timestamp": "born_timestamp", "ts": "born_timestamp",
    "offset": None, "timestamptype": None, "tstype": None, "broker": None,
}  # fmt: skip
_BODIES = ("body", "body_base64")
_PANDAS_INDEX = re.compile(r"__index_level_\d+__|Unnamed: 0")


def normalized(name: str) -> str:
    """Reduce a name to a form shared by `queue_id`, `queueId` and `Queue ID`."""
    return "".join(name.lower().replace("_", "").replace("-", "").split())


@dataclass(frozen=True)
class ColumnSpec:
    """The column names that are allowed in a message file, or in one kind of request file.

    Attributes:
        aliases: Alternative names, each with the column it stands for.
    """

    names: tuple[str, ...]
    aliases: Mapping[str, str] = field(default_factory=dict)

    @property
    def by_normalized_name(self) -> dict[str, str]:
        spellings = {**self.aliases, **{name: name for name in self.names}}
        return {normalized(spelling): name for spelling, name in spellings.items() if name in self.names}

    def vocabulary(self, options: InputOptions) -> frozenset[str]:
        """Return the known column names, normalized, so that a CSV file's header row can be recognized by them."""
        return frozenset([*self.by_normalized_name, *map(normalized, options.columns.values())])

    def without(self, name: str) -> ColumnSpec:
        return replace(self, names=tuple(other for other in self.names if other != name))

    def advice(self, unknown: str) -> str:
        """Suggest what to do about an unknown column."""
        similar = get_close_matches(unknown.lower()[:100], self.names, 1)
        hint = f"did you mean {similar[0]}?" if similar else f"known columns are {', '.join(self.names)}."
        return f"{hint} Map it with --column NAME=SOURCE, or pass --ignore-extra-columns"


MESSAGE_COLUMNS = ColumnSpec(
    (
        "topic", "body", "body_base64", "tags", "keys", "properties", "properties_raw", "unique_key", "queue_id",
        "sharding_key", "flag", "born_timestamp", "born_host", "sys_flag", "delay_level", "delay_ms", "deliver_at_ms",
        "deliver_at_time", "deliver_through", "deliver_window", "cancel_unique_key", "transaction", "producer_group",
        "batch", "arrival", "priority",
    ),
    # The names in RocketMQ's client API.
    {
        "msgId": "unique_key", "UNIQ_KEY": "unique_key", "delayTimeLevel": "delay_level", "delayTimeMs": "delay_ms",
        "deliverTimeMs": "deliver_at_ms", "deliveryTimestamp": "deliver_at_ms", "messageGroup": "sharding_key",
        "userProperties": "properties",
    },
)  # fmt: skip


@dataclass(frozen=True)
class ColumnMapping:
    """Records which column of the user's file supplies each message or request column (the target).

    Attributes:
        sources: The input names for each target. Only JSON can have several, because lines may spell a name differently.
        unknown: Input names that are neither mapped nor ignored.
        body_fields: With `row_as_body`, the input names that form the body; otherwise None.
        is_kafka: Whether the input was recognized as Kafka records.
    """

    sources: Mapping[str, tuple[str, ...]]
    unknown: tuple[str, ...] = ()
    body_fields: tuple[str, ...] | None = None
    is_kafka: bool = False
    warnings: tuple[str, ...] = ()

    @property
    def used(self) -> frozenset[str]:
        """The names of the input columns that are read rather than ignored."""
        return frozenset(self.body_fields or ()).union(*self.sources.values())


def map_columns(
    found: Sequence[str], spec: ColumnSpec, options: InputOptions, *, is_json: bool = False
) -> ColumnMapping:
    """Map input columns to message or request columns: by `--column` first, then by name or alias, then as Kafka's.

    Unknown names are rejected by default, so that a misspelled column does not lose its values.

    Args:
        is_json: Whether names can vary by row. Unknown and duplicate names then invalidate only their rows.

    Raises:
        BadInput: If a name is unknown or ambiguous, or an explicit mapping matches nothing.
    """
    explicit, warnings = _explicit_sources(found, spec, options, is_json)
    names = [name for name in found if not _PANDAS_INDEX.fullmatch(name)]
    keys = set(map(normalized, names))
    is_kafka = "body" in spec.names and not options.row_as_body and _is_kafka(keys)
    if is_kafka and is_json and "timestamptype" in keys and explicit.keys().isdisjoint(_BODIES):
        raise BadInput(
            "The input holds Kafka records that Spark wrote as JSON, so key and value may be text or base64. "
            "Pass --column body=value if they were cast to strings; otherwise write the records as Parquet.",
            code="INPUT_AMBIGUOUS",
        )
    targets: dict[str, str | None] = (
        {"topic": "topic"} if options.row_as_body else {**spec.by_normalized_name}
    )
    targets |= _KAFKA if is_kafka else {}
    targets |= {} if options.topic is None else {"topic": None}
    sources, unknown = dict(explicit), []
    taken = {name for spellings in explicit.values() for name in spellings}
    for name in (name for name in names if name not in taken):
        target = targets.get(normalized(name), "")
        if target and target not in explicit:
            sources[target] = (*sources.get(target, ()), name)
        elif target is not None and not options.ignore_extra_columns and not options.row_as_body:
            unknown.append(name)
    mapping = ColumnMapping(
        sources, tuple(unknown), tuple(names) if options.row_as_body else None, is_kafka, warnings
    )
    if not is_json:
        _expect_unambiguous(mapping, found)
        if unknown:
            raise unknown_column(unknown[0], spec)
    return mapping


def is_priority_extra(options: InputOptions) -> bool:
    """Return whether a column `priority` counts as an extra column in a topic without priorities. Much data has one."""
    is_mapped = "priority" in map(normalized, options.columns)
    return (options.ignore_extra_columns or options.row_as_body) and not is_mapped


def unknown_column(name: str, spec: ColumnSpec) -> BadInput:
    """Build the error for an input column or partition directory whose name matches no expected column."""
    return BadInput(
        f"The input has an unknown column {name!r}; {spec.advice(name)}.", code="INPUT_UNKNOWN_COLUMN"
    )


def _is_kafka(keys: set[str]) -> bool:
    if not keys.isdisjoint(map(normalized, _BODIES)) or keys.isdisjoint(("value", "payload")):
        return False
    return {"partition", "offset"} <= keys or {"key", "value"} <= keys <= {*_KAFKA, "topic"}


def _explicit_sources(
    found: Sequence[str], spec: ColumnSpec, options: InputOptions, is_json: bool
) -> tuple[dict[str, tuple[str, ...]], tuple[str, ...]]:
    """Find the input columns that the `--column NAME=SOURCE` options name. Also return warnings for absent JSON fields."""
    sources, warnings = {}, []
    for given, source in options.columns.items():
        option, target = f"--column {given}={source}", spec.by_normalized_name.get(normalized(given))
        if target is None:
            raise BadInput(
                f"{option}: the name before = must be one of {', '.join(spec.names)}.",
                code="INVALID_OPTION",
            )
        if (
            target in sources
            or (options.row_as_body and target in _BODIES)
            or (options.topic and target == "topic")
        ):
            raise BadInput(
                f"{option} conflicts with another option that sets {target}.", code="CONFLICTING_OPTIONS"
            )
        matches = (
            [source]
            if source in found
            else [name for name in found if normalized(name) == normalized(source)]
        )
        if matches:
            sources[target] = tuple(matches)
        elif is_json and not get_close_matches(
            source, found, 1, 0.85
        ):  # an optional field rather than a typo
            warnings.append(f"{option} has no effect: no row has the field {source!r}.")
        else:
            raise BadInput(
                f"{option}: the input has no column {source!r}; it has {', '.join(map(repr, found[:50]))}.",
                code="INPUT_MISSING_COLUMN",
            )
    return sources, tuple(warnings)


def _expect_unambiguous(mapping: ColumnMapping, found: Sequence[str]) -> None:
    repeated = [name for name in sorted(mapping.used) if found.count(name) > 1]
    repeated += [
        f"{target} (as {' and '.join(names)})" for target, names in mapping.sources.items() if len(names) > 1
    ]
    if repeated:
        raise BadInput(
            f"The input has the column {repeated[0]!r} twice. Remove or rename one.", code="INPUT_AMBIGUOUS"
        )
