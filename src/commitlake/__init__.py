"""Apache RocketMQ's message store as Delta tables and PySpark jobs."""

from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from commitlake.api.cluster import Cluster as Cluster
    from commitlake.api.session import spark_session as spark_session
    from commitlake.api.store import Store as Store
    from commitlake.pipelines.broker_files.data_source import RocketmqStore as RocketmqStore
    from commitlake.pipelines.consume import ConsumeStatus as ConsumeStatus
    from commitlake.pipelines.consume import Message as Message
    from commitlake.pipelines.consume import allocate as allocate
    from commitlake.pipelines.consume.status import ConsumeContext as ConsumeContext
    from commitlake.pipelines.errors import BadInput as BadInput
    from commitlake.pipelines.errors import CommitConflictError as CommitConflictError
    from commitlake.pipelines.errors import StoreError as StoreError
    from commitlake.pipelines.errors import TableMissingError as TableMissingError
    from commitlake.pipelines.filter import FilterSyntaxError as FilterSyntaxError
    from commitlake.pipelines.filter import sql92_condition as sql92_condition
    from commitlake.pipelines.inputs.options import InputOptions as InputOptions
    from commitlake.pipelines.transaction import TransactionState as TransactionState

__version__ = "0.2.0"

# Imported on first use, so that `commitlake --help` does not load PySpark and workers load only what they need.
_MODULE_OF = {
    "spark_session": "api.session",
    "Store": "api.store",
    "Cluster": "api.cluster",
    "InputOptions": "pipelines.inputs.options",
    "Message": "pipelines.consume",
    "ConsumeStatus": "pipelines.consume",
    "ConsumeContext": "pipelines.consume.status",
    "TransactionState": "pipelines.transaction",
    "allocate": "pipelines.consume",
    "sql92_condition": "pipelines.filter",
    "RocketmqStore": "pipelines.broker_files.data_source",
    "StoreError": "pipelines.errors",
    "BadInput": "pipelines.errors",
    "CommitConflictError": "pipelines.errors",
    "TableMissingError": "pipelines.errors",
    "FilterSyntaxError": "pipelines.filter",
}
__all__ = list(_MODULE_OF)


def __getattr__(name: str) -> Any:
    if name not in _MODULE_OF:
        raise AttributeError(f"module 'commitlake' has no attribute {name!r}")
    return getattr(import_module(f"commitlake.{_MODULE_OF[name]}"), name)


def __dir__() -> list[str]:
    return [*__all__, "__version__"]
