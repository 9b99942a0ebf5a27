"""Show and change the settings of an existing store, like RocketMQ's getBrokerConfig and updateBrokerConfig."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import TypedDict

from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.storage.metadata.topics import read_topics
from commitlake.pipelines.storage.metadata.unique_windows import expect_retention_covers, unique_windows
from commitlake.pipelines.storage.rocketmq.setting_names import OLD_SPELLINGS
from commitlake.pipelines.storage.rocketmq.settings import KNOWN_NAMES, SETTINGS, Settings
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.history import (
    HISTORY_SETTING,
    requested_seconds,
    update_recorded_histories,
)
from commitlake.pipelines.storage.store.plan import Plan
from commitlake.pipelines.storage.store.result import PYTHON_ONLY, OperationResult
from commitlake.pipelines.storage.store.role import SLAVE, settings_now
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.schemas import COMMITLOG, STORE_SETTINGS

# Physical offsets and the queue entries of scheduled messages depend on these.
FIXED_BY_MESSAGES = ("mappedFileSizeCommitLog", "messageDelayLevel", "timerPrecisionMs")
RETENTION_SETTINGS = frozenset({"fileReservedTime", "topicReservedTime", "topicExpiryEnable"})
# Only `replicate` and `promote` change these.
REPLICATION_SETTINGS = ("brokerId", "haMasterAddress")


@dataclass(frozen=True)
class SettingsResult(OperationResult):
    """The settings of a store, and how the operation changed them. Values are text, as in a broker.conf.

    Attributes:
        changed: Number of settings changed; 0 in a dry run.
        values: The current value of every setting, including defaults.
        explicit: The settings that are set explicitly.
        changes: Old and new value of each setting that changed, or that a dry run would change.
    """

    changed: int
    values: Mapping[str, str] = field(metadata=PYTHON_ONLY)
    explicit: Mapping[str, str] = field(metadata=PYTHON_ONLY)
    changes: Mapping[str, tuple[str, str]] = field(metadata=PYTHON_ONLY)


def show_settings(context: JobContext) -> SettingsResult:
    """Return the current settings of the store."""
    current = settings_now(context.store.snapshot())
    values = {name: current.text(name) for name in sorted(SETTINGS.keys() | current.given.keys())}
    return SettingsResult(0, values, dict(current.given), {})


def change_settings(
    context: JobContext, changes: Mapping[str, str | int | float | bool | None], *, dry_run: bool = False
) -> SettingsResult:
    """Change some settings of the store in one atomic commit.

    Args:
        changes: New values by setting name. None resets a setting to its default.
        dry_run: Validate and report the changes without applying them.

    Raises:
        BadInput: If a setting is invalid or managed by replication, if stored messages depend on it, or if
            it is a retention shorter than the window of a unique topic.
    """
    if not changes:
        raise BadInput(
            "No setting was given; expected NAME=VALUE to set one, or NAME to unset one.",
            code="INVALID_SETTING",
        )
    new_values = {name: setting_text(name, value) for name, value in changes.items() if value is not None}
    if new_values.get("mirrorOf"):
        raise BadInput(
            "mirrorOf cannot be set directly. Create a mirror with `commitlake import_store --follow`.",
            code="SETTING_MANAGED_BY_REPLICATION",
        )
    planner = partial(plan_change, changes=dict.fromkeys(changes) | new_values)
    plan = planner(context.store.snapshot()) if dry_run else context.commit(planner).plan
    context.store.read_settings_again()
    differences = plan.result["changes"]
    for name, (before, after) in differences.items():
        context.info(f"{name}: {before or 'not set'} -> {after or 'not set'}")
    if "fileReservedTime" in differences and "fileReservedTime" not in new_values:
        context.info("while fileReservedTime is unset, scheduled maintenance keeps all messages")
    elif "fileReservedTime" in differences:
        context.info(
            "retention waits for consumer groups as long as unreadReservedTime allows, but dead letters expire like other "
            "messages"
        )
    if "topicExpiryEnable" in differences and context.store.settings["topicExpiryEnable"]:
        context.info("a topic's own expiry does not wait for consumer groups")
    if (
        HISTORY_SETTING in changes and not dry_run
    ):  # even if unchanged, because an earlier run may have been interrupted
        update_recorded_histories(context.store, requested_seconds(context.store.settings))
    for line in Settings.of(new_values).ignored_setting_notices:
        context.info(line)
    for warning in plan.result["warnings"]:
        context.warn(warning)
    current = show_settings(context)
    return SettingsResult(0 if dry_run else len(differences), current.values, current.explicit, differences)


def setting_text(name: str, value: object) -> str:
    """Format a Python value as it would appear in a broker.conf.

    >>> setting_text("autoCreateTopicEnable", False), setting_text("fileReservedTime", 48)
    ('false', '48')
    """
    if name == HISTORY_SETTING and isinstance(value, float):
        return str(value)
    if not isinstance(value, str | int):
        raise BadInput(
            f"The setting {name} is {value!r}; expected a string, an integer or a boolean.",
            code="INVALID_SETTING",
        )
    return str(value).lower() if isinstance(value, bool) else str(value)


class SettingChanges(TypedDict):
    changes: dict[str, tuple[str, str]]
    warnings: list[str]


def plan_change(snapshot: Snapshot, changes: Mapping[str, str | None]) -> Plan[SettingChanges]:
    """Validate new setting values and compute the write. `result["changes"]` has each old and new value by name."""
    unknown = [name for name, text in changes.items() if text is None and name not in KNOWN_NAMES]
    Settings.of(dict.fromkeys(unknown, ""))  # raises for unknown names
    before = Settings.of(with_current_names(settings_now(snapshot).given))
    wanted = {**before.given, **with_current_names(changes)}
    after = Settings.of({name: text for name, text in wanted.items() if text is not None})
    changed = [name for name in sorted(SETTINGS) if before[name] != after[name]]
    managed = [name for name in changed if name in REPLICATION_SETTINGS]
    roles = before["brokerRole"], after["brokerRole"]
    if SLAVE in roles and roles[0] != roles[1]:
        managed.append("brokerRole")
    if managed:
        raise BadInput(
            f"{', '.join(managed)} cannot be changed directly. Use `commitlake replicate` to turn a store into a slave, or "
            "`commitlake promote` to turn it into a master. Nothing was changed.",
            code="SETTING_MANAGED_BY_REPLICATION",
        )
    fixed = [name for name in changed if name in FIXED_BY_MESSAGES]
    if fixed and snapshot.transaction_version(COMMITLOG) >= 0:
        raise BadInput(
            f"{', '.join(fixed)} cannot be changed once the store has messages, because their offsets or due times depend "
            "on it. Nothing was changed. Create a new store and put or import the messages there.",
            code="SETTING_IMMUTABLE",
        )
    if not RETENTION_SETTINGS.isdisjoint(changes):
        expect_retention_covers(unique_windows(read_topics(snapshot)), after)
    differences = {
        name: (before.text(name), after.text(name))
        for name in sorted(before.given.keys() | after.given.keys())
        if before.given.get(name) != after.given.get(name)
    }
    writes = (snapshot.replace(STORE_SETTINGS, sorted(after.given.items())),) if differences else ()
    warnings = after.history_warnings if HISTORY_SETTING in differences else []
    return Plan(writes, {"changes": differences, "warnings": warnings})


def with_current_names[Text: (str, str | None)](given: Mapping[str, Text]) -> dict[str, Text]:
    """Replace legacy RocketMQ setting names. If both spellings are present, the current one takes precedence."""
    old = {OLD_SPELLINGS[name]: text for name, text in given.items() if name in OLD_SPELLINGS}
    return {**old, **{name: text for name, text in given.items() if name not in OLD_SPELLINGS}}
