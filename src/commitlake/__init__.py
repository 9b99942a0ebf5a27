"""Apache RocketMQ's message store as Delta tables and PySpark jobs."""

from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from commitlake.api.cluster import Cluster as Cluster
    from commitlake.api.session import spark_session as spark_session
    from commitlake.api.store import Store as Store
    from commitlake.pipelines.brokers.broker_files.data_source import RocketmqStore as RocketmqStore
    from commitlake.pipelines.errors import BadInput as BadInput
    from commitlake.pipelines.errors import CommitConflictError as CommitConflictError
    from commitlake.pipelines.errors import StoreError as StoreError
    from commitlake.pipelines.errors import TableMissingError as TableMissingError
    from commitlake.pipelines.messaging.consume import ConsumeStatus as ConsumeStatus
    from commitlake.pipelines.messaging.consume import Message as Message
    from commitlake.pipelines.messaging.consume import allocate as allocate
    from commitlake.pipelines.messaging.consume.status import ConsumeContext as ConsumeContext
    from commitlake.pipelines.messaging.inputs.options import InputOptions as InputOptions
    from commitlake.pipelines.messaging.transaction import TransactionState as TransactionState
    from commitlake.pipelines.reading.filter import FilterSyntaxError as FilterSyntaxError
    from commitlake.pipelines.reading.filter import sql92_condition as sql92_condition

__version__ = "0.2.0"

# Imported on first use, so that `commitlake --help` does not load PySpark and workers load only what they need.
_MODULE_OF = {
    "spark_session": "api.session",
    "Store": "api.store",
    "Cluster": "api.cluster",
    "InputOptions": "pipelines.messaging.inputs.options",
    "Message": "pipelines.messaging.consume",
    "ConsumeStatus": "pipelines.messaging.consume",
    "ConsumeContext": "pipelines.messaging.consume.status",
    "TransactionState": "pipelines.messaging.transaction",
    "allocate": "pipelines.messaging.consume",
    "sql92_condition": "pipelines.reading.filter",
    "RocketmqStore": "pipelines.brokers.broker_files.data_source",
    "StoreError": "pipelines.errors",
    "BadInput": "pipelines.errors",
    "CommitConflictError": "pipelines.errors",
    "TableMissingError": "pipelines.errors",
    "FilterSyntaxError": "pipelines.reading.filter",
}
__all__ = list(_MODULE_OF)


def __getattr__(name: str) -> Any:
    if name not in _MODULE_OF:
        raise AttributeError(f"module 'commitlake' has no attribute {name!r}")
    return getattr(import_module(f"commitlake.{_MODULE_OF[name]}"), name)


def __dir__() -> list[str]:
    return [*__all__, "__version__"]
