"""Print topics, consumer groups, settings and the lake's tables as a table or as JSON Lines."""

import json
from collections.abc import Iterable, Sequence
from dataclasses import asdict
from typing import Any

from rich.table import Table

from commitlake.jobs.launch.output import Output, terminal
from commitlake.jobs.launch.printable import printable
from commitlake.pipelines.formatting import count, duration, listed, moment, plural
from commitlake.pipelines.lake.listing import LakeTable
from commitlake.pipelines.storage.metadata.groups import SubscriptionGroupConfig
from commitlake.pipelines.storage.metadata.topics import (
    UNIQUE_FOR,
    TopicConfig,
    is_system_topic,
    permission_letters,
)
from commitlake.pipelines.storage.metadata.unique_windows import format_window
from commitlake.pipelines.storage.rocketmq.setting_names import OLD_SPELLINGS
from commitlake.pipelines.storage.rocketmq.settings import KNOWN_NAMES, RECOVERY_SETTINGS, SETTINGS, Settings


def list_topics(configs: Sequence[TopicConfig], settings: Settings, output: Output, quiet: bool) -> None:
    """Print topics in the given order."""
    heading = ("topic", "read", "write", "perm", "order", "unique for", "attributes", "system")
    lines = [
        (
            config.topic,
            str(config.read_queue_nums),
            str(config.write_queue_nums),
            permission_letters(config.perm),
            "yes" if config.order else "",
            format_window(config.unique_for_ms) if config.unique_for_ms else "",
            ", ".join(
                f"{key}={value}" for key, value in sorted(config.attributes.items()) if key != UNIQUE_FOR
            ),
            "yes" if is_system_topic(config.topic, settings) else "",
        )
        for config in configs
    ]
    _print(output, quiet, heading, lines, [asdict(config) for config in configs])


def list_groups(configs: Sequence[SubscriptionGroupConfig], output: Output, quiet: bool) -> None:
    """Print consumer groups in the given order."""
    heading = ("group", "retry queues", "retries", "enabled", "broadcast", "orderly", "timeout")
    lines = [
        (
            config.group,
            str(config.retry_queue_nums),
            str(config.retry_max_times),
            "yes" if config.consume_enable else "no",
            "yes" if config.consume_broadcast_enable else "no",
            "yes" if config.consume_message_orderly else "",
            f"{config.consume_timeout_minute} min",
        )
        for config in configs
    ]
    _print(output, quiet, heading, lines, [asdict(config) for config in configs])


def list_settings(settings: Settings, names: Iterable[str], output: Output, quiet: bool) -> int:
    """Print the named settings and return how many. Without names, print every supported or explicitly set one.

    Raises:
        BadInput: If a name is unknown.
    """
    Settings.of({name: "" for name in names if name not in KNOWN_NAMES})  # raises for unknown names
    shown = sorted(names or SETTINGS.keys() | settings.given.keys())
    objects = [
        {
            "name": name,
            "value": settings.text(name),
            "given": name in settings.given,
            "meaning": SETTINGS[name].meaning if name in SETTINGS else _describe_inactive(name),
        }
        for name in shown
    ]
    lines = [
        (str(each["name"]), str(each["value"]), "yes" if each["given"] else "", str(each["meaning"]))
        for each in objects
    ]
    _print(output, quiet, ("setting", "value", "given", "description"), lines, objects)
    return len(shown)


def list_lake_tables(tables: Sequence[LakeTable], output: Output, quiet: bool) -> None:
    """Print the tables, and below them each problem once, with the names of the tables that have it."""
    errors = ["body errors"] if any(each.body_errors for each in tables) else []
    heading = ("table", "topic", "status", "rows", *errors, "lag", "last proof, UTC", "complete through, UTC")
    lines = [
        (
            each.name,
            ", ".join(each.topics),
            each.status,
            count(each.rows),
            *([count(each.body_errors)] if errors else []),
            _lag(each),
            moment(each.proved_ms),
            moment(each.complete_ms),
        )
        for each in tables
    ]
    _print(output, quiet, heading, lines, [each.as_dict() for each in tables])
    if output == Output.table and not quiet:
        for problem in dict.fromkeys(each.problem for each in tables if each.problem):
            names = listed([each.name for each in tables if each.problem == problem])
            terminal().print(
                printable(f"{names}: {problem}"), soft_wrap=True
            )  # keep commands whole for copying


def _lag(table: LakeTable) -> str:
    if not table.lag_messages:
        return count(table.lag_messages)
    return f"{plural(table.lag_messages, 'message')}, {duration(1000 * (table.lag_seconds or 0))}"


def _describe_inactive(name: str) -> str:
    if name in OLD_SPELLINGS:
        return f"alias of {OLD_SPELLINGS[name]}"
    if name == "flushDiskType":
        return "every commit is flushed, as with SYNC_FLUSH"
    return "used only by import_store" if name in RECOVERY_SETTINGS else "stored but ignored"


def _print(
    output: Output,
    quiet: bool,
    heading: Sequence[str],
    lines: Sequence[Sequence[str]],
    objects: Sequence[dict[str, Any]],
) -> None:
    """Print JSON Lines to stdout, or a table to stderr."""
    if output == Output.json:
        for one in objects:
            print(json.dumps(one, ensure_ascii=False))
    elif not quiet:
        table = Table()
        for index, name in enumerate(heading):
            table.add_column(name, no_wrap=index == 0)  # keep names whole for copying
        for line in lines:
            table.add_row(*map(printable, line))
        terminal().print(table)
