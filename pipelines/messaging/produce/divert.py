"""Redirect delayed, timed and transactional messages to system topics, where they wait ("parked") until released.

A parked message keeps its real topic and queue as properties. Section numbers refer to
docs/rocketmq/delay-retry-transaction.md; the rules for a put are 1.2, 2.2 and 5.2.
"""

from collections.abc import Callable
from functools import reduce

from pyspark.sql import Column, DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.engine.runtime.method_size import split_method, with_constant
from commitlake.pipelines.engine.spark_internals.jvm import per_application_by
from commitlake.pipelines.messaging.delay.level_lists import (
    levels_of,
    list_until,
    rest_of,
    seconds_until,
)
from commitlake.pipelines.messaging.inputs.messages import MessageInput
from commitlake.pipelines.messaging.produce.windows import WINDOW_PROPERTY, next_opening_ms
from commitlake.pipelines.storage.log.park import (
    LEVEL_LIST,
    LEVEL_REPLACES,
    TIME_OF_DAY,
    clamped_level,
    half_due_ms,
    immunity_seconds,
    level_delay_ms,
    level_pairs,
    timer_out_ms,
    withdrawal_ms,
)
from commitlake.pipelines.storage.rocketmq.ascii_case import ascii_lower
from commitlake.pipelines.storage.rocketmq.names import HALF_TOPIC, SCHEDULE_TOPIC, TIMER_TOPIC
from commitlake.pipelines.storage.rocketmq.properties import PROPERTY_END, property_value, without
from commitlake.pipelines.storage.rocketmq.record import property_pair
from commitlake.pipelines.storage.rocketmq.settings import Settings
from commitlake.pipelines.storage.rocketmq.times import LAST_MS, clamp_time

DIVERTING_COLUMNS = (
    "delay_level", "delay_ms", "deliver_at_ms", "deliver_at_time", "deliver_through", "cancel_unique_key", "transaction",
    "producer_group", "deliver_window",
)  # fmt: skip
_TIME_COLUMNS = ("delay_ms", "deliver_at_ms", "cancel_unique_key")
_HALF_REPLACES = ("TRAN_MSG", "PGROUP", "REAL_TOPIC", "REAL_QID", "__transactionId__")
_TIMER_REPLACES = ("REAL_TOPIC", "REAL_QID", "TIMER_OUT_MS")
TIMER_REQUESTS = ("TIMER_DELAY_SEC", "TIMER_DELAY_MS", "TIMER_DELIVER_MS")
_RAW_PROPERTIES = (
    "DELAY",
    *TIMER_REQUESTS,
    "TIMER_OUT_MS",
    "TIMER_DEL_UNIQKEY",
    "TRAN_MSG",
    "PGROUP",
    "REAL_TOPIC",
)


# Properties that depend on the time of the put: the same message may later be parked differently, or not at all.
PARKING_PROPERTIES = ("DELAY", LEVEL_LIST, "TIMER_OUT_MS", "REAL_TOPIC", "REAL_QID", "__transactionId__")


def may_divert(source: MessageInput) -> bool:
    """Return whether the input has a column that can make a message delayed, timed or transactional."""
    has_raw_requests = "properties_raw" in source.columns and not source.lacks_raw_requests
    return (
        has_raw_requests
        or source.has_withdrawals
        or any(name in source.columns for name in DIVERTING_COLUMNS)
    )


def raw_property(name: str) -> Column:
    """Return the column into which `with_diversion` has read a scheduling property of `properties_raw`."""
    assert name in _RAW_PROPERTIES
    return F.col(f"raw_{name}")


def has_spent_request() -> Column:
    """Test whether `properties_raw` has a delay level or transaction mark that was already carried out.

    As in RocketMQ, a delivered or committed message keeps DELAY or TRAN_MSG, along with REAL_TOPIC (0.4).
    """
    is_held = (raw_property("DELAY").try_cast("int") > 0) | (raw_property("TRAN_MSG") == "true")
    return is_held & raw_property("REAL_TOPIC").isNotNull()


