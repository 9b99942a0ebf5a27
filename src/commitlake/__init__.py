"""Apache RocketMQ's message store as Delta tables and PySpark jobs."""

from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from commitlake.api.cluster import Cluster as Cluster
    from commitlake.api.producer import Producer as Producer
    from commitlake.api.producer import TransactionSendResult as TransactionSendResult
    from commitlake.api.runner import Runner as Runner
    from commitlake.api.session import spark_session as spark_session
    from commitlake.api.store import Store as Store
    from commitlake.pipelines.brokers.archive.operation import ArchiveResult as ArchiveResult
    from commitlake.pipelines.brokers.broker_files.data_source import RocketmqStore as RocketmqStore
    from commitlake.pipelines.brokers.export_store.operation import ExportStoreResult as ExportStoreResult
    from commitlake.pipelines.brokers.import_store.operation import ImportStoreResult as ImportStoreResult
    from commitlake.pipelines.brokers.publish.operation import PublishResult as PublishResult
    from commitlake.pipelines.brokers.remoting.access import Endpoint as Endpoint
    from commitlake.pipelines.brokers.remoting.data_source import RocketmqSource as RocketmqSource
    from commitlake.pipelines.brokers.remoting.errors import PartialFailureError as PartialFailureError
    from commitlake.pipelines.errors import BadInput as BadInput
    from commitlake.pipelines.errors import CommitConflictError as CommitConflictError
    from commitlake.pipelines.errors import StoreError as StoreError
    from commitlake.pipelines.errors import TableMissingError as TableMissingError
    from commitlake.pipelines.lake.listing import LakeTable as LakeTable
    from commitlake.pipelines.lake.listing import TablesResult as TablesResult
    from commitlake.pipelines.lake.targets.result import FeedTable as FeedTable
    from commitlake.pipelines.lake.targets.result import MaterializeResult as MaterializeResult
    from commitlake.pipelines.maintenance.erase.operation import EraseResult as EraseResult
    from commitlake.pipelines.maintenance.maintain.operation import MaintainResult as MaintainResult
    from commitlake.pipelines.maintenance.recovery.backup import BackupResult as BackupResult
    from commitlake.pipelines.maintenance.validate.operation import ValidateResult as ValidateResult
    from commitlake.pipelines.messaging.consume import ConsumeStatus as ConsumeStatus
    from commitlake.pipelines.messaging.consume import Message as Message
    from commitlake.pipelines.messaging.consume import allocate as allocate
    from commitlake.pipelines.messaging.consume.operation import ConsumeResult as ConsumeResult
    from commitlake.pipelines.messaging.consume.reset import ResetOffsetsResult as ResetOffsetsResult
    from commitlake.pipelines.messaging.consume.status import ConsumeContext as ConsumeContext
    from commitlake.pipelines.messaging.consume.status import RetryLater as RetryLater
    from commitlake.pipelines.messaging.consume.subscribe import SubscribeResult as SubscribeResult
    from commitlake.pipelines.messaging.consume.unsubscribe import UnsubscribeResult as UnsubscribeResult
    from commitlake.pipelines.messaging.delay.operation import DeliverResult as DeliverResult
    from commitlake.pipelines.messaging.inbox.operation import InboxResult as InboxResult
    from commitlake.pipelines.messaging.inputs.options import InputOptions as InputOptions
    from commitlake.pipelines.messaging.produce.cancel import CancelResult as CancelResult
    from commitlake.pipelines.messaging.produce.operation import PutResult as PutResult
    from commitlake.pipelines.messaging.produce.send import SendResult as SendResult
    from commitlake.pipelines.messaging.retry.operation import SendBackResult as SendBackResult
    from commitlake.pipelines.messaging.retry.redrive_operation import RedriveResult as RedriveResult
    from commitlake.pipelines.messaging.transaction import TransactionState as TransactionState
    from commitlake.pipelines.messaging.transaction.operation import (
        CheckTransactionsResult as CheckTransactionsResult,
    )
    from commitlake.pipelines.messaging.transaction.operation import (
        EndTransactionsResult as EndTransactionsResult,
    )
    from commitlake.pipelines.monitoring.doctor.operation import DoctorResult as DoctorResult
    from commitlake.pipelines.monitoring.metrics.operation import MetricsResult as MetricsResult
    from commitlake.pipelines.monitoring.report.operation import ReportResult as ReportResult
    from commitlake.pipelines.reading.filter import FilterSyntaxError as FilterSyntaxError
    from commitlake.pipelines.reading.filter import sql92_condition as sql92_condition
    from commitlake.pipelines.reading.query.catalog import RegisterResult as RegisterResult
    from commitlake.pipelines.reading.query.operation import QueryResult as QueryResult
    from commitlake.pipelines.reading.query.sql import SqlResult as SqlResult
    from commitlake.pipelines.reading.query.tail import TailResult as TailResult
    from commitlake.pipelines.replication.replicate.operation import PromoteResult as PromoteResult
    from commitlake.pipelines.replication.replicate.operation import ReplicateResult as ReplicateResult
    from commitlake.pipelines.storage.body_schemas.inference import InferSchemaResult as InferSchemaResult
    from commitlake.pipelines.storage.body_schemas.operation import BodySchemaResult as BodySchemaResult
    from commitlake.pipelines.storage.dispatch.operation import DispatchResult as DispatchResult
    from commitlake.pipelines.storage.metadata.operation import ListGroupsResult as ListGroupsResult
    from commitlake.pipelines.storage.metadata.operation import ListTopicsResult as ListTopicsResult
    from commitlake.pipelines.storage.metadata.operation import MetadataChangeResult as MetadataChangeResult
    from commitlake.pipelines.storage.provisioning.change_settings import SettingsResult as SettingsResult
    from commitlake.pipelines.workflows.cycle.operation import CycleResult as CycleResult
    from commitlake.pipelines.workflows.sync.operation import SyncResult as SyncResult
    from commitlake.pipelines.workflows.verify.operation import VerifyResult as VerifyResult
    from commitlake.pipelines.workflows.verify.verdicts import RowExample as RowExample
    from commitlake.pipelines.workflows.verify.verdicts import TableVerdict as TableVerdict
    from commitlake.pipelines.workflows.wait.outcomes import WaitError as WaitError
    from commitlake.pipelines.workflows.wait.outcomes import WaitResult as WaitResult

