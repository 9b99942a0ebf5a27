"""Describe what a refresh has changed in a target's columns, and the messages that it could not use."""

from collections.abc import Mapping

from pyspark.sql.types import StructType

from commitlake.pipelines.formatting import listed, plural
from commitlake.pipelines.lake.targets.columns import renamed_fields
from commitlake.pipelines.lake.targets.definition import Definition
from commitlake.pipelines.storage.body_schemas.compatibility import type_changes


def renaming_notice(uri: str, old: StructType, new: StructType, field_names: Mapping[str, str]) -> str | None:
    """Name the added columns whose names differ from those of their fields."""
    known = dict(renamed_fields(old, field_names))
    added = [
        f"{name!r} is {column}" for column, name in renamed_fields(new, field_names) if column not in known
    ]
    if not added:
        return None
    return f"{uri}: renamed fields to make valid column names: {listed(added)}"


def retyping_notice(uri: str, old: StructType, new: StructType) -> str | None:
    """Name the columns whose types have changed."""
    retyped = type_changes(old, new)[1]
    return f"{uri}: changed {listed(retyped)}" if retyped else None


def unused_warning(uri: str, definition: Definition, body_errors: int, skipped: int) -> str | None:
    """Describe bodies that do not fit and skipped rows together, because such a body can leave its key NULL."""
    rows = plural(skipped, "row")
    cause = "the key, order or deletion is unknown, or the message repeats an expired one"
    if not body_errors:
        return f"skipped {rows} for {uri}: {cause}" if skipped else None
    if not (definition.select or definition.upsert_key):
        return (
            f"{uri} has {plural(body_errors, 'new row')} with NULL fields, because the body does not fit the schema. "
            "Its column body_error says which fields and why, and its column message.body_text has the body"
        )
    effect = f", and the upsert skipped {rows} ({cause})" if skipped else ""
    return (
        f"{plural(body_errors, 'body', 'bodies')} for {uri} had values that do not fit the schema. Those were read as "
        f"NULL{effect}. To see why, query the topic's typed view WHERE body_error IS NOT NULL"
    )
