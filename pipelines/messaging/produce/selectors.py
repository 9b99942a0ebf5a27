"""Queue selectors that run in Python: user-defined and random (docs/rocketmq/consume-filter-ha.md 1.4).

Round robin and hash selection are part of the counting pass.
"""

import zlib
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

import pyarrow as pa
from pyspark.sql import Column, DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.engine.plugins.call_runner import Call, CallFailure, CallRunner
from commitlake.pipelines.engine.plugins.isolation import IsolatedCode
from commitlake.pipelines.engine.plugins.signatures import SHARDING_KEY, Slot, find_slot, with_slot
from commitlake.pipelines.engine.spark_internals.arrow import over_columns
from commitlake.pipelines.messaging.produce.accept import given_body
from commitlake.pipelines.storage.log.message import Message, read_properties

Selector = Callable[[list[int], Message, Any], int]

# Optional input columns that are passed to user code along with the body.
_GIVEN = (
    "topic", "tags", "keys", "properties", "properties_raw", "unique_key", "flag", "born_timestamp", "born_host",
)  # fmt: skip


def input_message_columns(rows: DataFrame) -> list[Column]:
    """Select the input columns needed to build the Message that selectors and send hooks receive."""
    return [
        given_body(rows.columns).alias("body"),
        *(F.col(name) for name in _GIVEN if name in rows.columns),
    ]


def with_selected_queues(
    rows: DataFrame, select: Selector | None, queues: Callable[[str], int], batch_id: str
) -> DataFrame:
    """Choose a queue for each row whose `queue_id` is null, with the user's selector function or at random.

    Adds the column `selector_problem`, which holds the error if the selector fails for that row.

    Args:
        rows: Typed input rows with a unique `position`.
        select: The user's selector. If None, rows without a sharding key get a random queue, seeded by `batch_id` and
            `position`. The rows of a producer batch share a seed, so that they get the same queue.
        queues: Returns a topic's queue count.
    """
    has = rows.columns
    chosen = F.col("queue_id") if "queue_id" in has else F.lit(None).cast("int")
    sharded = F.col("shard").isNotNull() if "shard" in has and select is None else F.lit(False)
    argument = F.col("sharding_key").cast("string") if "sharding_key" in has else F.lit(None).cast("string")

    seed = F.col("position").cast("string")
    if "batch" in has:
        seed = F.coalesce(F.concat(F.lit("batch "), "batch"), seed)

    slot = None if select is None else find_slot("--selector", select, SHARDING_KEY)
    code = None if select is None else IsolatedCode.of("selector", select)

    def choose(message: pa.Array, arguments: pa.Array, seeds: pa.Array) -> pa.Array:
        counts = [queues(topic or "") for topic in message.field("topic").to_pylist()]
        results: list[int | str | CallFailure]
        if code is None:
            hashes = (zlib.crc32(f"{batch_id}:{seed}".encode()) for seed in seeds.to_pylist())
            results = [value % count for value, count in zip(hashes, counts, strict=True)]
        else:
            results = list(code.call_each(partial(_bind, slot, message, arguments, counts), len(counts)))
        return pa.array(
            map(_answer, results), pa.struct([("queue_id", pa.int32()), ("problem", pa.string())])
        )

    answer = over_columns(
        choose,
        "queue_id int, problem string",
        F.struct(*input_message_columns(rows)),
        argument,
        seed,
    )
    decided = chosen.isNotNull() | sharded
    return (
        rows.withColumn("answer", answer)
        .withColumn("queue_id", F.when(decided, chosen).otherwise(F.col("answer.queue_id")))
        .withColumn("selector_problem", F.when(~decided, F.col("answer.problem")))
        .drop("answer")
    )


def _bind(
    slot: Slot,
    messages: pa.Array,
    arguments: pa.Array,
    counts: list[int],
    select: Selector,
    runner: CallRunner,
) -> Call:
    rows, keys, select = (
        messages.to_pylist(maps_as_pydicts="lossy"),
        arguments.to_pylist(),
        with_slot(select, slot),
    )

    def call(row: int) -> int | str:
        count = counts[row]
        queue_id = runner.invoke(select, list(range(count)), input_message(rows[row]), keys[row])
        if not isinstance(queue_id, int) or not 0 <= queue_id < count:
            return f"chose queue {queue_id!r}; expected 0 to {count - 1}"
        return int(queue_id)

    return call


def _answer(result: int | str | CallFailure) -> dict[str, Any]:
    if isinstance(result, int):
        return {"queue_id": result, "problem": None}
    if isinstance(result, CallFailure):
        result = f"{'failed:' if result.is_timeout or result.is_crash else 'raised'} {result.error}"
    return {"queue_id": None, "problem": f"the selector {result}"}


def input_message(row: Mapping[str, Any]) -> Message:
    """Build the Message that user code receives for an input row. `properties_raw`, if set, supplies all properties."""
    given = {name: row[name] for name in _GIVEN if row.get(name) is not None}
    stored = given.pop("properties_raw", None)
    if stored is not None:
        properties = read_properties(stored)
        named = {"tags": "TAGS", "keys": "KEYS", "unique_key": "UNIQ_KEY"}
        given |= {"properties": properties} | {field: properties.get(name) for field, name in named.items()}
    return Message(**{"topic": "", **given, "body": row["body"] or b""})
