"""Read the stores of several brokers as one cluster."""

import os
import tomllib
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path

from pyspark.sql import DataFrame, SparkSession

from commitlake.pipelines.errors import BadInput, StoreError, capitalized, describe_failure
from commitlake.pipelines.storage.body_schemas.topic_views import TopicViews
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.pipelines.storage.views.read import RELATIONS, STANDALONE, union_by_broker
from commitlake.pipelines.uris import expect_no_secret, local_path, normalize_uri

# The path of a TOML file with a `[brokers]` table, or that table: store URIs by broker name.
ClusterSpec = str | Path | Mapping[str, str]


class StoreCluster:
    """The stores of several brokers.

    Every table and view is a DataFrame attribute with the rows of all brokers and an additional `broker_name` column.
    Reading one raises an error if any store is unreachable.

    Args:
        spark: A session with Delta Lake.
        cluster: Store URIs by broker name, or the path of a TOML file that lists them under `[brokers]`.
    """

    def __init__(self, spark: SparkSession, cluster: ClusterSpec) -> None:
        self.spark = spark
        self.uris = broker_uris(cluster)

    def __getattr__(self, name: str) -> DataFrame:
        if name not in RELATIONS:
            raise AttributeError(f"a cluster has no table or view {name!r}")
        frames = {}
        for broker, store in self._stores().items():
            with _naming_broker(broker, store.uri):
                frames[broker] = getattr(store, name)
        return union_by_broker(frames)

    def topic(self, name: str, *, upstream: bool = False) -> DataFrame:
        """Return a topic's messages from all brokers, as the body's fields, `message`, `body_error` and `broker_name`.

        Args:
            upstream: Add `message.upstream`, the origin of an archived message as in `archived_messages`.

        Raises:
            BadInput: If no broker has a body schema for the topic, or the brokers' schemas differ.
        """
        return TopicViews(self._stores()).read_topic(name, upstream)

    def _stores(self) -> dict[str, StoreTables]:
        stores = {}
        for broker, uri in self.uris.items():
            with _naming_broker(broker, uri):
                stores[broker] = StoreTables(self.spark, uri)
                _ = stores[broker].store_settings.schema  # Spark Connect resolves a path only on demand
        return stores


def open_stores(context: JobContext, cluster: ClusterSpec | None) -> dict[str, StoreTables]:
    """Open each broker's store, keyed by broker name. Without a cluster, return the job's store under an empty name.

    Raises:
        StoreError: If any store is unreachable, because an answer without it would be silently incomplete.
    """
    if cluster is None:
        return {STANDALONE: context.store}
    stores = {}
    for broker, uri in broker_uris(cluster).items():
        spark = context.spark
        with _naming_broker(broker, uri):
            stores[broker] = StoreTables.open(spark, uri)
    return stores


def broker_uris(cluster: ClusterSpec) -> dict[str, str]:
    """Validate a cluster definition and return its store URIs. Relative paths in a file are relative to that file."""
    if isinstance(cluster, Mapping):
        brokers, directory = cluster, Path.cwd()
    else:
        brokers, directory = _read_brokers(Path(cluster)), Path(cluster).absolute().parent
    if not brokers:
        raise _invalid("the cluster has no brokers")
    uris, owners = {}, dict[object, str]()
    for broker, uri in brokers.items():
        if not broker or not isinstance(uri, str | os.PathLike) or not uri:
            raise _invalid(f"broker {broker!r} has no name or no store URI (quote names that contain a dot)")
        path = local_path(expect_no_secret(str(uri)))
        uris[broker] = uri if path is None else str(directory / path)
        location = normalize_uri(uri) if path is None else (directory / path).resolve()
        if owners.setdefault(location, broker) != broker:
            raise _invalid(f"brokers {owners[location]} and {broker} have the same store")
    return uris


def _read_brokers(file: Path) -> Mapping[str, str]:
    try:
        document = tomllib.loads(file.read_text(encoding="utf-8-sig"))
    except (OSError, ValueError) as failure:
        raise _invalid(f"cannot read the cluster file {file}: {failure}") from failure
    if set(document) != {"brokers"} or not isinstance(document["brokers"], dict):
        raise _invalid(f"the cluster file {file} has the top-level keys {sorted(document)}")
    return document["brokers"]


def _invalid(problem: str) -> BadInput:
    return BadInput(
        f'{capitalized(problem)}; expected a [brokers] table with one line per store, such as broker-a = "/stores/a".',
        code="INVALID_CLUSTER",
    )


@contextmanager
def _naming_broker(broker: str, uri: str) -> Iterator[None]:
    try:
        yield
    except Exception as failure:  # each file system raises its own exceptions
        error = BadInput if isinstance(failure, BadInput) else StoreError
        reason = describe_failure(failure)
        if isinstance(failure, BadInput) and failure.code == "STORE_NOT_FOUND":
            # The usual advice, to create the store, would hide a typo behind an empty broker.
            reason = "there is no store there; check this broker's location in the cluster definition"
        raise error(f"cannot read broker {broker} at {uri}: {reason}", code="BROKER_UNREACHABLE") from failure
