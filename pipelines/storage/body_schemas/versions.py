"""Read the recorded versions of body schemas."""

import json
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from enum import StrEnum

from pyspark.sql import Row
from pyspark.sql.types import StructType

from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.schemas import BODY_SCHEMAS


class BodyFormat(StrEnum):
    """The encoding of a topic's message bodies."""

    json = "json"
    avro = "avro"
    protobuf = "protobuf"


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

    @property
    def fields(self) -> StructType:
        """The Spark schema of the decoded body. All fields are nullable, except the required fields of a JSON body."""
        return StructType.fromJson(json.loads(self.spark_schema))

    @property
    def definition(self) -> tuple[str, str, str | None]:
        """A value that is equal for two versions if they decode bodies identically."""
        text = self.spark_schema if self.format == BodyFormat.json else self.schema
        return self.format, text, self.message_name


# All versions of one topic's schema, oldest first. Never empty.
SchemaHistory = Sequence[SchemaVersion]


def read_histories(snapshot: Snapshot) -> Mapping[str, SchemaHistory]:
    """Return the schema versions of every topic that has a body schema."""
    return histories_of(snapshot.rows(BODY_SCHEMAS))


def histories_of(rows: Iterable[Row]) -> Mapping[str, SchemaHistory]:
    """Group rows of the `body_schemas` table by topic, oldest version first."""
    histories: dict[str, list[SchemaVersion]] = {}
    for row in sorted(rows, key=lambda row: (row.topic, row.version)):
        histories.setdefault(row.topic, []).append(SchemaVersion(*(row[name] for name in BODY_SCHEMAS.names)))
    return histories
