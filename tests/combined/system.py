"""Carry out the model's operations on real stores, through the Python API in one Spark session."""

import itertools
import json
import logging
import shutil
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import dataclass, field
from logging.handlers import BufferingHandler
from pathlib import Path
from unittest.mock import patch

import pytest
from pyspark.sql import SparkSession

from commitlake import Producer, Store, StoreError
from commitlake.pipelines.maintenance.erase import rewrite
from commitlake.pipelines.maintenance.maintain import compact_log, history, tiers
from commitlake.pipelines.maintenance.recovery import backup
from commitlake.pipelines.messaging.inbox.ownership import read_owner
from commitlake.pipelines.messaging.transaction import TransactionState
from commitlake.pipelines.storage.store.epochs import read_epochs
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.schemas import COMMITLOG
from tests.brokers.remoting.fake_cluster import FakeCluster
from tests.combined import files
from tests.combined.messages import DELETE_WHERE, SEGMENT_BYTES, SELECT, body_of, ddl_of, listener, number_of
from tests.combined.rows import buyer
from tests.combined.upstream import Upstream
from tests.histories import SHORT, cut_everything
from tests.messaging.inbox.drains import DrainingStore, left_in
from tests.model import operations as steps
from tests.model.deployment import (
    BINLOG,
    GROUP,
    ORDERS,
    QUEUES,
    SYNCED,
    UPSTREAM_DEAD_LETTERS,
    Change,
    Deployment,
    Schema,
)
from tests.model.feed import DATABASE, DEBEZIUM_FEED, FEED, VISITS
from tests.model.log import read_properties
from tests.model.operations.base import Operation
from tests.model.operations.recovery import Recovery
from tests.model.operations.targets import Refresh
from tests.monitoring.metrics.test_metrics import samples
from tests.replication.replicate.failures import unreadable_rest
from tests.soak.crashes import JobAborted, around_commits

MINUTE_MS, DAY_MS = 60_000, 86_400_000
# 2020-01-01 12:00 UTC, which is outside the deleteWhen hour.
START_MS = 1_577_880_000_000
# Long enough for the queue locks of a killed job to expire.
RETRY_DELAY_MS = 5 * MINUTE_MS
# How many commits a step makes at least. A kill falls before or after one of them.
COMMITS = {
    "put": 2,
    "binlog": 2,
    FEED: 4,
    "archive": 2,
    "sync": 8,
    "consume": 6,
    "erase": 4,
    "expire_topic": 3,
    "retention": 3,
    "purge": 3,
    "cut": 4,
    "promote": 8,
}
# Redactions, compactions, cuts and the switch to a new backup are not plans.
OTHER_COMMITS = (
    (rewrite, "commit_change"),
    (compact_log, "commit_change"),
    (backup, "switch_backup"),
    (history, "delete_in_bulk"),
)


@dataclass
class Report:
    """A step's observed side effects outside the tables. See `Outcome`.

    Attributes:
        inexact: For each feed that it refreshed, the problem of each table that has one.
    """

    delivered: list[int]
    lost: int = 0
    cancelled: int = 0
    was_killed: bool = False
    lag: int | None = None
    has_warned: bool = False
    inexact: dict[str, dict[str, str]] = field(default_factory=dict)