def cancelled_name(source: MessageInput) -> Column:
    """Return the `TOPIC+UNIQUE_KEY` of the message that a row cancels, or null if the row is an ordinary message."""
    names = [F.lit(None).cast("string")]
    if "cancel_unique_key" in source.columns:
        names.append(F.concat(F.col("topic"), F.lit("+"), F.col("cancel_unique_key")))
    if "properties" in source.columns:
        names.append(F.col("properties")["TIMER_DEL_UNIQKEY"])
    if "properties_raw" in source.columns:
        names.append(raw_property("TIMER_DEL_UNIQKEY"))
    return F.coalesce(*names)


def cancels_by_key(source: MessageInput) -> Column:
    """Test whether a row cancels a message whatever its due time. A relative delay cannot identify that time."""
    if "cancel_unique_key" not in source.columns:
        return F.lit(False)
    names_time = F.col("deliver_at_ms").isNotNull() if "deliver_at_ms" in source.columns else F.lit(False)
    if "delay_ms" in source.columns:
        names_time = names_time & F.col("delay_ms").isNull()
    return F.col("cancel_unique_key").isNotNull() & ~names_time


def with_diversion(
    rows: DataFrame,
    source: MessageInput,
    settings: Settings,
    now_ms: int | Column,
    has_begun: bool = False,
    from_birth: bool = False,
) -> DataFrame:
    """Choose the system topic in which each scheduled or transactional message waits, and compute its due time.

    Args:
        rows: Typed input rows with `stored_properties`.
        has_begun: Whether an interrupted put is being resumed. A request to cancel a scheduled message then goes to the
            timer topic even if it is late, because consumers would otherwise receive it as an ordinary message.
        from_birth: Whether delays count from `born_timestamp`, for messages that were sent some time before their put.

    Returns:
        The rows, with superseded properties removed from `stored_properties` and these columns added:
        - `now_ms`: The time of the put.
        - `parked_topic`, `parked_queue`: Where the message waits. The topic is null for an ordinary message.
        - `due_at_ms`, `due_after_ms`: The due time, either in epoch milliseconds or relative to the append.
        - `diverting_pairs`: The serialized properties to add, except REAL_QID and __transactionId__.
        - `is_half`: Whether the message is transactional.
        - `requested_level`, `requested_time`: The requested delay level and delivery time (epoch milliseconds).
        - `level_list`: The delay levels to wait through in turn, from `deliver_through` or `deliver_at_time`.
        - `list_seconds`: The seconds until `deliver_at_time`.
        - `immunity`: The text of CHECK_IMMUNITY_TIME_IN_SECONDS.
        - Those of `raw_property`, if the input has `properties_raw`.
    """
    rows = with_constant(rows, "now_ms", now_ms)
    for columns in _diversion_steps(source, settings, has_begun, from_birth):
        rows = split_method(rows.withColumns(columns))
    return rows


def with_withdrawals(rows: DataFrame, is_chosen: Column, precision_ms: int) -> DataFrame:
    """Move the chosen timer records among the rows of `with_diversion` out of their slots. Their sizes do not change."""
    due_ms, pairs = F.col("due_at_ms"), F.col("diverting_pairs")
    out_ms = due_ms - precision_ms
    shift_ms = withdrawal_ms(out_ms)
    old, new = (property_pair("TIMER_OUT_MS", each.cast("string")) for each in (out_ms, out_ms + shift_ms))
    is_moved = is_chosen & (F.col("parked_topic") == TIMER_TOPIC)
    return rows.withColumns(
        {
            "due_at_ms": F.when(is_moved, due_ms + shift_ms).otherwise(due_ms),
            "diverting_pairs": F.when(is_moved, F.replace(pairs, old, new)).otherwise(pairs),
        }
    )


