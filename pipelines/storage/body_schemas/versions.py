"""Read the recorded versions of body schemas."""

import json
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property

from pyspark.sql import Row
from pyspark.sql.types import StructType

from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.storage.body_schemas.options import BodyFormat, BodyOptions
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.schemas import BODY_SCHEMAS

# The options are metadata of the first field in `spark_schema`, so that the table has the same columns in every store.
_OPTIONS_KEY = "commitlake.options"
# In the same place, marks a version that `sync` inferred.
_INFERRED_KEY = "commitlake.inferredFrom"
# In the same place, the columns of an inferred schema that have kept their type against a stray value.
_ESTABLISHED_KEY = "commitlake.established"
# Release 0.2 recorded no options, and rounded.
_OPTIONS_IF_ABSENT = {"allow_rounding": True}
# The names that lead to a field. None stands for the items of an array or the values of a map.
FieldPath = tuple[str | None, ...]


class InvalidSchemaError(BadInput):
    """A body schema cannot be parsed, or Spark cannot decode bodies with it."""

    code = "INVALID_BODY_SCHEMA"


@dataclass(frozen=True)
class SchemaVersion:
    """One version of a topic's body schema: a row of the `body_schemas` table, which documents the fields."""

    topic: str
    version: int
    format: str
    schema: str
    from_timestamp: int
    message_name: str | None
    spark_schema: str
    view_name: str

    @cached_property
    def fields(self) -> StructType:
        """The Spark schema of the decoded body. All fields are nullable, except the required fields of a JSON body."""
        document = json.loads(self.spark_schema)
        for key in (_OPTIONS_KEY, _INFERRED_KEY, _ESTABLISHED_KEY):
            document["fields"][0]["metadata"].pop(key, None)
        return StructType.fromJson(document)

    @cached_property
    def options(self) -> BodyOptions:
        """How the producers write the bodies."""
        metadata = json.loads(self.spark_schema)["fields"][0]["metadata"]
        return BodyOptions(**metadata.get(_OPTIONS_KEY, _OPTIONS_IF_ABSENT))

    @cached_property
    def inferred_from(self) -> int | None:
        """None unless `sync` inferred this version. Then the physical offset from which messages have its added fields."""
        offset: int | None = json.loads(self.spark_schema)["fields"][0]["metadata"].get(_INFERRED_KEY)
        return offset

    @cached_property
    def established(self) -> frozenset[FieldPath]:
        """The columns of an inferred version that are known to keep their type."""
        metadata = json.loads(self.spark_schema)["fields"][0]["metadata"]
        return frozenset(map(tuple, json.loads(metadata.get(_ESTABLISHED_KEY, "[]"))))

    @property
    def definition(self) -> tuple[str, str, str, str | None, str]:
        """A value that is equal for two versions if they decode bodies identically."""
        text = "" if self.format == BodyFormat.json else self.schema
        return (
            self.format,
            text,
            self.fields.json(),
            self.message_name,
            json.dumps(self.options.to_stored()),
        )

    def with_options(self, options: BodyOptions) -> SchemaVersion:
        """Return a copy that has these options."""
        return self._with_metadata(_OPTIONS_KEY, options.to_stored())

    def as_inferred(self, from_offset: int) -> SchemaVersion:
        """Return a copy that has this `inferred_from`."""
        return self._with_metadata(_INFERRED_KEY, from_offset)

    def with_established(self, paths: Collection[FieldPath]) -> SchemaVersion:
        """Return a copy that has these `established` columns."""
        return self._with_metadata(_ESTABLISHED_KEY, json.dumps(sorted(paths, key=repr))) if paths else self

    def _with_metadata(self, key: str, value: object) -> SchemaVersion:
        document = json.loads(self.spark_schema)
        document["fields"][0]["metadata"][key] = value
        return replace(self, spark_schema=json.dumps(document, separators=(",", ":"), sort_keys=True))


# All versions of one topic's schema, oldest first. Never empty.
SchemaHistory = Sequence[SchemaVersion]


def read_histories(snapshot: Snapshot) -> Mapping[str, SchemaHistory]:
    """Return the schema versions of every topic that has a body schema."""
    return snapshot.cached("histories", (BODY_SCHEMAS,), lambda: histories_of(snapshot.rows(BODY_SCHEMAS)))


def histories_of(rows: Iterable[Row]) -> Mapping[str, SchemaHistory]:
    """Group rows of the `body_schemas` table by topic, oldest version first."""
    histories: dict[str, list[SchemaVersion]] = {}
    for row in sorted(rows, key=lambda row: (row.topic, row.version)):
        histories.setdefault(row.topic, []).append(SchemaVersion(*(row[name] for name in BODY_SCHEMAS.names)))
    return histories
