"""Keep the module names of earlier releases importable, such as `commitlake.pipelines.consume`.

Programs, stored filter classes and Spark profiles (`spark.python.daemon.module`) still use them. An old name yields the same
module object as the current one.
"""

import sys
from collections.abc import Sequence
from importlib import import_module
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec
from importlib.util import find_spec
from types import CodeType, ModuleType

_ROOT = "commitlake.pipelines."
_PACKAGES_BY_LAYER = {
    "engine": ("plugins", "runtime", "spark_internals"),
    "storage": ("body_schemas", "dispatch", "log", "metadata", "rocketmq", "store", "views"),
    "reading": ("filter", "query"),
    "messaging": ("consume", "delay", "inputs", "produce", "retry", "transaction"),
    "brokers": ("broker_files",),
    "replication": ("replicate",),
    "monitoring": ("execution", "metrics"),
    "workflows": ("cycle",),
}
_LAKE_MODULES = {
    "targets": (
        "columns", "definition", "locations", "originals", "ownership", "position", "registry", "remainders", "result",
        "target",
    ),
    "topics": (
        "comparison", "deleted_keys", "expired_values", "inferred_schema", "notices", "refresh", "retyping",
        "rows", "schema_changes", "upsert",
    ),
    "feeds.model": ("feed_state",),
}  # fmt: skip
_FEED_MODULES = {
    "model": ("column_types", "events", "problems", "source_table", "stamps", "table_json"),
    "formats": (
        "canal", "debezium", "debezium_values", "loads", "mysql_ddl", "mysql_tokens", "mysql_types", "recognition",
        "sources",
    ),
    "writing": ("changes", "merging", "tables"),
}  # fmt: skip
# The longest matching prefix applies. Packages that were split map to one of their successors, and list the modules that
# define a released class.
_CURRENT_NAMES = {
    name: f"{layer}.{name}" for layer, names in _PACKAGES_BY_LAYER.items() for name in names
} | {
    "admin": "storage.provisioning",
    "admin.backup": "maintenance.recovery.backup",
    "admin.catalog": "reading.query.catalog",
    "expiry": "maintenance.retention",
    "expiry.operation": "maintenance.maintain.operation",
    "export": "brokers.export_store",
    "health": "monitoring.doctor",
    "mirror": "brokers.import_store",
    "quality": "maintenance.validate",
    "reports": "monitoring.report",
    "brokers.sync": "workflows.sync",
    "brokers.sync.backoff": "workflows.backoff",
    "workflows.sync.backoff": "workflows.backoff",
    "maintenance.erase.adoption": "workflows.materialize",
    "messaging.cycle": "workflows.cycle",
    "reading.materialize": "lake",
    "lake.targets.feed_state": "lake.feeds.model.feed_state",
    "lake.targets.rows": "lake.topics.rows",
}
# `from ...reading.materialize import target` looks for the module under the package's current name.
_CURRENT_NAMES |= {
    f"{package}.{name}": f"lake.{part}.{name}"
    for package in ("reading.materialize", "lake")
    for part, names in _LAKE_MODULES.items()
    for name in names
}
_CURRENT_NAMES |= {
    f"lake.feeds.{name}": f"lake.feeds.{part}.{name}"
    for part, names in _FEED_MODULES.items()
    for name in names
}


def current_name(module: str) -> str | None:
    """Return the current name of a module that has moved, or None for any other module.

    >>> current_name("commitlake.pipelines.consume.status")
    'commitlake.pipelines.messaging.consume.status'
    """
    parts = module.removeprefix(_ROOT).split(".") if module.startswith(_ROOT) else []
    for length in range(len(parts), 0, -1):
        if moved := _CURRENT_NAMES.get(".".join(parts[:length])):
            return _ROOT + ".".join([moved, *parts[length:]])
    return None


class MovedModuleFinder(MetaPathFinder):
    """Finds modules under their former names."""

    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        name = current_name(fullname)
        current = find_spec(name) if name else None
        return None if current is None else ModuleSpec(fullname, _AliasLoader(current), origin=current.origin)


class _AliasLoader(Loader):
    def __init__(self, current: ModuleSpec) -> None:
        self._current = current

    def exec_module(self, module: ModuleType) -> None:
        # The import system returns whatever sys.modules holds afterwards.
        sys.modules[module.__name__] = import_module(self._current.name)

    def get_code(self, fullname: str) -> CodeType:
        """Return the module's code for `python -m`, with which Spark starts the worker daemon."""
        return self._current.loader.get_code(self._current.name)  # type: ignore[union-attr]
