"""Decide which columns of an inferred schema have had so many values that a stray one does not change their type."""

from collections.abc import Callable, Sequence

from pyspark.sql import Column, DataFrame
from pyspark.sql import functions as F
from pyspark.sql import types as t

from commitlake.pipelines.lake.targets.columns import original_name
from commitlake.pipelines.lake.targets.target import Target
from commitlake.pipelines.lake.topics.rows import stored_messages
from commitlake.pipelines.storage.body_schemas.decoding import typed_rows
from commitlake.pipelines.storage.body_schemas.names import column_names
from commitlake.pipelines.storage.body_schemas.versions import FieldPath, SchemaVersion
from commitlake.pipelines.storage.body_schemas.widening import ESTABLISHED_VALUES, values_to_outweigh
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.pipelines.storage.store.sql_text import quoted_name


class EstablishedColumns:
    """Answers for the columns that the messages in the range `new` contradict, with at most three queries for each.

    Attributes:
        paths: The columns that are established, including those that the schema has recorded.
    """

    def __init__(
        self, snapshot: Snapshot, known: SchemaVersion, target: Target | None, log_start: int, new: range
    ) -> None:
        self._snapshot, self._known, self._target = snapshot, known, target
        self._log_start, self._new = log_start, new
        self.paths = set(known.established)
        self._refuted: set[FieldPath] = set()

    def has(self, path: FieldPath, strays: int) -> bool:
        """Return whether a column had enough values before the new messages, or with them far more than `strays`."""
        if path not in self.paths and path not in self._refuted:
            is_established = self._in_target(path) or (
                self._in_log(path, self._new.start, ESTABLISHED_VALUES)
                or self._in_log(path, self._new.stop, values_to_outweigh(strays))
            )
            (self.paths if is_established else self._refuted).add(path)
        return path in self.paths

    def _in_target(self, path: FieldPath) -> bool:
        """The table also has the rows of expired messages."""
        target = self._target
        return (
            target is not None
            and target.position.has_started
            and self._has(target.rows, path, ESTABLISHED_VALUES)
        )

    def _in_log(self, path: FieldPath, end: int, count: int) -> bool:
        if end <= self._log_start:
            return False
        messages = stored_messages(self._snapshot, self._known.topic, self._log_start, end)
        return self._has(typed_rows(messages, [self._known]), path, count)

    def _has(self, rows: DataFrame, path: FieldPath, count: int) -> bool:
        column = column_names(self._known.fields.names).get(path[0] or "")
        field = next((each for each in rows.schema if original_name(each) == column), None)
        if field is None:
            return False
        has_value = _value_test(field.dataType, path[1:])(F.col(quoted_name(field.name)))
        return rows.where(has_value).limit(count).count() == count


def _value_test(data_type: t.DataType, path: Sequence[str | None]) -> Callable[[Column], Column]:
    """Build a test of whether a value of some type has a value at a path within it."""
    if not path:
        return lambda value: value.isNotNull()
    if path[0] is None and isinstance(data_type, t.ArrayType):
        return lambda value: F.exists(value, _value_test(data_type.elementType, path[1:]))
    if path[0] is None and isinstance(data_type, t.MapType):
        return lambda value: F.exists(F.map_values(value), _value_test(data_type.valueType, path[1:]))
    fields = data_type.fields if isinstance(data_type, t.StructType) else []
    if (field := next((each for each in fields if original_name(each) == path[0]), None)) is None:
        return lambda _: F.lit(False)
    return lambda value: _value_test(field.dataType, path[1:])(value[field.name])