class System:
    """The stores, targets and backups in one directory, and the cluster.

    Each operation is a method, which is safe to repeat. It reads the model, which is in the state before the step, only
    for what an operator would know: the names of the stores and the owners of the targets.
    """

    def __init__(
        self,
        spark: SparkSession,
        directory: Path,
        cluster: FakeCluster,
        model: Deployment,
        deletion_vectors: bool = False,
    ) -> None:
        self.spark, self.directory, self.model, self.upstream = spark, directory, model, Upstream(cluster)
        self.calls, self.now_ms, self.report = directory / "calls", START_MS, Report([])
        self._is_preparing, self._marking = False, {"deletion_vectors": True} if deletion_vectors else {}
        settings = {"mappedFileSizeCommitLog": SEGMENT_BYTES, "clockAheadMaxSec": 0, "timeZone": "UTC"}
        store = Store.create(spark, directory / model.master.name, settings=settings)
        self._stores = {model.master.name: store}
        store.create_topic(ORDERS, queues=QUEUES, now_ms=START_MS)
        self._record_schemas(store, model.schemas)
        self.upsert(steps.RefreshUpsert())

    def begin(self, step: Operation) -> None:
        """Move to the step's day. If the step has a kill, make the attempt that is killed."""
        self.now_ms, self.report = START_MS + self.model.day * DAY_MS, Report([])
        self.calls.write_text("")
        if isinstance(step, steps.Drain):
            self._send(step)
        if isinstance(step, steps.Archive):
            self.upstream.produce(step, self.now_ms - MINUTE_MS)
        if isinstance(step, steps.Sync):
            self.upstream.produce_synced(step, self.now_ms - MINUTE_MS)
        if step.kill is None:
            return
        remaining = itertools.count(int(step.kill * 2 * COMMITS.get(step.name, 1)), -1)

        def kill_when_due() -> None:
            if self._is_preparing:
                return
            is_due = self.upstream.has_received() if isinstance(step, steps.Publish) else next(remaining) <= 0
            if is_due:
                self.report.was_killed = True
                raise JobAborted

        with around_commits(kill_when_due, *OTHER_COMMITS), suppress(JobAborted):
            getattr(self, step.name)(step)
        self.now_ms += RETRY_DELAY_MS
        self._stores.clear()  # their caches die with the process

    def finish(self, step: Operation) -> Report:
        getattr(self, step.name)(step)
        self.report.delivered = [
            *map(int, self.calls.read_text().split()),
            *self.upstream.received(self.now_ms),
        ]
        return self.report

    def store(self, name: str) -> Store:
        return self._stores.setdefault(name, Store(self.spark, self.directory / name))

    @property
    def master(self) -> Store:
        return self.store(self.model.master.name)

    def put(self, step: steps.Put | steps.Binlog, topic: str = ORDERS) -> None:
        path = self.directory / f"input-{self.model.day}.jsonl"
        repeated = step.repeated if topic == ORDERS else ()
        if not path.exists():
            rows = (
                {
                    "topic": topic,
                    "body": body_of(message, topic),
                    "keys": [change.secret for change in message],
                }
                | (
                    {"sharding_key": message[0].key, "unique_key": _unique_key(message)}
                    if topic == ORDERS
                    else {}
                )
                for message in (*repeated, *step.messages)
            )
            path.write_text("".join(json.dumps(row) + "\n" for row in rows))
        with self._unique_orders() if repeated else nullcontext():
            self.master.put_messages(str(path), now_ms=self.now_ms)

    def _send(self, step: steps.Drain) -> None:
        producer = Producer(self.directory / "inbox")
        for message in (*step.repeated, *step.messages):
            # One character hashes to its code, so the key has the same queue as the number that `put` gives.
            keys, shard = [change.secret for change in message], chr(message[0].key)
            arguments = {
                "keys": keys,
                "sharding_key": shard,
                "unique_key": _unique_key(message),
                "now_ms": self.now_ms,
            }
            if message[0].number % 2:
                producer.send(ORDERS, body_of(message), **arguments)
                continue
            # The application's first attempt is rolled back, so the message arrives once.
            for state in (TransactionState.ROLLBACK, TransactionState.COMMIT):
                arguments |= {"local_transaction": lambda _, state=state: state, "producer_group": "shop"}
                producer.send_in_transaction(ORDERS, body_of(message), **arguments)

    def drain(self, step: steps.Drain) -> None:
        master, inbox = DrainingStore(self.spark, self.master.uri), self.directory / "inbox"
        with self._unique_orders() if step.repeated else nullcontext():
            master.drain(inbox, now_ms=self.now_ms)
        assert left_in(inbox) == []

    def binlog(self, step: steps.Binlog) -> None:
        self.put(step, BINLOG)
        if FEED not in self.model.targets:
            self._materialize(FEED, topic=BINLOG, changes="canal", **self._marking)

    def archive(self, step: steps.Archive) -> None:
        cluster = self.upstream.cluster
        # One run per topic, because the order of different topics in the log is not specified.
        for topic in sorted({ORDERS, UPSTREAM_DEAD_LETTERS} & cluster.a.topics.keys(), reverse=True):
            self.report.lost += self.master.archive(cluster.address, topic, now_ms=self.now_ms).lost

    def sync(self, step: steps.Sync) -> None:
        address, lake = self.upstream.cluster.address, self.directory / "lake"
        result = self.master.sync(
            address,
            SYNCED,
            to=lake,
            take_over=step.take_over,
            **self._marking,
            now_ms=self.now_ms,
            omit_bodies=not step.take_over,  # so that the table has rows of both kinds
        )
        self.report.lost += result.lost
        # Its result does not list the tables, so operators rely on this metric.
        problems = (key for key in samples(self.master.metrics().text) if key[0] == "feed_table_problems")
        self.report.inexact[DEBEZIUM_FEED] = {
            table.removeprefix(f"{DATABASE}."): status
            for *_, status, table, target in problems
            if target.endswith(DEBEZIUM_FEED)
        }

    def publish(self, step: steps.Publish) -> None:
        is_relay = step.publisher == "relay"
        selection = {"group": "relay", "topic": ORDERS} if is_relay else {"where": f"topic = '{ORDERS}'"}
        self.master.publish(self.upstream.cluster.address, **selection, now_ms=self.now_ms)

    def consume(self, step: steps.Consume) -> None:
        for attempt in range(step.retries + 1):
            now_ms = self.now_ms + attempt * MINUTE_MS
            self.master.run_cycle(maintain=False, now_ms=now_ms)
            self.master.consume(
                group=GROUP,
                topic=ORDERS,
                listener=listener(self.calls, step.failing),
                max_reconsume_times=step.retries,
                now_ms=now_ms,
            )
        if self.model.master.read_queues < self.model.master.write_queues:
            self._report_lag()

    def resize(self, step: steps.Resize) -> None:
        logger, records = logging.getLogger("commitlake"), BufferingHandler(capacity=100)
        records.setLevel(logging.WARNING)
        logger.addHandler(records)
        try:
            self.master.update_topic(
                ORDERS, read_queues=step.read_queues, write_queues=step.write_queues, now_ms=self.now_ms
            )
        finally:
            logger.removeHandler(records)
        self.report.has_warned = bool(records.buffer)
        self._report_lag()

    def delete_group(self, step: steps.DeleteGroup) -> None:
        self.master.delete_group(GROUP, now_ms=self.now_ms)
        self._report_lag()

    def redrive(self, step: steps.Redrive) -> None:
        if step.all_groups:
            self.master.redrive("startswith(topic, '%DLQ%')", all_groups=True, now_ms=self.now_ms)
        else:
            self.master.redrive(f"topic = '{ORDERS}' OR startswith(topic, '%')", now_ms=self.now_ms)
        self.master.redrive("contains(topic, '%DLQ%')", group_only=True, now_ms=self.now_ms)

    def cancel(self, step: steps.Cancel) -> None:
        rows = files.read_log(files.local_path(self.master.uri))
        properties = [
            read_properties(row["properties"])
            for row in rows
            if any(row["body"]) and number_of(row["body"]) in step.numbers
        ]
        if step.by_key:
            selection = {"unique_keys": sorted({each["UNIQ_KEY"] for each in properties})}
        else:
            # These keys are personal data, so a later erasure also shows that the condition was not stored.
            keys = ", ".join(sorted({repr(each["KEYS"].split()[0]) for each in properties}))
            selection = {"where": f"arrays_overlap(keys, array({keys}))"}
            selection |= {"group": step.group, "all_groups": step.group is None}
        self.report.cancelled = self.master.cancel(ORDERS, **selection, now_ms=self.now_ms).cancelled

    def message_states(self) -> list[tuple[int, str | None, str]]:
        rows = self.master.message_states.where(f"topic = '{ORDERS}'")
        return [tuple(row) for row in rows.select("physical_offset", "group", "state").collect()]

    def change_schema(self, step: steps.ChangeSchema) -> None:
        self._record_schemas(self.master, [step.schema])

    def append(self, step: Refresh) -> None:
        self._materialize(step.name, rebuild=step.rebuild)

    def upsert(self, step: Refresh) -> None:
        self._materialize(
            step.name, rebuild=step.rebuild, upsert_key="id", delete_where=DELETE_WHERE, **self._marking
        )

    def feed(self, step: steps.RefreshFeed) -> None:
        reload, cancel = (f"*.{VISITS}" if is_given else None for is_given in (step.reload, step.cancel))
        try:
            self._materialize(FEED, rebuild=step.rebuild, reload=reload, cancel_reload=cancel)
        except StoreError as rejection:
            if not (self.report.was_killed and str(rejection).startswith("--cancel-reload")):
                raise
            self._materialize(FEED, rebuild=step.rebuild)  # the killed attempt has withdrawn the request

    def take_over(self, step: steps.TakeOver) -> None:
        store = self.model.master
        for name in step.targets:
            target = self.model.targets[name]
            if (
                target.has_diverged(store)
                and target.position_in(store) > store.start_of(target.topic)
                and step.kill is None
            ):
                with pytest.raises(StoreError) as rejection:
                    self._materialize(name, take_over=True)
                assert rejection.value.code == "TARGET_DIVERGED"
            self._materialize(name, take_over=True, rebuild=name in step.rebuilt)

    def erase(self, step: steps.Erase) -> None:
        self._erase(self.master, {step.person}, step.purge, self.model.targets_of(*self.model.stores))

    def maintain(self, step: steps.Maintain) -> None:
        self.master.maintain(now_ms=self.now_ms)

    def cut(self, step: steps.Cut) -> None:
        with self._preparing():
            self.master.change_settings(SHORT, now_ms=self.now_ms)
        tables = StoreTables(self.spark, self.master.uri)
        with patch.object(tiers, "NEW_FILES", 2):
            tiers.merge_small_files(tables, COMMITLOG)
        cut_everything(tables)

    def expire_topic(self, step: steps.ExpireTopic) -> None:
        settings = {"topicReservedTime": f"{step.topic}:{_hours(step.days)}", "topicExpiryEnable": True}
        with self._preparing():
            self.master.dispatch(now_ms=self.now_ms)
            self.master.change_settings(settings, now_ms=self.now_ms)
        self.master.maintain(force=True, now_ms=self.now_ms)
        self.master.change_settings(dict.fromkeys(settings), now_ms=self.now_ms)

    def retention(self, step: steps.Retention, purge: bool = False) -> None:
        with self._preparing():
            self.master.dispatch(now_ms=self.now_ms)
        if not step.waits:
            self.master.maintain(retention_hours=_hours(step.days), purge=purge, now_ms=self.now_ms)
            return
        with self._preparing():
            self.master.change_settings({"fileReservedTime": _hours(step.days)}, now_ms=self.now_ms)
        self.master.maintain(force=True, purge=purge, now_ms=self.now_ms)
        self.master.change_settings({"fileReservedTime": None}, now_ms=self.now_ms)

    def purge(self, step: steps.Purge) -> None:
        self.retention(step, purge=True)
        log = files.local_path(self.master.uri) / "commitlog"
        stored = {file.parent.name for file in log.glob("segment=*/*.parquet")}
        offsets = (row["physical_offset"] for row in files.read_table(log))
        assert stored == {f"segment={offset - offset % SEGMENT_BYTES}" for offset in offsets}

    def replicate(self, step: steps.Replicate) -> None:
        if self.model.slave and self.model.slave.name != step.slave:
            self._lose(self.model.slave.name)
            self._forget_lost_replicas(self.master)
        self.store(step.slave).replicate(master=self.master.uri, now_ms=self.now_ms)

    def promote(self, step: steps.Promote) -> None:
        promoted = self.store(self.model.slave.name)
        if not step.is_fenced:
            self._lose(self.model.master.name)
        try:
            with nullcontext() if step.is_copied else unreadable_rest():
                promoted.promote(accept_loss=not step.is_copied, now_ms=self.now_ms)
        except StoreError as error:
            # Without `old_master`, nothing shows that a call repeats a promotion which had finished.
            if not self.report.was_killed or error.code != "ALREADY_MASTER":
                raise
            if step.is_fenced:
                promoted.promote(old_master=self.master.uri, now_ms=self.now_ms)
        self._catch_up(promoted, step, self.model.targets_of(self.model.slave))

    def backup(self, step: steps.Backup) -> None:
        self.master.backup(str(self.directory / step.to), now_ms=self.now_ms)

    def restore(self, step: steps.Restore) -> None:
        for store in self.model.stores:
            self._lose(store.name)
        Store(self.spark, self.directory / self.model.backup.name).backup(str(self.directory / step.to))
        restored, owner = self.store(step.to), read_owner(self.directory / "inbox")
        if (
            owner is not None and owner.epoch > 1
        ):  # as INBOX_SUPERSEDED asks if the backup is from before a failover
            restored.promote(epoch=max(owner.epoch, max(read_epochs(restored.snapshot())).epoch) + 1)
        self._catch_up(restored, step, {})

    @contextmanager
    def _preparing(self) -> Iterator[None]:
        """Keep a kill for the step's main job."""
        self._is_preparing = True
        yield
        self._is_preparing = False

    @contextmanager
    def _unique_orders(self) -> Iterator[None]:
        """Make the orders unique only for one step, because the window would forbid the retention of other steps."""
        with self._preparing():
            self.master.update_topic(ORDERS, unique_for=f"{self.model.day}d", now_ms=self.now_ms)
        yield
        with self._preparing():
            self.master.update_topic(ORDERS, unique_for="off", now_ms=self.now_ms)

    def _report_lag(self) -> None:
        with self._preparing():
            self.master.dispatch(now_ms=self.now_ms)
        queues = self.master.consumer_progress.where(f"`group` = '{GROUP}' AND topic = '{ORDERS}'")
        self.report.lag = sum(row.lag for row in queues.collect())

    def _record_schemas(self, store: Store, schemas: list[Schema]) -> None:
        for schema in schemas:
            store.set_body_schema(ORDERS, ddl_of(schema), now_ms=self.now_ms)

    def _materialize(self, name: str, **options) -> None:
        to = str(self.directory / name)
        if name != FEED:
            self.master.materialize(ORDERS, to=to, select=SELECT, **options, now_ms=self.now_ms)
            return
        tables = self.master.materialize(to=to, **options, now_ms=self.now_ms).tables
        self.report.inexact[FEED] = {
            each.table.removeprefix(f"{DATABASE}."): each.problem for each in tables if each.problem
        }

    def _erase(self, store: Store, people, purge: bool, targets) -> None:
        buyers = [repr(buyer(person)) for person in sorted(people)]
        store.erase(
            " OR ".join(f"contains(body_text, {each})" for each in buyers),
            f"{files.REASON}{self.model.day}",
            expired_where={str(self.directory / name): f"buyer IN ({', '.join(buyers)})" for name in targets},
            purge=purge,
            whole_messages=True,
            now_ms=self.now_ms,
        )

    def _catch_up(self, store: Store, step: Recovery, targets) -> None:
        with self._preparing():
            self._forget_lost_replicas(store)
            self._record_schemas(store, step.schemas)
        if step.erased_again:
            self._erase(store, step.erased_again, True, targets)

    def _lose(self, name: str) -> None:
        shutil.rmtree(self.directory / name, ignore_errors=True)

    def _forget_lost_replicas(self, store: Store) -> None:
        for table, column in (("replicas", "replica_id"), ("former_replicas", "uri")):
            for row in files.read_table(files.local_path(store.uri) / table):
                if not files.local_path(row["uri"]).exists():
                    store.maintain(forget_replica=row[column], scheduled=True, now_ms=self.now_ms)


def _unique_key(message: tuple[Change, ...]) -> str:
    return f"order-{message[0].number}"


def _hours(days: int) -> int:
    """Return a retention that expires what was stored `days` steps ago, at whatever minute of that step."""
    return 24 * days - 12
