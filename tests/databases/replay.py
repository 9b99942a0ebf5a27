"""Deliver a recording to fake brokers, run `sync` in rounds, and judge the tables by the database's contents."""

from collections import Counter
from dataclasses import dataclass, replace
from unittest.mock import patch

from commitlake import PartialFailureError, Store
from tests.brokers.remoting.fake_cluster import fake_cluster
from tests.databases.delivery import Outage, cut_into_rounds, queue_count, stored_order
from tests.databases.doubts import doubtful_tables, unprovable_tables
from tests.lake.feeds.recordings import comparable
from tests.lake.marking import marking_small_tables, scan

ROUNDS = 5
TIME_ZONE = "Asia/Shanghai"


@dataclass(frozen=True)
class Verdict:
    """One table at the end of a replay.

    Attributes:
        expected: `equal`, `equal with any status`, `equal or reported`,
            `empty or reported` for a table that the database lacks, or `anything`.
        difference: How it differs from the database. Empty if it does not.
    """

    table: str
    expected: str
    reason: str
    status: str
    problem: str
    difference: str

    @property
    def passed(self):
        if self.expected == "equal":
            return self.status == "ok" and not self.difference
        if self.expected == "equal with any status":
            return not self.difference
        return self.expected == "anything" or not self.difference or self.status in ("inexact", "stopped")

    def __str__(self):
        head = f"{'pass' if self.passed else 'FAIL'} {self.table}: must be {self.expected}; is {self.status}"
        details = {"because": self.reason, "problem": self.problem, "differs": self.difference}
        return "\n".join([head, *(f"       {name}: {text}" for name, text in details.items() if text)])


@dataclass(frozen=True)
class Outcome:
    """The verdicts after the rounds and after a rebuild, and the failures that concern no single table."""

    verdicts: dict[str, list[Verdict]]
    errors: list[str]

    @property
    def violations(self):
        failed = [
            f"{stage}: {each}" for stage, own in self.verdicts.items() for each in own if not each.passed
        ]
        return failed + self.errors


# Skip each operation's commit to job_runs, which has its own tests.
@patch("commitlake.api.run.record_run", lambda *_: None)
def replay(
    spark,
    directory,
    recording,
    routing,
    seed,
    rounds=ROUNDS,
    rebuild=True,
    deletion_vectors=False,
    has_outage=False,
):
    store, lake = Store(spark, str(directory / "store")), directory / "lake"
    feed = lake / recording.tool
    with fake_cluster() as cluster, marking_small_tables(deletion_vectors):
        parts = cut_into_rounds(stored_order(recording.routings[routing], seed), seed, rounds)
        outage = Outage.during(parts, seed) if has_outage else Outage()
        for number, messages in enumerate(parts):
            for each in messages:
                store_message(cluster, each, queue_count(routing), outage)
            cluster.advertised = {f"broker-{outage.broker}": None} if number in outage.rounds else {}
            _despite_stopped_tables(
                store.sync,
                cluster.address,
                to=str(lake),
                time_zone=TIME_ZONE,
                deletion_vectors=deletion_vectors,
            )
    if not feed.exists():
        return Outcome(
            {}, [f"sync did not recognize the feed; it wrote {sorted(each.name for each in lake.iterdir())}"]
        )
    verdicts = {}
    for stage in ("rounds", "rebuild")[: 1 + rebuild]:
        result = _despite_stopped_tables(store.materialize, to=str(feed), rebuild=stage == "rebuild")
        verdicts[stage] = judge(recording, routing, feed, result.tables or (), has_outage)
    return Outcome(verdicts, _store_errors(store))


