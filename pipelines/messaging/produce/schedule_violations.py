"""Validate the scheduling and transaction columns of input rows, after `with_diversion` has interpreted them."""

from pyspark.sql import Column
from pyspark.sql import functions as F

from commitlake.pipelines.messaging.delay.level_lists import (
    TIME_OF_DAY_PATTERN,
    levels_of,
)
from commitlake.pipelines.messaging.inputs.messages import MessageInput
from commitlake.pipelines.messaging.inputs.values import quoted
from commitlake.pipelines.messaging.produce.divert import (
    TIMER_REQUESTS,
    cancelled_name,
    cancels_by_key,
    raw_property,
)
from commitlake.pipelines.messaging.produce.windows import is_valid_window
from commitlake.pipelines.storage.log.park import immunity_ms
from commitlake.pipelines.storage.rocketmq.ascii_case import ascii_lower
from commitlake.pipelines.storage.rocketmq.settings import Settings
from commitlake.pipelines.storage.rocketmq.times import FIRST_MS, LAST_MS

VALID_TIMES = "milliseconds since 1970, up to the year 9999"


def diversion_violations(
    source: MessageInput, settings: Settings, has_begun: bool = False, is_whole: bool = False
) -> list[Column]:
    """Validate the scheduling and transaction columns. Each returned column holds an error text, or null if valid.

    Checks that depend on the clock are relaxed if an earlier run stored some (`has_begun`) or all (`is_whole`) rows.
    """
    has = source.columns.__contains__
    violations = _window_violations(source) if has("deliver_window") else []
    given = [name for name in ("delay_level", "deliver_through", "deliver_at_time") if has(name)]
    if len(given) > 1:
        count = sum((F.when(F.col(name).isNotNull(), 1).otherwise(0) for name in given), F.lit(0))
        violations.append(F.when(count > 1, F.lit(f"{' and '.join(given)} are given together; use only one")))
    if has("deliver_through"):
        text = F.col("deliver_through")
        violations.append(
            F.when(
                text.isNotNull() & levels_of(text).isNull(),
                F.format_string(
                    "deliver_through is %s; expected level numbers separated by commas: 8,7,12", quoted(text)
                ),
            )
        )
    if has("deliver_at_time"):
        violations += _time_of_day_violations(settings, is_whole)
    violations += _timer_violations(source, settings, has_begun)
    violations += _due_time_violations(source)
    if has("transaction"):
        text = F.col("transaction").cast("string")
        violations.append(
            F.when(
                ~text.isin("true", "false") & ~ascii_lower(text).isin("true", "false"),
                F.format_string("transaction is %s; expected true or false", quoted(text)),
            )
        )
    violations += _half_violations(source)
    if has("batch"):
        waits = F.col("parked_topic").isNotNull()
        violations.append(
            F.when(
                F.col("batch").isNotNull() & waits,
                F.lit("a message of a batch cannot be delayed, timed or transactional; put it individually"),
            )
        )
    return violations


def _window_violations(source: MessageInput) -> list[Column]:
    window = F.col("deliver_window")
    malformed = F.format_string(
        "deliver_window is %s; expected two different times of day, such as 09:00-18:00", quoted(window)
    )
    # Rejected even while the window is open, so that a row's validity does not depend on the clock.
    conflicts: dict[str, Column] = {
        name: F.col(name).isNotNull() for name in ("batch", "properties_raw") if name in source.columns
    }
    conflicts["transaction"] = F.col("is_half")
    checks = [
        F.when(found, f"deliver_window cannot be combined with {name}") for name, found in conflicts.items()
    ]
    return [F.when(window.isNotNull(), F.coalesce(F.when(~is_valid_window(window), malformed), *checks))]


def _time_of_day_violations(settings: Settings, is_whole: bool) -> list[Column]:
    text = F.col("deliver_at_time")
    is_wrong = text.isNotNull() & ~text.rlike(TIME_OF_DAY_PATTERN)
    has_no_list = text.isNotNull() & F.col("level_list").isNull()
    wrong = F.when(
        is_wrong,
        F.format_string("deliver_at_time is %s; expected a time from 00:00:00 to 23:59:59", quoted(text)),
    )
    if is_whole:
        return [wrong]  # the delay until that time of day has changed since the original put
    return [
        wrong,
        F.when(
            has_no_list,
            F.format_string(
                "deliver_at_time is %s, %d seconds from now, which no levels of messageDelayLevel add up to: "
                + settings["messageDelayLevel"].replace("%", "%%"),
                text,
                F.col("list_seconds"),
            ),
        ),
    ]


