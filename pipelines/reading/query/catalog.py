"""The register operation: add a store's tables and views to the session's catalog."""

import re
from collections.abc import Iterable
from dataclasses import dataclass

from pyspark.sql import SparkSession

from commitlake.pipelines.engine.spark_internals.files import length_of
from commitlake.pipelines.errors import BadInput, describe_failure
from commitlake.pipelines.reading.query.cluster import ClusterSpec, open_stores
from commitlake.pipelines.storage.body_schemas.decoding import typed_view_sql
from commitlake.pipelines.storage.body_schemas.jars import enable_decoding
from commitlake.pipelines.storage.body_schemas.names import VIEW_PREFIX
from commitlake.pipelines.storage.body_schemas.topic_views import COMMENT_PREFIX, TopicViews
from commitlake.pipelines.storage.provisioning.create import make_tables
from commitlake.pipelines.storage.store.backup_switch import BACKUP_FILE
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.result import OperationResult
from commitlake.pipelines.storage.store.sql_text import delta_table, quoted_name, text_literal
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.pipelines.storage.store.table_commit import set_properties
from commitlake.pipelines.storage.views.read import BROKER_NAME, RELATIONS, VIEWS
from commitlake.schemas import COMMITLOG, TABLES, Table


@dataclass(frozen=True)
class RegisterResult(OperationResult):
    """The outcome of registering a store.

    Attributes:
        tables: Store tables available in the database.
        views: Store views available in the database, including typed topic views.
    """

    tables: int
    views: int


def register(
    context: JobContext, *, database: str = "commitlake", cluster: ClusterSpec | None = None
) -> RegisterResult:
    """Add the tables and views to the session's catalog, for spark-sql, notebooks and BI tools.

    Idempotent: tables are external and are kept, views are replaced. Registered views are plain SQL, so their
    `body_text` is NULL for compressed messages. Run it again after changing a body schema.

    Args:
        database: The database to register them in. It is created if necessary.
        cluster: Register each broker in `DATABASE_BROKER`, and their union with `broker_name` in `database`.

    Raises:
        BadInput: If the name is invalid or the database already belongs to a different store.
    """
    expect_database_name(database)
    stores = open_stores(context, cluster)
    for store in stores.values():
        _add_log_constraints(context, store)
    if cluster is None:
        _register_store(context.store, database)
    else:
        _register_cluster(context.spark, stores, database)
    topic_views = _register_topic_views(context.spark, TopicViews(stores), database)
    context.info(
        "registered views have no body_text for compressed messages; read those with `commitlake sql` or the Python API"
    )
    return RegisterResult(tables=len(TABLES), views=len(VIEWS) + topic_views)


def expect_database_name(database: str) -> None:
    """Raise BadInput unless a Hive metastore accepts the name."""
    if not re.fullmatch(r"[A-Za-z0-9_]+", database):
        raise BadInput(
            f"--database is {database!r}; expected letters, digits and underscores.", code="INVALID_OPTION"
        )


def broker_databases(database: str, brokers: Iterable[str]) -> dict[str, str]:
    """Derive a catalog database name for each broker of a cluster. Raises BadInput if two names collide."""
    names = {broker: f"{database}_{re.sub('[^a-z0-9]', '_', broker.lower())}" for broker in brokers}
    if len(set(names.values())) < len(names):
        raise BadInput(
            f"Two brokers map to the same catalog database: {names}. Names are lowercased, and characters "
            "other than a-z and 0-9 become underscores. Rename the brokers that collide.",
            code="INVALID_CLUSTER",
        )
    return names


def _add_log_constraints(context: JobContext, store: StoreTables) -> None:
    """Make a log of an earlier release refuse an INSERT now, rather than from its next append on."""
    constraints = COMMITLOG.constraint_properties
    if constraints.keys() <= store.delta(COMMITLOG).newest().properties.keys():
        return
    if length_of(store.spark, store.path_of(BACKUP_FILE)) is not None:
        return  # a commit would keep the next backup from continuing this one
    try:
        store.expect_can_commit()
        set_properties(store.spark, store.uri, store.path(COMMITLOG), constraints)
    except Exception as failure:  # registering needs only read access
        if context.is_interruption(failure):
            raise
        context.warn(
            f"The log of {store.uri} will refuse an INSERT only after its next append, because this job cannot write to "
            f"it: {describe_failure(failure)}"
        )


