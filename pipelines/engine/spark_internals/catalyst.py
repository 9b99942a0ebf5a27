"""Column functions that call JVM methods through Catalyst expressions, so that rows need not pass through Python.

Relies on the private constructors of Invoke, StaticInvoke, Literal and HiveHash, and on ExpressionUtils, UTF8String and
UnsafeArrayData. Every function has a test that detects a change in these.
"""

import re
from collections.abc import Sequence
from decimal import Decimal
from functools import cache, partial
from typing import Any, NamedTuple

import numpy as np
from pyspark import SparkContext
from pyspark.sql import Column
from pyspark.sql import functions as F

from commitlake.pipelines.engine.spark_internals.jvm import names_in


class InvokeFlags(NamedTuple):
    """The flags of Catalyst's Invoke and StaticInvoke.

    Attributes:
        propagate_null: Return null without calling the method if an argument is null.
        return_nullable: The method may return null.
        is_deterministic: The optimizer may fold or move the call.
    """

    propagate_null: bool
    return_nullable: bool
    is_deterministic: bool


PURE = InvokeFlags(propagate_null=True, return_nullable=True, is_deterministic=True)
# Prevents constant folding: the method is called once per row, in the row's task.
PER_ROW = InvokeFlags(propagate_null=True, return_nullable=False, is_deterministic=False)


def hive_hash(text: Column) -> Column:
    """Compute Hive's bucket hash (int): h = 31 * h + byte over a string's bytes. Null hashes to 0."""
    jvm = _jvm()
    return jvm.column(jvm.hive_hash(jvm.arguments(jvm.expression(text))))


def string_hash(text: Column) -> Column:
    """Compute Java's String.hashCode (int), or null for null."""
    jvm = _jvm()
    return jvm.column(jvm.method(jvm.java_text(text), "hashCode", jvm.integer))


def is_ascii(text: Column) -> Column:
    """Test whether a string is pure ASCII, or null for null. Faster than comparing its byte and character lengths."""
    jvm = _jvm()
    return jvm.column(jvm.method(jvm.expression(text), "isFullAscii", jvm.boolean))


def runtime_literal(number: int) -> Column:
    """Create a long literal that is not inlined into generated code.

    Use it for values that change with each query. `F.lit` inlines them, so Spark and the JIT compiler would recompile the
    query every time.
    """
    jvm = _jvm()
    as_decimal = jvm.expression(F.lit(Decimal(number)))  # Objects are passed by reference.
    return jvm.column(jvm.method(as_decimal, "toLong", jvm.long, PER_ROW))


def number_of(texts: Sequence[str], text: Column) -> Column:
    """Map a string column to its position (long) in the list `texts`, or to -1 if it is null or not listed.

    The entries of `texts` must be distinct and must not contain U+0001.
    """
    if not texts:
        return F.lit(-1).cast("long")
    jvm = _jvm()
    known = jvm.embed(jvm.index_map(texts))
    found = jvm.method(known, "get", jvm.long, PURE, jvm.arguments(jvm.expression(text)))
    return F.coalesce(jvm.column(found), F.lit(-1))


def search(ascending: np.ndarray, number: Column) -> Column:
    """Binary-search a sorted int64 array for a long, returning its index (int), or null for null.

    As with Arrays.binarySearch, a missing value yields -1 minus its insertion point.
    """
    jvm = _jvm()
    among = jvm.literal(jvm.long_array(ascending), jvm.longs)
    return jvm.column(jvm.call(jvm.arrays, "binarySearch", jvm.integer, among, jvm.expression(number)))


def number_at(numbers: np.ndarray, index: Column) -> Column:
    """Index an int64 array without inlining it into generated code. Returns a long, or null if out of bounds."""
    jvm = _jvm()
    array = jvm.unsafe_array.fromPrimitiveArray(jvm.long_array(numbers))
    return F.get(jvm.column(jvm.literal(array, jvm.array_of_longs)), index)