def _timer_violations(source: MessageInput, settings: Settings, has_begun: bool) -> list[Column]:
    """Validate messages that have a delivery time: numeric properties, timely cancellation and maximum delay."""
    violations = []
    if "properties_raw" in source.columns:
        for name in ("DELAY", *TIMER_REQUESTS):
            value = raw_property(name)
            is_wrong = value.isNotNull() & value.try_cast("int" if name == "DELAY" else "long").isNull()
            violations.append(
                F.when(
                    is_wrong,
                    F.format_string(f"property {name} is %s; expected a whole number", quoted(value)),
                )
            )
    time, now = F.col("requested_time"), F.col("now_ms")
    is_timed = ~F.col("is_half") & (F.coalesce("requested_level", F.lit(0)) <= 0) & time.isNotNull()
    if not has_begun:
        violations.append(
            F.when(
                is_timed & cancelled_name(source).isNotNull() & ~cancels_by_key(source) & (time <= now),
                F.format_string(
                    "cannot cancel a message scheduled for %d at %d; that message is due already. "
                    "If it is still undelivered, give only topic and cancel_unique_key",
                    time,
                    now,
                ),
            )
        )
    horizon = settings["timerMaxDelaySec"] * 1000
    if horizon:
        violations.append(
            F.when(
                is_timed & (time - now > horizon),
                F.format_string(
                    f"delivery time is %d, more than {horizon} ms (timerMaxDelaySec) after now (%d)",
                    time,
                    now,
                ),
            )
        )
    return violations


def time_range_violation(name: str) -> Column:
    """Check that a time falls in the years 1970 to 9999. A value in nanoseconds, for example, does not."""
    return F.when(
        ~F.col(name).between(FIRST_MS, LAST_MS),
        F.format_string(f"{name} is %d; expected {VALID_TIMES}", F.col(name)),
    )


def _due_time_violations(source: MessageInput) -> list[Column]:
    """Check that due times fall in the years 1970 to 9999. RocketMQ would store a later message and never deliver it."""
    violations = []
    if "deliver_at_ms" in source.columns:
        violations.append(time_range_violation("deliver_at_ms"))
    if "delay_ms" in source.columns:
        delay, now = F.col("delay_ms"), F.col("now_ms")
        violations.append(
            F.when(
                ~delay.between(FIRST_MS - now, LAST_MS - now),
                F.format_string(
                    "delay_ms is %d, which from now (%d) ends outside the years 1970 to 9999", delay, now
                ),
            )
        )
    time = F.col("requested_time")
    is_far = ~F.col("is_half") & (F.coalesce("requested_level", F.lit(0)) <= 0) & (time > LAST_MS)
    violations.append(F.when(is_far, F.format_string(f"delivery time is %d; expected {VALID_TIMES}", time)))
    # Applies only if the half message sets its own immunity. born_timestamp is checked separately.
    immunity, due = F.col("immunity"), F.col("due_at_ms")
    violations.append(
        F.when(
            F.col("is_half") & immunity_ms(immunity).isNotNull() & ~due.between(FIRST_MS, LAST_MS),
            F.format_string(
                f"CHECK_IMMUNITY_TIME_IN_SECONDS is %s: its transaction would be checked at %d; expected {VALID_TIMES}",
                immunity,
                due,
            ),
        )
    )
    return violations


def _half_violations(source: MessageInput) -> list[Column]:
    """Check that a transactional message has a producer group and is not also scheduled."""
    groups = []
    if "producer_group" in source.columns:
        groups.append(F.when(F.col("producer_group") != "", F.col("producer_group")))
    if "properties_raw" in source.columns:
        groups.append(raw_property("PGROUP"))
    group = F.coalesce(*groups) if groups else F.lit(None).cast("string")
    waits = (F.coalesce("requested_level", F.lit(0)) > 0) | F.col("requested_time").isNotNull()
    return [
        F.when(
            F.col("is_half") & waits,
            F.lit(
                "a transactional message cannot be delayed or timed; remove its schedule or set transaction to false"
            ),
        ),
        F.when(
            F.col("is_half") & group.isNull(),
            F.lit(
                "producer_group is missing; a transactional message needs the group that will commit or roll it back"
            ),
        ),
        F.when(
            F.col("is_half") & group.contains("\x02"),
            F.lit("producer_group has a byte 0x02, which is the property separator"),
        ),
    ]