@per_application_by(
    lambda source, settings, *flags: (source.columns, source.has_withdrawals, repr(settings), flags)
)
def _diversion_steps(
    source: MessageInput, settings: Settings, has_begun: bool, from_birth: bool
) -> list[dict[str, Column]]:
    """Build the columns of `with_diversion`, in steps that refer to earlier ones.

    The clock is a column, so that a job that keeps running builds them once. A value that is used several times has its
    own column, because Spark would otherwise generate its code for each use.
    """
    sent_ms = now_ms = F.col("now_ms")
    from_birth = from_birth and "born_timestamp" in source.columns
    if from_birth:
        # A sender's clock may be ahead, but no message is sent after its put.
        sent_ms = F.least(clamp_time(F.col("born_timestamp")), sent_ms)
    requested = _ScheduleRequest(source, settings, sent_ms)
    levels = settings.delay_levels_ms
    topic = F.col("topic")
    steps = [
        {"list_seconds": requested.list_seconds, "immunity": requested.immunity, **requested.raw_columns},
        {"level_list": requested.level_list, "requested_time": requested.unclamped_time},
        {
            "requested_level": requested.level,
            "requested_time": clamp_time(F.col("requested_time")),
            "is_half": requested.is_half,
        },
    ]
    if "deliver_window" in source.columns:
        steps += _window_steps(settings, now_ms, sent_ms)
    by_key, past_ms = cancels_by_key(source), now_ms - settings["timerPrecisionMs"]
    is_withdrawn = F.col("is_withdrawn") if source.has_withdrawals else F.lit(False)
    if "cancel_unique_key" in source.columns:
        # Other records carry out a request by key. Its own goes to a past slot, and is then withdrawn from that.
        steps.append({"requested_time": F.when(by_key, past_ms).otherwise(F.col("requested_time"))})
    if source.has_withdrawals:
        steps.append(_as_timers(source, is_withdrawn, past_ms))
    is_delayed = ~F.col("is_half") & (F.coalesce("requested_level", F.lit(0)) > 0)
    # A message that became due after its send is parked too, or it would overtake those that were due before it.
    is_later = F.coalesce(F.col("requested_time") > sent_ms, F.lit(False)) | by_key
    if has_begun:
        is_later = is_later | (F.col("requested_time").isNotNull() & cancelled_name(source).isNotNull())
    steps.append(
        {
            "is_timed": ~F.col("is_half") & ~is_delayed & is_later & requested.may_be_timed | is_withdrawn,
            "timer_out_ms": timer_out_ms(F.col("requested_time"), settings["timerPrecisionMs"]),
        }
    )
    is_timed, out_ms = F.col("is_timed"), F.col("timer_out_ms")
    level = clamped_level(F.col("requested_level"), levels)
    pairs = F.concat(
        F.when(F.col("is_half") | (requested.level > 0), F.lit("")).otherwise(requested.timer_pairs),
        requested.cancel_pair,
        requested.time_of_day_pair,
        requested.window_pair,
        # A repeated put compares its rows with the log, so only PARKING_PROPERTIES may differ.
        F.when(is_withdrawn & requested.is_half, requested.half_pairs).otherwise(F.lit("")),
        F.when(F.col("is_half"), F.concat(requested.half_pairs, property_pair("REAL_TOPIC", topic)))
        .when(is_delayed, level_pairs(level, rest_of(F.col("level_list"), F.lit(1)), topic))
        .when(
            is_timed,
            F.concat(
                property_pair("TIMER_OUT_MS", out_ms.cast("string")), property_pair("REAL_TOPIC", topic)
            ),
        )
        .otherwise(F.lit("")),
    )
    steps.append({"diverting_pairs": pairs})
    stored = F.col("stored_properties")
    cleaned = stored
    if "properties_raw" in source.columns:
        cleaned = (
            F.when(F.col("is_half"), without(stored, *_HALF_REPLACES))
            .when(is_delayed, without(stored, *LEVEL_REPLACES))
            .when(is_timed, without(stored, *_TIMER_REPLACES))
            .when(F.col("diverting_pairs") != "", _closed(stored))
            .otherwise(stored)
        )
    born = F.coalesce("born_timestamp", now_ms) if "born_timestamp" in source.columns else now_ms
    half_due = half_due_ms(born, F.col("immunity"), settings["transactionTimeOut"])
    due_at_ms = F.when(F.col("is_half"), half_due).when(
        is_timed, out_ms + F.lit(settings["timerPrecisionMs"])
    )
    level_ms = level_delay_ms(F.col("requested_level"), levels)
    steps.append(
        {
            "parked_topic": F.when(F.col("is_half"), HALF_TOPIC)
            .when(is_delayed, SCHEDULE_TOPIC)
            .when(is_timed, TIMER_TOPIC),
            "parked_queue": F.when(is_delayed, level - 1).otherwise(F.lit(0)),
            "due_at_ms": due_at_ms.when(is_delayed, sent_ms + level_ms) if from_birth else due_at_ms,
            "due_after_ms": F.when(is_delayed, level_ms),
            "stored_properties": cleaned,
        }
    )
    return steps