def running_counter(starts: np.ndarray, ends: np.ndarray, which: Column, step: Column) -> Column:
    """Compute running totals within each task, to assign offsets without a window function or shuffle.

    Each row gets its counter's current value (long), which then increases by `step`.

    Each task counts its own rows in order. A retried task restarts from `starts`, because it gets a fresh copy of the plan.
    A task fails if a counter would exceed its end or the index is out of bounds; `counter_overflow` recognizes that failure.

    Args:
        starts: The initial value of each counter (int64).
        ends: The maximum value of each counter (int64).
        which: The index of the row's counter (int). If null, the result is null and nothing is added.
        step: The increment (long).
    """
    jvm = _jvm()
    counters = jvm.embed(jvm.counters(jvm.long_array(starts)))
    arguments = jvm.arguments(jvm.expression(which), jvm.expression(step))
    current = jvm.method(counters, "getAndAdd", jvm.long, PER_ROW, arguments)
    # checkFromIndexSize is a cheap bounds check that returns its first argument.
    end = jvm.expression(F.coalesce(number_at(ends, which), F.lit(0).cast("long")))
    return jvm.column(
        jvm.call(jvm.objects, "checkFromIndexSize", jvm.long, current, jvm.expression(step), end)
    )


# The JVM's messages for an invalid counter index and for a counter that exceeds its end.
_OFF_COUNTER = re.compile(r"(?:Index -?\d+|Range \[\d+, \d+ \+ \d+\)) out of bounds for length \d+")


def counter_overflow(failure: BaseException) -> str | None:
    """Detect whether a task failed because `running_counter` left its allowed range. Returns the JVM's message or None."""
    found = _OFF_COUNTER.search(str(failure))
    return found[0] if found is not None else None


def after_last(text: Column, begins: str, ends: str) -> Column:
    """Extract the text between the last `begins` and the next `ends`, or null if it is empty.

    For text that starts with `ends`, this equals substring_index(substring_index(text, begins, -1), ends, 1) but takes a
    third of the time. Spark compares the whole delimiter at every byte; commons-lang scans for its first character.
    """
    jvm = _jvm()
    first, last = map(jvm.java_literal, (begins, ends))
    rest = jvm.call(jvm.string_utils, "substringAfterLast", jvm.java_string, jvm.java_text(text), first)
    found = jvm.call(jvm.string_utils, "substringBefore", jvm.java_string, rest, last)
    non_empty = jvm.call(jvm.strings, "emptyToNull", jvm.java_string, found)
    return jvm.column(jvm.call(jvm.utf8_string, "fromString", jvm.spark_string, non_empty))


def _jvm() -> _ExpressionBuilder:
    context = SparkContext._active_spark_context
    assert context is not None, "creating a column requires a running Spark session"
    return _cached_builder(context._jvm)


