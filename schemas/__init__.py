"""Table definitions, one module per table."""

from commitlake.schemas.archive_positions import ARCHIVE_POSITIONS
from commitlake.schemas.body_schemas import BODY_SCHEMAS
from commitlake.schemas.check_failures import CHECK_FAILURES
from commitlake.schemas.claims import CLAIMS
from commitlake.schemas.commitlog import COMMITLOG
from commitlake.schemas.consume_queue import CONSUME_QUEUE
from commitlake.schemas.consumer_offsets import CONSUMER_OFFSETS
from commitlake.schemas.cut_rows import CUT_ROWS
from commitlake.schemas.cuts import CUTS
from commitlake.schemas.epochs import EPOCHS
from commitlake.schemas.erasures import ERASURES
from commitlake.schemas.failures import FAILURES
from commitlake.schemas.filter_classes import FILTER_CLASSES
from commitlake.schemas.finished_ahead import FINISHED_AHEAD
from commitlake.schemas.floors import FLOORS
from commitlake.schemas.former_replicas import FORMER_REPLICAS
from commitlake.schemas.holes import HOLES
from commitlake.schemas.in_flight import IN_FLIGHT
from commitlake.schemas.ingestions import INGESTIONS
from commitlake.schemas.job_runs import JOB_RUNS
from commitlake.schemas.key_positions import KEY_POSITIONS
from commitlake.schemas.materialized_tables import MATERIALIZED_TABLES
from commitlake.schemas.message_index import MESSAGE_INDEX
from commitlake.schemas.offset_history import OFFSET_HISTORY
from commitlake.schemas.parked import PARKED
from commitlake.schemas.progress import PROGRESS
from commitlake.schemas.publish_positions import PUBLISH_POSITIONS
from commitlake.schemas.queue_bounds import QUEUE_BOUNDS
from commitlake.schemas.queue_locks import QUEUE_LOCKS
from commitlake.schemas.rejected_messages import REJECTED_MESSAGES
from commitlake.schemas.remainders import REMAINDERS
from commitlake.schemas.replicas import REPLICAS
from commitlake.schemas.skips import SKIPS
from commitlake.schemas.store_settings import STORE_SETTINGS
from commitlake.schemas.subscription_groups import SUBSCRIPTION_GROUPS
from commitlake.schemas.subscriptions import SUBSCRIPTIONS
from commitlake.schemas.table import Table
from commitlake.schemas.topics import TOPICS
from commitlake.schemas.validations import VALIDATIONS

# `dispatch --rebuild` recreates these tables from the log.
DERIVED = (CONSUME_QUEUE, MESSAGE_INDEX, PARKED, CLAIMS)
# Jobs append to these without a transaction version, and no message depends on them.
RUN_RECORDS = (JOB_RUNS, VALIDATIONS)

TABLES = (
    COMMITLOG,
    *DERIVED,
    PROGRESS,
    STORE_SETTINGS,
    TOPICS,
    SUBSCRIPTION_GROUPS,
    SUBSCRIPTIONS,
    CONSUMER_OFFSETS,
    IN_FLIGHT,
    QUEUE_LOCKS,
    QUEUE_BOUNDS,
    CUTS,
    CUT_ROWS,
    HOLES,
    FLOORS,
    FILTER_CLASSES,
    REJECTED_MESSAGES,
    REPLICAS,
    EPOCHS,
    JOB_RUNS,
    VALIDATIONS,
    FAILURES,
    INGESTIONS,
    ARCHIVE_POSITIONS,
    PUBLISH_POSITIONS,
    BODY_SCHEMAS,
    MATERIALIZED_TABLES,
    ERASURES,
    REMAINDERS,
    FORMER_REPLICAS,
    CHECK_FAILURES,
    SKIPS,
    OFFSET_HISTORY,
    FINISHED_AHEAD,
    KEY_POSITIONS,
)
TABLES_BY_NAME = {table.name: table for table in TABLES}

__all__ = [
    "ARCHIVE_POSITIONS",
    "BODY_SCHEMAS",
    "CHECK_FAILURES",
    "CLAIMS",
    "COMMITLOG",
    "CONSUMER_OFFSETS",
    "CONSUME_QUEUE",
    "CUTS",
    "CUT_ROWS",
    "DERIVED",
    "EPOCHS",
    "ERASURES",
    "FAILURES",
    "FILTER_CLASSES",
    "FINISHED_AHEAD",
    "FLOORS",
    "FORMER_REPLICAS",
    "HOLES",
    "INGESTIONS",
    "IN_FLIGHT",
    "JOB_RUNS",
    "KEY_POSITIONS",
    "MATERIALIZED_TABLES",
    "MESSAGE_INDEX",
    "OFFSET_HISTORY",
    "PARKED",
    "PROGRESS",
    "PUBLISH_POSITIONS",
    "QUEUE_BOUNDS",
    "QUEUE_LOCKS",
    "REJECTED_MESSAGES",
    "REMAINDERS",
    "REPLICAS",
    "RUN_RECORDS",
    "SKIPS",
    "STORE_SETTINGS",
    "SUBSCRIPTIONS",
    "SUBSCRIPTION_GROUPS",
    "TABLES",
    "TABLES_BY_NAME",
    "TOPICS",
    "VALIDATIONS",
    "Table",
]  # fmt: skip