def _as_timers(source: MessageInput, is_chosen: Column, past_ms: Column) -> dict[str, Column]:
    """Turn the chosen rows into timed messages, each on its own. One without a later time goes to a past slot."""
    time = F.col("requested_time")
    return {
        "requested_time": F.when(is_chosen, F.greatest(time, past_ms)).otherwise(time),
        "is_half": F.col("is_half") & ~is_chosen,
        **{
            name: F.when(~is_chosen, F.col(name)) for name in ("requested_level", *source.columns & {"batch"})
        },
    }


def _window_steps(settings: Settings, now_ms: Column, sent_ms: Column) -> list[dict[str, Column]]:
    """Postpone each message that would be due outside its daily `deliver_window` until the window next opens."""
    level, time, precision_ms = (
        F.col("requested_level"),
        F.col("requested_time"),
        settings["timerPrecisionMs"],
    )
    after_levels = F.aggregate(
        F.coalesce("level_list", F.array(level)),
        sent_ms,
        lambda total, each: total + level_delay_ms(each, settings.delay_levels_ms),
    )
    # Null beyond the calendar, where time zone conversion would overflow. Validation rejects such a row.
    after_timer = F.when(time <= LAST_MS, timer_out_ms(time, precision_ms) + precision_ms)
    due_ms = (
        F.when(level > 0, F.greatest(after_levels, now_ms)).when(time > now_ms, after_timer).otherwise(now_ms)
    )
    opening = F.col("opening_ms")
    return [
        {"scheduled_ms": due_ms},
        {"opening_ms": next_opening_ms(F.col("deliver_window"), F.col("scheduled_ms"), settings["timeZone"])},
        {"requested_level": F.when(opening.isNull(), level), "requested_time": F.coalesce(opening, time)},
    ]


def _closed(properties: Column) -> Column:
    """Add a missing final separator to a serialized properties string, so that more properties can be appended."""
    is_open = (properties != "") & ~properties.endswith(PROPERTY_END)
    return F.when(is_open, F.concat(properties, F.lit(PROPERTY_END))).otherwise(properties)


