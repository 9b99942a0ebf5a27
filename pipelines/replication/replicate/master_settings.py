"""Record a master's settings on its slave, which adopts them when it is promoted."""

import json
from collections.abc import Mapping

from commitlake.pipelines.replication.replicate.master import Master
from commitlake.pipelines.storage.provisioning.change_settings import with_current_names
from commitlake.pipelines.storage.rocketmq.settings import SETTINGS, Settings
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.epochs import read_epochs
from commitlake.pipelines.storage.store.plan import Plan
from commitlake.pipelines.storage.store.role import ROLE, settings_now
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.pipelines.storage.store.table_commit import set_properties
from commitlake.schemas import STORE_SETTINGS

# A property of a slave's `store_settings`: JSON with the master's `epoch` and explicit `settings`.
MASTER_SETTINGS_PROPERTY = "commitlake.masterSettings"
# These identify a replica, or describe the files that it already has.
OWN_SETTINGS = (
    *ROLE, "brokerElectionPriority", "brokerIP1", "brokerIP2", "dLegerSelfId", "haListenPort", "listenPort",
    "mappedFileSizeCommitLog", "storeHost",
)  # fmt: skip
# Setting these has an effect even if the value is the default.
_EXPLICIT_MATTERS = ("fileReservedTime", "historyReservedTime", "inSyncReplicas", "replacedFileReservedTime")


def record_master_settings(slave: StoreTables, master: Master) -> None:
    """Store the master's settings in the slave, unless they are unchanged."""
    record = {"epoch": max(master.epochs).epoch, "settings": dict(settings_now(master.snapshot).given)}
    text = json.dumps(record, sort_keys=True)
    if text != slave.snapshot().table_property(STORE_SETTINGS, MASTER_SETTINGS_PROPERTY):
        slave.expect_writable()
        set_properties(slave.spark, slave.uri, slave.path(STORE_SETTINGS), {MASTER_SETTINGS_PROPERTY: text})


def recorded_master_settings(snapshot: Snapshot) -> Settings | None:
    """Return the master's settings as of the last replication. None if there are none, or they precede a promotion."""
    text = snapshot.table_property(STORE_SETTINGS, MASTER_SETTINGS_PROPERTY)
    if text is None:
        return None
    record = json.loads(text)
    return Settings.of(record["settings"]) if record["epoch"] >= max(read_epochs(snapshot)).epoch else None


def adopt_settings(context: JobContext, masters: Settings) -> None:
    """Give a slave that is being promoted its master's settings, and warn of each difference."""
    # Warn first, because a repeated promotion no longer sees the differences.
    for warning in adoption_warnings(settings_now(context.store.snapshot()), masters):
        context.warn(warning)

    def plan(snapshot: Snapshot) -> Plan:
        own = settings_now(snapshot)
        given = adopted(own, masters).given
        return Plan(() if given == own.given else (snapshot.replace(STORE_SETTINGS, sorted(given.items())),))

    context.commit(plan)
    context.store.read_settings_again()


def adopted(own: Settings, masters: Settings) -> Settings:
    """Return the settings of a promoted slave: the master's, except its identity, and with the longer retention."""
    given = {
        **{
            name: text for name, text in with_current_names(masters.given).items() if name not in OWN_SETTINGS
        },
        **{name: text for name, text in own.given.items() if name in OWN_SETTINGS},
        **_longest_retention(own, masters),
    }
    return Settings.of({name: text for name, text in given.items() if text is not None})


def _longest_retention(own: Settings, masters: Settings) -> Mapping[str, str | None]:
    """Return retention settings that keep everything as long as either store does. None unsets a setting."""
    both = (masters, own)
    expiry = min(both, key=lambda each: each["topicExpiryEnable"])
    replaced = max(
        both, key=lambda each: (each["replacedFileReservedTime"], "replacedFileReservedTime" in each.given)
    )
    topics = {
        topic: max(each.topic_hours.get(topic, 0) for each in both)
        for topic in masters.topic_hours | own.topic_hours
    }
    if expiry["topicExpiryEnable"]:
        # Listing a topic then also limits its retention, which the store that omits it did not do.
        topics = {
            topic: hours
            for topic, hours in topics.items()
            if all(topic in each.topic_hours or hours >= _segment_hours(each) for each in both)
        }
    return {
        "fileReservedTime": max(both, key=_segment_hours).given.get("fileReservedTime"),
        "historyReservedTime": max(both, key=_history_hours).given.get("historyReservedTime"),
        "unreadReservedTime": max(both, key=_unread_hours).given.get("unreadReservedTime"),
        "replacedFileReservedTime": replaced.given.get("replacedFileReservedTime"),
        "topicExpiryEnable": expiry.given.get("topicExpiryEnable"),
        "topicReservedTime": ";".join(f"{topic}:{hours}" for topic, hours in topics.items()) or None,
    }


def _segment_hours(settings: Settings) -> float:
    return settings["fileReservedTime"] if "fileReservedTime" in settings.given else float("inf")


def _history_hours(settings: Settings) -> tuple[float, bool]:
    """Order histories by the hours that they guarantee. The default guarantees one, and keeps more if it can."""
    return (settings["historyReservedTime"], False) if "historyReservedTime" in settings.given else (1, True)


def _unread_hours(settings: Settings) -> float:
    return settings["unreadReservedTime"] if settings["unreadReservedTime"] >= 0 else float("inf")


def adoption_warnings(own: Settings, masters: Settings) -> list[str]:
    """Describe what a promotion does with each setting that differs from the master's."""
    after, warnings = adopted(own, masters), []
    for name in differing_settings(own, masters):
        before, wanted, result = (shown(each, name) for each in (own, masters, after))
        if _value(after, name) == _value(masters, name):
            warnings.append(f"{name} was {before} here, and is now {result}, as on the old master")
        else:
            warnings.append(
                f"{name} is {result} here, but was {wanted} on the old master. A promotion never shortens a retention; "
                "change it with `commitlake settings` if you want that"
            )
    return warnings


def differing_settings(own: Settings, masters: Settings) -> list[str]:
    """Return the names of the settings that differ between a slave and its master, except the slave's identity."""
    names = with_current_names({**own.given, **masters.given}).keys() - set(OWN_SETTINGS)
    return sorted(name for name in names if _value(own, name) != _value(masters, name))


def _value(settings: Settings, name: str) -> object:
    if name == "topicReservedTime":
        return settings.topic_hours
    if name in SETTINGS and (name in settings.given or name not in _EXPLICIT_MATTERS):
        return settings[name]
    return settings.given.get(name)


def shown(settings: Settings, name: str) -> str:
    """Format a setting's value for a message."""
    if name in _EXPLICIT_MATTERS and name not in settings.given:
        return "not set"
    return with_current_names(settings.given).get(name, settings.text(name)) or "not set"