class _ExpressionBuilder:
    """Builds Catalyst expressions from JVM classes that are looked up once."""

    def __init__(self, view: Any) -> None:
        jvm = names_in(view)
        spark = jvm.org.apache.spark
        types, expressions = spark.sql.types, spark.sql.catalyst.expressions
        self._columns = spark.sql.classic.ExpressionUtils
        self._list_of, self._to_seq = jvm.java.util.List.of, jvm.PythonUtils.toSeq
        self._static_invoke, self._no_scalar = expressions.objects.StaticInvoke, jvm.scala.Option.empty()
        self._invoke, self.literal = expressions.objects.Invoke, expressions.Literal
        self.hive_hash = expressions.HiveHash
        self.no_arguments = self.arguments()

        def class_of(name: str) -> Any:
            return spark.util.Utils.classForName(name, True, False)

        self.string_utils = class_of("org.apache.commons.lang3.StringUtils")
        self.strings = class_of("com.google.common.base.Strings")
        self.utf8_string = class_of("org.apache.spark.unsafe.types.UTF8String")
        self.arrays = class_of("java.util.Arrays")
        self.objects = class_of("java.util.Objects")
        self._object_type, self._list = types.ObjectType, types.ObjectType(class_of("java.util.List"))

        gateway = SparkContext._gateway
        assert gateway is not None, "a running Spark session has a gateway"
        self._new_long_array = partial(gateway.new_array, view.long)
        self._new_array = jvm.java.lang.reflect.Array.newInstance
        self.counters = jvm.java.util.concurrent.atomic.AtomicLongArray
        self._hash_map, self._map_of = (
            jvm.java.util.HashMap,
            spark.sql.catalyst.util.ArrayBasedMapData.toJavaMap,
        )
        self._spark_array, self.unsafe_array = (
            spark.sql.catalyst.util.GenericArrayData,
            expressions.UnsafeArrayData,
        )
        memory, self._text_of = spark.unsafe.Platform, spark.unsafe.types.UTF8String.fromString
        self._copy_memory, self._array_offsets = (
            memory.copyMemory,
            (memory.BYTE_ARRAY_OFFSET, memory.LONG_ARRAY_OFFSET),
        )

        self.java_string = types.ObjectType(class_of("java.lang.String"))
        self.longs = types.ObjectType(class_of("[J"))
        self.long = types.DataType.fromJson('"long"')
        self.array_of_longs = types.ArrayType(self.long, False)
        self.boolean = types.DataType.fromJson('"boolean"')
        self.integer = types.DataType.fromJson('"integer"')
        self.spark_string = types.DataType.fromJson('"string"')

    def expression(self, column: Column) -> Any:
        return self._columns.expression(column._jc)

    def column(self, expression: Any) -> Column:
        return Column(self._columns.column(expression))

    def method(
        self,
        owner: Any,
        name: str,
        returns: Any,
        call: InvokeFlags = PURE,
        arguments: Any = None,
    ) -> Any:
        """Build a Catalyst Invoke expression that calls the method `name` on the JVM object `owner`."""
        given = self.no_arguments if arguments is None else arguments
        return self._invoke(owner, name, returns, given, self.no_arguments, *call)

    def embed(self, value: Any) -> Any:
        """Embed a Java object in an expression. Each task deserializes its own copy.

        The object is wrapped in an array, so that the plan's text shows an address instead of the whole value.
        """
        kind, array = value.getClass(), self._new_array(value.getClass(), 1)
        array[0] = value
        literal = self.literal(array, self._object_type(array.getClass()))
        first = self.arguments(self.literal(0, self.integer))
        listed = self.call(self.arrays, "asList", self._list, literal)
        return self.method(listed, "get", self._object_type(kind), PURE, first)

    def long_array(self, numbers: np.ndarray) -> Any:
        """Copy numbers into a Java long[] in one transfer."""
        memory = np.ascontiguousarray(numbers, "<i8")
        array = self._new_long_array(len(memory))
        source_offset, target_offset = self._array_offsets
        self._copy_memory(memory.tobytes(), source_offset, array, target_offset, memory.nbytes)
        return array

    def index_map(self, texts: Sequence[str]) -> Any:
        """Build a Java map from UTF8String to index, with a constant number of py4j calls."""
        split = self._text_of("\x01".join(texts)).split(self._text_of("\x01"), -1)
        objects = self._spark_array(split).toObjectArray(self.spark_string)
        numbers = self._spark_array(self.long_array(np.arange(len(objects)))).array()
        return self._hash_map(self._map_of(objects, numbers))

    def java_text(self, text: Column) -> Any:
        return self.method(self.expression(text), "toString", self.java_string)

    def java_literal(self, text: str) -> Any:
        return self.literal(text, self.java_string)

    def arguments(self, *expressions: Any) -> Any:
        return self._to_seq(self._list_of(*expressions))

    def call(self, owner: Any, method: str, returns: Any, *arguments: Any) -> Any:
        """Build a Catalyst StaticInvoke expression that calls a static method of the JVM class `owner`."""
        given = self.arguments(*arguments)
        return self._static_invoke(owner, returns, method, given, self.no_arguments, *PURE, self._no_scalar)


_cached_builder = cache(_ExpressionBuilder)