__version__ = "0.11.0"

# Imported on first use, so that `commitlake --help` does not load PySpark and workers load only what they need.
_MODULE_OF = {
    "spark_session": "api.session",
    "Store": "api.store",
    "Cluster": "api.cluster",
    "Producer": "api.producer",
    "TransactionSendResult": "api.producer",
    "Runner": "api.runner",
    "InputOptions": "pipelines.messaging.inputs.options",
    "Message": "pipelines.messaging.consume",
    "ConsumeStatus": "pipelines.messaging.consume",
    "ConsumeContext": "pipelines.messaging.consume.status",
    "RetryLater": "pipelines.messaging.consume.status",
    "TransactionState": "pipelines.messaging.transaction",
    "allocate": "pipelines.messaging.consume",
    "sql92_condition": "pipelines.reading.filter",
    "RocketmqStore": "pipelines.brokers.broker_files.data_source",
    "ArchiveResult": "pipelines.brokers.archive.operation",
    "SyncResult": "pipelines.workflows.sync.operation",
    "VerifyResult": "pipelines.workflows.verify.operation",
    "TableVerdict": "pipelines.workflows.verify.verdicts",
    "RowExample": "pipelines.workflows.verify.verdicts",
    "PublishResult": "pipelines.brokers.publish.operation",
    "Endpoint": "pipelines.brokers.remoting.access",
    "RocketmqSource": "pipelines.brokers.remoting.data_source",
    "PartialFailureError": "pipelines.brokers.remoting.errors",
    "StoreError": "pipelines.errors",
    "BadInput": "pipelines.errors",
    "CommitConflictError": "pipelines.errors",
    "TableMissingError": "pipelines.errors",
    "FilterSyntaxError": "pipelines.reading.filter",
    "PutResult": "pipelines.messaging.produce.operation",
    "SendResult": "pipelines.messaging.produce.send",
    "InboxResult": "pipelines.messaging.inbox.operation",
    "CancelResult": "pipelines.messaging.produce.cancel",
    "EndTransactionsResult": "pipelines.messaging.transaction.operation",
    "CheckTransactionsResult": "pipelines.messaging.transaction.operation",
    "DispatchResult": "pipelines.storage.dispatch.operation",
    "DeliverResult": "pipelines.messaging.delay.operation",
    "CycleResult": "pipelines.workflows.cycle.operation",
    "ConsumeResult": "pipelines.messaging.consume.operation",
    "SubscribeResult": "pipelines.messaging.consume.subscribe",
    "UnsubscribeResult": "pipelines.messaging.consume.unsubscribe",
    "ResetOffsetsResult": "pipelines.messaging.consume.reset",
    "WaitResult": "pipelines.workflows.wait.outcomes",
    "WaitError": "pipelines.workflows.wait.outcomes",
    "SendBackResult": "pipelines.messaging.retry.operation",
    "RedriveResult": "pipelines.messaging.retry.redrive_operation",
    "SqlResult": "pipelines.reading.query.sql",
    "QueryResult": "pipelines.reading.query.operation",
    "TailResult": "pipelines.reading.query.tail",
    "MetricsResult": "pipelines.monitoring.metrics.operation",
    "MaterializeResult": "pipelines.lake.targets.result",
    "TablesResult": "pipelines.lake.listing",
    "LakeTable": "pipelines.lake.listing",
    "FeedTable": "pipelines.lake.targets.result",
    "RegisterResult": "pipelines.reading.query.catalog",
    "MetadataChangeResult": "pipelines.storage.metadata.operation",
    "ListTopicsResult": "pipelines.storage.metadata.operation",
    "BodySchemaResult": "pipelines.storage.body_schemas.operation",
    "InferSchemaResult": "pipelines.storage.body_schemas.inference",
    "ListGroupsResult": "pipelines.storage.metadata.operation",
    "SettingsResult": "pipelines.storage.provisioning.change_settings",
    "EraseResult": "pipelines.maintenance.erase.operation",
    "MaintainResult": "pipelines.maintenance.maintain.operation",
    "ValidateResult": "pipelines.maintenance.validate.operation",
    "DoctorResult": "pipelines.monitoring.doctor.operation",
    "ReportResult": "pipelines.monitoring.report.operation",
    "ImportStoreResult": "pipelines.brokers.import_store.operation",
    "ExportStoreResult": "pipelines.brokers.export_store.operation",
    "BackupResult": "pipelines.maintenance.recovery.backup",
    "ReplicateResult": "pipelines.replication.replicate.operation",
    "PromoteResult": "pipelines.replication.replicate.operation",
}
__all__ = list(_MODULE_OF)


def __getattr__(name: str) -> Any:
    if name not in _MODULE_OF:
        raise AttributeError(f"module 'commitlake' has no attribute {name!r}")
    return getattr(import_module(f"commitlake.{_MODULE_OF[name]}"), name)


def __dir__() -> list[str]:
    return [*__all__, "__version__"]