def _register_cluster(spark: SparkSession, stores: dict[str, StoreTables], database: str) -> None:
    databases = broker_databases(database, stores)
    _create_database(spark, database, for_cluster=True)
    for broker, store in stores.items():
        _register_store(store, databases[broker])
    for name in RELATIONS:
        # Stores of different formats can differ in their columns.
        present = {broker: spark.table(_in(databases[broker], name)).columns for broker in stores}
        columns = dict.fromkeys(column for names in present.values() for column in names)
        branches = []
        for broker, names in present.items():
            selected = (("" if column in names else "NULL AS ") + quoted_name(column) for column in columns)
            branches.append(
                f"SELECT {', '.join(selected)}, {text_literal(broker)} AS {BROKER_NAME} "
                f"FROM {_in(databases[broker], name)}"
            )
        _create_view(spark, database, name, " UNION ALL ".join(branches), RELATIONS[name].comment)


def _register_store(store: StoreTables, database: str) -> None:
    _create_database(store.spark, database, for_cluster=False)
    make_tables(store)  # a store of an earlier format lacks some
    for table in TABLES:
        _register_table(store, database, table)
    names = {name: _in(database, name) for name in RELATIONS}
    for view in VIEWS.values():
        _create_view(store.spark, database, view.name, view.over(names), view.comment)


def _register_topic_views(spark: SparkSession, views: TopicViews, database: str) -> int:
    """Create a typed view per body schema, drop those of deleted schemas, and return the number created."""
    comments, messages = views.comments(), _in(database, "messages")
    for row in spark.sql(f"SHOW VIEWS IN {quoted_name(database)} LIKE '{VIEW_PREFIX}*'").collect():
        if not row.isTemporary and row.viewName not in {*comments, *VIEWS}:
            stale = _in(database, row.viewName)
            # The comment distinguishes these views from a user's own.
            if (spark.catalog.getTable(stale).description or "").startswith(COMMENT_PREFIX):
                spark.sql(f"DROP VIEW {stale}")
    columns = spark.table(messages).columns
    for name, comment in comments.items():
        history = views.history(str(views.topic_of(name)))
        enable_decoding(spark, history[-1])
        _create_view(spark, database, name, typed_view_sql(history, messages, columns), comment)
    return len(comments)


def _create_database(spark: SparkSession, database: str, *, for_cluster: bool) -> None:
    spark.sql(f"CREATE DATABASE IF NOT EXISTS {quoted_name(database)}")
    log = _in(database, COMMITLOG.name)
    if spark.catalog.tableExists(log) and (BROKER_NAME in spark.table(log).columns) != for_cluster:
        raise BadInput(
            f"{database} is registered for {'a single store' if for_cluster else 'a cluster'}; choose another --database.",
            code="DATABASE_IN_USE",
        )


def _create_view(spark: SparkSession, database: str, name: str, query: str, comment: str) -> None:
    comment = comment.replace("'", r"\'")
    spark.sql(f"CREATE OR REPLACE VIEW {_in(database, name)} COMMENT '{comment}' AS {query}")


def _register_table(store: StoreTables, database: str, table: Table) -> None:
    spark, path = store.spark, store.path(table)
    name = _in(database, table.name)
    if not spark.catalog.tableExists(name):
        spark.catalog.createTable(name, path=path, source="delta")
        return
    registered, requested = _location(spark, name), _location(spark, delta_table(path))
    if registered != requested:
        raise BadInput(
            f"{database}.{table.name} is registered for {registered}, not for {requested}; choose another --database.",
            code="DATABASE_IN_USE",
        )


def _in(database: str, name: str) -> str:
    return f"{quoted_name(database)}.{quoted_name(name)}"


def _location(spark: SparkSession, table: str) -> str:
    """Return the fully qualified URI of a table's directory."""
    detail = spark.sql(f"DESCRIBE DETAIL {table}").select("location").first()
    assert detail is not None
    return str(detail[0])