class _ScheduleRequest:
    """Column expressions for the schedule that each row requests, built from only the columns that the input has."""

    def __init__(self, source: MessageInput, settings: Settings, sent_ms: Column) -> None:
        self._has = source.columns.__contains__
        self._settings = settings
        self._sent_ms = sent_ms

    def _raw(self, name: str) -> Column:
        """Extract a property from `properties_raw`; null if absent."""
        if not self._has("properties_raw"):
            return F.lit(None).cast("string")
        return raw_property(name)

    def _requested(self, name: str) -> Column:
        """Like `_raw`, but null for a copy of a message that has already waited, which has REAL_TOPIC."""
        if not self._has("properties_raw"):
            return self._raw(name)
        return F.when(self._raw("REAL_TOPIC").isNull(), self._raw(name))

    @property
    def raw_columns(self) -> dict[str, Column]:
        names = _RAW_PROPERTIES if self._has("properties_raw") else ()
        return {f"raw_{name}": property_value(F.col("properties_raw"), name) for name in names}

    @property
    def immunity(self) -> Column:
        if self._has("properties") or self._has("properties_raw"):
            return immunity_seconds(F.col("stored_properties"))
        return F.lit(None).cast("string")

    @property
    def list_seconds(self) -> Column:
        """The seconds from the send until the time of day in the row's `deliver_at_time` column; null if that is not set."""
        if not self._has("deliver_at_time"):
            return F.lit(None).cast("int")
        return seconds_until(F.col("deliver_at_time"), self._sent_ms, self._settings["timeZone"])

    @property
    def level_list(self) -> Column:
        lists = []
        if self._has("deliver_through"):
            lists.append(levels_of(F.col("deliver_through")))
        if self._has("deliver_at_time"):
            lists.append(levels_of(list_until(F.col("list_seconds"), self._settings.delay_levels_ms)))
        return F.coalesce(*lists) if lists else F.lit(None).cast("array<int>")

    @property
    def level(self) -> Column:
        levels = [F.get(F.col("level_list"), F.lit(0)), self._requested("DELAY").try_cast("int")]
        if self._has("delay_level"):
            levels.append(F.col("delay_level"))
        if not self._has("cancel_unique_key"):
            return F.coalesce(*levels)
        # A cancellation that waited by level would be delivered to consumers.
        return F.when(F.col("cancel_unique_key").isNull(), F.coalesce(*levels))

    @property
    def unclamped_time(self) -> Column:
        """The requested delivery time in epoch milliseconds. As in RocketMQ, a delay overrides an absolute time."""
        now = self._sent_ms
        times = [
            now + clamp_time(self._requested("TIMER_DELAY_SEC").try_cast("long")) * 1000,
            now + clamp_time(self._requested("TIMER_DELAY_MS").try_cast("long")),
            self._requested("TIMER_DELIVER_MS").try_cast("long"),
        ]
        if self._has("delay_ms"):
            times.append(now + clamp_time(F.col("delay_ms")))
        if self._has("deliver_at_ms"):
            times.append(F.col("deliver_at_ms"))
        return F.coalesce(*times)

    @property
    def may_be_timed(self) -> Column:
        """Whether the message can be scheduled for its requested delivery time.

        It cannot if it has the TIMER_OUT_MS property, which RocketMQ takes to mean that it was scheduled once already.
        A time in its own column is a new request, and does apply.
        """
        own = [F.col(name).isNotNull() for name in _TIME_COLUMNS if self._has(name)]
        return reduce(Column.__or__, own, self._raw("TIMER_OUT_MS").isNull())

    @property
    def is_half(self) -> Column:
        raw = F.coalesce(self._requested("TRAN_MSG") == "true", F.lit(False))
        return (
            F.coalesce(_is_true(F.col("transaction")), F.lit(False)) | raw
            if self._has("transaction")
            else raw
        )

    @property
    def timer_pairs(self) -> Column:
        pairs = []
        if self._has("delay_ms"):
            pairs.append(property_pair("TIMER_DELAY_MS", F.col("delay_ms").cast("string")))
        if self._has("deliver_at_ms"):
            pairs.append(property_pair("TIMER_DELIVER_MS", F.col("deliver_at_ms").cast("string")))
        return _joined(pairs)

    @property
    def time_of_day_pair(self) -> Column:
        return self._pair_of("deliver_at_time", lambda time: property_pair(TIME_OF_DAY, time))

    @property
    def window_pair(self) -> Column:
        return self._pair_of("deliver_window", lambda window: property_pair(WINDOW_PROPERTY, window))

    @property
    def cancel_pair(self) -> Column:
        return self._pair_of(
            "cancel_unique_key",
            lambda key: property_pair("TIMER_DEL_UNIQKEY", F.concat(F.col("topic"), F.lit("+"), key)),
        )

    @property
    def half_pairs(self) -> Column:
        raw_group = property_pair("PGROUP", self._raw("PGROUP"))
        group = self._pair_of("producer_group", lambda group: property_pair("PGROUP", group))
        return F.concat(F.lit("TRAN_MSG\x01true\x02"), group, F.coalesce(raw_group, F.lit("")))

    def _pair_of(self, name: str, pair: Callable[[Column], Column]) -> Column:
        return F.coalesce(pair(F.col(name)), F.lit("")) if self._has(name) else F.lit("")


def _joined(pairs: list[Column]) -> Column:
    return F.concat(*[F.coalesce(pair, F.lit("")) for pair in pairs]) if pairs else F.lit("")


def _is_true(value: Column) -> Column:
    text = value.cast("string")
    # The first test spares most rows the slow second one.
    return (text == "true") | (ascii_lower(text) == "true")