@patch("commitlake.api.run.record_run", lambda *_: None)
def replay_together(spark, directory, recordings, routing, seed, rounds):
    """Replay short recordings with one store, and one `archive` per round. Each has its own topics and feed.

    The verdicts are by recording.
    """
    store, results = Store.create(spark, str(directory / "store")), {}
    schedules = [
        cut_into_rounds(stored_order(each.routings[routing], seed), seed, rounds) for each in recordings
    ]
    with fake_cluster() as cluster:
        for parts in zip(*schedules, strict=True):
            for number, messages in enumerate(parts):
                for each in messages:
                    store_message(
                        cluster,
                        replace(each, topic=f"r{number}-{each.topic}"),
                        queue_count(routing),
                        Outage(),
                    )
            store.archive(cluster.address, all_topics=True)
            for number, each in enumerate(recordings):
                results[each.name] = _despite_stopped_tables(
                    store.materialize,
                    f"r{number}-*",
                    to=str(directory / each.name),
                    changes=each.tool,
                    time_zone=TIME_ZONE,
                )
    verdicts = {
        each.name: judge(each, routing, directory / each.name, results[each.name].tables or ())
        for each in recordings
    }
    return Outcome(verdicts, _store_errors(store))


def _store_errors(store):
    failure = store.validate(fail_on="critical").failure
    return [f"validate: {failure}"] if failure else []


def _despite_stopped_tables(operation, *arguments, **options):
    try:
        return operation(*arguments, **options)
    except PartialFailureError as error:
        return error.result


def store_message(cluster, message, queues, outage):
    """Spread the queues over both brokers, whose offsets cannot be compared."""
    name, queue = outage.place(message, queues)
    cluster.create(message.topic, max(queues // 2, 1), "ab" if queues > 1 else name)
    broker = getattr(cluster, name)
    broker.add(message.topic, queue, message.body, stored_ms=message.sent_ms)
    if message.key:
        broker.queues[message.topic, queue][-1].properties += f"KEYS\x01{message.key}\x02"


def judge(recording, routing, feed, results, has_outage=False):
    """Return a verdict for each table of the database or the lake. A table that `results` omits has no problem."""
    reported, unprovable = (
        {each.table: each for each in results},
        unprovable_tables(recording, routing, has_outage),
    )
    paths = {".".join(log.parent.relative_to(feed).parts): log.parent for log in feed.glob("*/**/_delta_log")}
    paths = {name: path for name, path in paths.items() if not name.startswith("_")}
    verdicts, doubtful = [], doubtful_tables(recording, routing)
    for name in sorted({*recording.tables, *paths, *reported}):
        source, result = recording.tables.get(name), reported.get(name)
        expected = "equal with any status" if name in doubtful else "equal"
        expected = "equal or reported" if name in unprovable else expected
        expected = "anything" if name in recording.invisible else expected if source else "empty or reported"
        reason = recording.invisible.get(name) or (doubtful | unprovable).get(name, "")
        status, problem = (
            (result.status, result.problem and f"{result.code}: {result.problem}") if result else ("ok", "")
        )
        rows = scan(paths[name]).to_pylist() if name in paths else []
        verdicts.append(Verdict(name, expected, reason, status, problem or "", difference(rows, source)))
    return verdicts


def difference(rows, source):
    """Describe how the lake's rows differ from a table of the database, or from none."""
    if source is None:
        return f"{len(rows)} rows of a table that the database lacks" if rows else ""
    columns = source["columns"]
    if rows and (names := {name for name in rows[0] if not name.startswith("message_")}) != columns.keys():
        return f"columns {sorted(names)} instead of {sorted(columns)}"
    kinds = list(columns.values())
    found = Counter(tuple(map(_comparable, map(row.get, columns), kinds, strict=True)) for row in rows)
    wanted = Counter(tuple(map(_comparable, row, kinds, strict=True)) for row in source["rows"])
    sides = {"only in the lake": found - wanted, "only in the database": wanted - found}
    return "; ".join(
        f"{extra.total()} {side}, such as {_examples(columns, extra)}"
        for side, extra in sides.items()
        if extra
    )


def _examples(columns, rows):
    return [dict(zip(columns, map(str, row), strict=True)) for row in sorted(rows, key=str)[:2]]


def _comparable(value, kind):
    try:
        return comparable(value, kind)
    except ArithmeticError, AssertionError, TypeError, ValueError:
        return f"{value!r}, which is no {kind}"
