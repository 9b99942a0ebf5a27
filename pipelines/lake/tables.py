"""The tables operation: list a store's tables, or wait until they are complete through a time."""

import time
from collections.abc import Sequence
from datetime import datetime

from commitlake.pipelines.errors import BadInput, StoreError, with_period
from commitlake.pipelines.formatting import listed, moment, nearest
from commitlake.pipelines.lake.completeness import first_obstacle
from commitlake.pipelines.lake.feeds.request import split_list
from commitlake.pipelines.lake.listing import DescribedTable, LakeTable, TablesResult, describe_tables
from commitlake.pipelines.lake.missing_tables import TopicReaders, topic_readers, topics_with_missing_tables
from commitlake.pipelines.lake.names import catalog_names, named_tables
from commitlake.pipelines.patterns import is_pattern, matches
from commitlake.pipelines.reading.query.lake_references import DATABASE
from commitlake.pipelines.storage.store.context import JobContext, resolve_time

DEFAULT_TIMEOUT_SECONDS, POLL_SECONDS = 3600.0, 10.0


def tables(
    context: JobContext,
    table: str | Sequence[str] = (),
    *,
    wait_until: int | str | datetime | None = None,
    timeout: float | None = None,
) -> TablesResult:
    """List the tables that `sync` and `materialize` keep, with the cause and remedy of any problem. It changes nothing.

    Args:
        table: Names such as `lake.orders`, or patterns such as `lake.shop_*`, as a list or separated by commas. A leading
            `!` excludes. Default: all.
        wait_until: First wait until the tables are complete through this time. A table that does not exist yet is waited
            for too, and a `dropped` one only if `table` has its name.
        timeout: The longest wait in seconds. 0 checks once. Default: an hour.

    Raises:
        BadInput: If an option is invalid or, without `wait_until`, a table does not exist.
        StoreError: With the code TABLES_NOT_COMPLETE, if the timeout is over. It says what each table is waiting for.
    """
    patterns = [_qualified(each) for each in split_list(table)]
    if timeout is not None and wait_until is None:
        raise BadInput("--timeout needs --wait-until.", code="MISSING_OPTION")
    if timeout is not None and not timeout >= 0:
        raise BadInput(f"--timeout is {timeout}; expected 0 or more seconds.", code="INVALID_OPTION")
    if (until_ms := resolve_time(context, "--wait-until", wait_until)) is not None:
        found = _wait(context, patterns, until_ms, DEFAULT_TIMEOUT_SECONDS if timeout is None else timeout)
    else:
        found = [each for each, _ in describe_tables(context.store.snapshot(), context.now_ms, patterns)]
        if missing := _unmatched(patterns, found):
            raise BadInput(_no_such_table(context, missing[0]), code="TARGET_NOT_FOUND")
    return TablesResult(len(found), sum(each.problem is not None for each in found), tuple(found))


def _qualified(pattern: str) -> str:
    """Spell a name or pattern as the tables' names are.

    >>> [_qualified(each) for each in ("Orders", "lake.shop_*", "!*_old")]
    ['lake.orders', 'lake.shop_*', '!lake.*_old']
    """
    name = pattern.removeprefix("!").lower().removeprefix(f"{DATABASE}.")
    return f"{'!' * pattern.startswith('!')}{DATABASE}.{name}"


def _unmatched(patterns: Sequence[str], found: Sequence[LakeTable]) -> list[str]:
    wanted = (each for each in patterns if not each.startswith("!"))
    return [each for each in wanted if not any(matches(table.name, [each]) for table in found)]


def _no_such_table(context: JobContext, name: str) -> str:
    hint = "" if is_pattern(name) else nearest(name, named_tables(context.store.snapshot()))
    return with_period(f"The store has no table {name!r}{hint}")


def _wait(context: JobContext, patterns: Sequence[str], until_ms: int, timeout: float) -> list[LakeTable]:
    """Look at the tables until all are complete. One that is stopped is waited for too, because `sync` may repair it."""
    deadline, reported = time.monotonic() + timeout, set[str]()
    while True:
        registry = context.store.snapshot()
        readers, described = topic_readers(registry), describe_tables(registry, context.now_ms, patterns)
        awaited = [each for each in described if each[0].status != "dropped" or each[0].name in patterns]
        missing = _unmatched(patterns, [table for table, _ in awaited])
        obstacles = [*(_no_such_table(context, name) for name in missing), *_obstacles(awaited, until_ms)]
        obstacles = obstacles or _missing_tables(context, readers, patterns, until_ms)
        if awaited and not obstacles:
            return [table for table, _ in described]
        obstacles = obstacles or ["The store has no table to wait for."]
        if (remaining := deadline - time.monotonic()) <= 0:
            heading = f"Not all tables are complete through {moment(until_ms)} UTC after {timeout:g} s:"
            raise StoreError("\n  ".join([heading, *obstacles]), code="TABLES_NOT_COMPLETE")
        for line in obstacles:
            if line not in reported:
                context.info(f"waiting: {line}")
        reported = set(obstacles)
        time.sleep(min(POLL_SECONDS, remaining))


def _missing_tables(
    context: JobContext, readers: TopicReaders, patterns: Sequence[str], until_ms: int
) -> list[str]:
    """Describe the topics that may yet add a table. Any wildcard may match it, because a topic can be a change feed."""
    exclusions = [each for each in patterns if each.startswith("!")]
    wanted = [each for each in patterns if each not in exclusions]
    if wanted and not any(map(is_pattern, wanted)):
        return []
    return [
        f"Topic {topic} may have tables that do not exist yet. Check the errors of `sync`. To wait without them, name "
        f"the other tables or add '!{name}' to --table."
        for topic in topics_with_missing_tables(context.store, readers, until_ms)
        if matches(name := f"{DATABASE}.{catalog_names([topic])[0]}", exclusions)
    ]


def _obstacles(described: Sequence[DescribedTable], until_ms: int) -> list[str]:
    """Describe each cause that keeps tables from being complete, after their names."""
    names: dict[str, list[str]] = {}
    for table, limits in described:
        if (obstacle := first_obstacle(limits, until_ms)) is not None:
            names.setdefault(obstacle, []).append(table.name)
    return [f"{listed(own)}: {obstacle}" for obstacle, own in names.items()]
