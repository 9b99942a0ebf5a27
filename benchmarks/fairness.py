"""A group with `fair_by`: the delay of healthy tenants beside troubled ones, and the CPU time that the turns cost.

    .venv/bin/python benchmarks/fairness.py --only delay [--messages 1000000] [--seconds 300] [--warm-up 90] [--baseline 60]
    .venv/bin/python benchmarks/fairness.py --only cpu [--messages 1000000] [--rounds 3]

delay   The webhook recipe of tests/scenarios/webhooks.py, whose tenants get ten messages a second in all. The service first
        has an empty queue. Then one tenant gets a backlog, one is down, one takes three seconds per call, and one allows
        six calls a second. Half way, the service is killed and started again, and the delays include that gap. Afterwards
        the backlog is cancelled, and the store's account of every message is compared with the API's record.
cpu     An ordinary group and one with `fair_by` alternately drain 8 queues, with a listener that does next to nothing. The
        messages have distinct keys, or 50. The CPU time is that of all processes.
"""

import argparse
import mmap
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import fields
from itertools import count, pairwise, product
from pathlib import Path

PROJECT = Path(__file__).resolve().parent.parent
sys.path.insert(0, str(PROJECT))

import commitlake  # noqa: E402
from benchmarks.figures import keep  # noqa: E402
from benchmarks.peer.usage import TreeSampler  # noqa: E402
from commitlake.jobs.launch.session import session  # noqa: E402
from tests.scenarios import webhooks  # noqa: E402
from tests.scenarios.webhook_api import BULK, DOWN, HEALTHY, LIMITED, SLOW, TROUBLED, WebhookApi, serving  # noqa: E402
from tests.scenarios.webhooks import Account, Service, Traffic  # noqa: E402

PATIENCE_SECONDS = 600
# The backlogs of the other troubled tenants, per second of the run. Each has work throughout.
BACKLOG_RATES = {DOWN: 0.2, SLOW: 3, LIMITED: 5}
QUEUES, FEW_KEYS, WARM_UP_MESSAGES = 8, 50, 100_000
LISTENER = f"""
import mmap
from commitlake import ConsumeStatus

with open(MARKS, "r+b") as file:
    marks = mmap.mmap(file.fileno(), 0)

def mark(message):
    marks[message.queue_offset * {QUEUES} + message.queue_id] = 1
    return ConsumeStatus.CONSUME_SUCCESS
"""


def report(text: str) -> None:
    print(f"  {text}", flush=True)


class Story:
    """The steps of the mode `delay`. Each prints its figures.

    Attributes:
        problems: The steps that have not ended in time, and the differences in the account.
    """

    def __init__(
        self, stack: ExitStack, store: commitlake.Store, work: Path, environment: Mapping[str, str]
    ) -> None:
        self._stack, self._store, self._work, self._environment = stack, store, work, environment
        self._api, self._traffic = WebhookApi(), Traffic(store, work / "inbox")
        self._url = stack.enter_context(serving(self._api))
        self._samplers: list[TreeSampler] = []
        self.problems: list[str] = []
        webhooks.write_files(work)
        self._start_service()

    def empty_queue(self, warm_up: float, seconds: float) -> float:
        """Return the healthy tenants' median delay."""
        with self._traffic.trickle():
            self._service.wait_until(self._api.calls, "the first call")
            self._run_until(time.monotonic() + warm_up)
            began, used = time.monotonic(), self._cpu_seconds()
            self._run_until(began + seconds)
            self._report_cpu("empty queue", began, used)
        self._wait(lambda: webhooks.has_delivered_others(self._api, self._traffic), "an empty queue")
        return self._report_delays("empty queue", began)

    def trouble(self, messages: int, seconds: float) -> float:
        """Return the healthy tenants' median delay."""
        api, began = self._api, time.monotonic()
        api.is_troubled = True
        others = {tenant: round(rate * seconds) + 1 for tenant, rate in BACKLOG_RATES.items()}
        self._traffic.put_backlogs({BULK: messages, **others})
        report(f"put of the backlogs: {time.monotonic() - began:.1f} s")
        began, used = time.monotonic(), self._cpu_seconds()
        with self._traffic.trickle():
            self._run_until(began + seconds / 4)
            urgent = self._traffic.send_urgent()
            self._run_until(began + seconds / 2)
            self._report_cpu("until the kill", began, used)
            self._report_delays("until the kill, without undelivered messages", began)
            self._report_rates("until the kill", began)
            self._service.kill()
            killed = time.monotonic()
            self._start_service()
            self._wait(lambda: api.calls(run=2), "the first call after the kill")
            resumed, used = time.monotonic(), self._cpu_seconds()
            self._run_until(max(began + seconds, resumed + seconds / 4))
            self._report_cpu("after the restart", resumed, used)
            self._report_rates("after the restart", resumed)
        healthy = sum(self._traffic.counts[tenant] for tenant in HEALTHY)
        self._wait(lambda: len(api.delivered(*HEALTHY)) >= healthy, "the healthy tenants' last messages")
        self._report_delays("after the restart", resumed)
        self._report_urgent(urgent)
        self._report_repeats(killed)
        refused = [each.at for each in api.calls(DOWN, status=503)]
        gaps = " ".join(f"{later - earlier:.0f}" for earlier, later in pairwise(refused))
        report(f"seconds between the calls of the tenant that is down, and held for 10 s: {gaps}")
        limited = [each.status for each in api.calls(LIMITED) if each.at >= began]
        share = 100 * limited.count(429) / max(len(limited), 1)
        report(f"429: {limited.count(429)} of the limited tenant's {len(limited):,} calls, {share:.2f} %")
        keep("fairness: calls of a limited tenant that get 429", share, "%")
        return self._report_delays("whole run with four troubled tenants and the kill", began)

    def cancel(self) -> None:
        """Cancel the backlog, end the other troubles, and stop the service once it has no lag."""
        api, store = self._api, self._store
        self._wait(lambda: webhooks.has_repeated_backlog(api), "the backlog's repeated calls")
        largest = (
            store.key_positions.where("key_hash IS NOT NULL").orderBy("waiting", ascending=False).first()
        )
        own_rows = f"key_hash = {largest.key_hash} AND waiting + in_blocks > 0" if largest else "false"
        api.is_troubled, began = False, time.monotonic()
        done = subprocess.run(
            webhooks.arguments_of(webhooks.CANCEL),
            cwd=self._work, env=self._environment, capture_output=True, text=True, check=False,
        )  # fmt: skip
        if done.returncode:
            raise SystemExit(f"{webhooks.CANCEL}: exit status {done.returncode}\n{done.stdout}{done.stderr}")
        cancelled = time.monotonic()
        report(f"cancel, as a command: {cancelled - began:.1f} s, {done.stdout.strip()}")
        self._wait(
            lambda: store.key_positions.where(own_rows).isEmpty(), "passing the cancelled backlog", pause=2
        )
        keep(
            "fairness: passing a cancelled backlog",
            time.monotonic() - cancelled,
            "s",
            cancel=cancelled - began,
        )
        last = max((each.at for each in api.calls(BULK)), default=cancelled)
        report(f"the backlog's last call, from the end of the cancel: {last - cancelled:+.1f} s")
        self._wait(
            lambda: webhooks.has_delivered_others(api, self._traffic), "the other troubled tenants' messages"
        )
        self._wait(lambda: webhooks.lag_of(store) == 0, "a lag of 0", pause=2)
        if status := self._service.stop():
            self.problems.append(f"The service ended with status {status}:\n{self._service.last_output()}")

    def check_account(self) -> None:
        found, expected = Account.found(self._api, self._store), Account.expected(self._api, self._traffic)
        for name in (each.name for each in fields(Account)):
            has, wanted = getattr(found, name), getattr(expected, name)
            if isinstance(has, dict):
                has, wanted = {*has.items()}, {*wanted.items()}
            if isinstance(has, set):
                has, wanted = sorted(has - wanted)[:20], sorted(wanted - has)[:20]
            if has != wanted:
                self.problems.append(f"{name}: found {has}, expected {wanted}")
        report(
            f"account: {found.records:,} messages, {len(found.consumed):,} consumed, "
            f"{found.states.get((BULK, 'cancelled'), 0):,} cancelled, lag {found.lag}, {found.key_positions} key positions; "
            f"it {'equals' if found == expected else 'DIFFERS FROM'} the API's record"
        )

    def _start_service(self) -> None:
        service = Service(self._work, self._url, len(self._samplers) + 1, self._environment)
        self._service = self._stack.enter_context(service)
        self._samplers.append(TreeSampler(service.process.pid))
        self._stack.callback(self._samplers[-1].stop)

    def _cpu_seconds(self) -> float:
        return self._samplers[-1].cpu_seconds()

    def _run_until(self, end: float) -> None:
        self._service.wait_until(
            lambda: time.monotonic() >= end, "the end of the period", patience=float("inf")
        )

    def _wait(self, condition: Callable[[], object], what: str, pause: float = 0.5) -> None:
        """Print how long a condition takes. If it stays false, continue, so that the later figures are not lost."""
        began = time.monotonic()
        try:
            self._service.wait_until(condition, what, pause=pause, patience=PATIENCE_SECONDS)
        except TimeoutError as error:
            self.problems.append(str(error))
            report(f"GAVE UP waiting for {what}")
        else:
            report(f"waited for {what}: {time.monotonic() - began:.1f} s")

    def _delays(self, tenants: Sequence[str], since: float) -> dict[str, float]:
        """Return by unique key the time from a send to its first accepted call."""
        sent_at = self._traffic.sent_at.copy()
        calls = reversed(self._api.calls(*tenants, status=200))
        return {each.key: each.at - sent_at[each.key] for each in calls if sent_at.get(each.key, -1) >= since}

    def _report_delays(self, period: str, since: float) -> float:
        delays = sorted(self._delays(HEALTHY, since).values())
        median, p99, most = (
            (statistics.median(delays), delays[len(delays) * 99 // 100], delays[-1])
            if delays
            else [float("nan")] * 3
        )
        report(
            f"{period}: the healthy tenants' median delay is {median:.2f} s, p99 {p99:.2f} s, at most {most:.2f} s "
            f"({len(delays):,} messages)"
        )
        return median

    def _report_cpu(self, period: str, since: float, used: float) -> None:
        per_minute = (self._cpu_seconds() - used) / (time.monotonic() - since) * 60
        report(f"{period}: the service uses {per_minute:.0f} s of CPU time per minute")

    def _report_rates(self, period: str, since: float) -> None:
        seconds = time.monotonic() - since
        kinds = zip(("backlog", "down", "slow", "limited", "healthy"), (*zip(TROUBLED), HEALTHY), strict=True)
        counts = {
            kind: sum(each.at >= since for each in self._api.calls(*tenants)) for kind, tenants in kinds
        }
        report(
            f"{period}: calls per second: "
            + ", ".join(f"{kind} {n / seconds:.2f}" for kind, n in counts.items())
        )

    def _report_urgent(self, urgent: set[str]) -> None:
        self._wait(lambda: urgent <= self._api.delivered(BULK), "the urgent messages")
        if delays := self._delays([BULK], 0).values():
            report(
                f"{len(delays)} urgent messages passed the backlog after {min(delays):.1f} to {max(delays):.1f} s"
            )

    def _report_repeats(self, killed: float) -> None:
        again = self._api.delivered(run=2)
        ages = [killed - each.at for each in self._api.calls(status=200, run=1) if each.key in again]
        report(f"the kill repeated {len(ages):,} calls, from its last {max(ages, default=0):.1f} s")


def measure_delay(work: Path, asked: argparse.Namespace, environment: Mapping[str, str]) -> list[str]:
    """Print the figures of the mode `delay`, and return its problems."""
    store = commitlake.Store.create(start_session(), work / "store")
    store.create_topic(webhooks.TOPIC, priorities=2)
    with ExitStack() as stack:
        story = Story(stack, store, work, environment)
        empty = story.empty_queue(asked.warm_up, asked.baseline)
        troubled = story.trouble(asked.messages, asked.seconds)
        report(
            f"median delay: {troubled:.2f} s, and {empty:.2f} s with an empty queue ({troubled / empty:.2f} ×)"
        )
        keep("fairness: median delay beside troubled tenants", troubled, "s", empty_queue=empty)
        story.cancel()
        story.check_account()
    return story.problems


class Drains:
    """Lets new groups drain the topics of the mode `cpu`. A byte per message shows when they have finished."""

    def __init__(self, stack: ExitStack, store: commitlake.Store, work: Path, most: int) -> None:
        self._store, self._work, self._groups = store, work, count()
        self._sizes: dict[str, int] = {}
        (work / "marks").write_bytes(bytes(most))
        with (work / "marks").open("r+b") as file:
            self._marks = stack.enter_context(mmap.mmap(file.fileno(), 0))
        (work / "fairness_listener.py").write_text(f"MARKS = {str(work / 'marks')!r}\n{LISTENER}")
        sys.path.insert(0, str(work))
        stack.callback(sys.path.remove, str(work))
        self._sampler = TreeSampler(os.getpid())
        stack.callback(self._sampler.stop)

    def put(self, topic: str, size: int, key: str) -> None:
        rows = self._store.spark.range(size).selectExpr(
            f"CAST(id % {QUEUES} AS INT) AS queue_id",
            f"map('tenant', concat('tenant', {key})) AS properties",
            "concat(sha2(string(id), 256), repeat('x', 80)) AS body",
        )
        self._store.create_topic(topic, queues=QUEUES)
        self._store.put_messages(rows, topic=topic, dispatch=True)
        self._sizes[topic] = size

    def drain(self, topic: str, way: str, is_fair: bool) -> tuple[float, float]:
        """Return the CPU seconds and the seconds that a new group needs."""
        size, group = self._sizes[topic], f"g{next(self._groups)}"
        options = {"topic": topic, "listener": "fairness_listener:mark"} | (
            {"fair_by": "tenant"} if is_fair else {}
        )
        self._marks[:size] = bytes(size)
        began, used = time.monotonic(), self._cpu_seconds()
        if way == "Spark tasks":
            consumed = self._store.consume(group=group, **options).consumed
        else:
            consumed = self._serve(group, options, size)
        if consumed != size or not self._has_marked(size):
            raise SystemExit(
                f"expected one call for each of {size:,} messages in {way}, found {consumed:,} calls"
            )
        return self._cpu_seconds() - used, time.monotonic() - began

    def _serve(self, group: str, options: Mapping[str, str], size: int) -> int:
        file, runner = self._work / "groups.toml", commitlake.Runner(every=1)
        file.write_text(
            f"[groups.{group}]\n" + "".join(f'{name} = "{value}"\n' for name, value in options.items())
        )
        deadline = time.monotonic() + PATIENCE_SECONDS
        with ThreadPoolExecutor() as pool:
            running = pool.submit(runner.run, self._store.run_cycle, consumers=file, maintain=False)
            try:
                while not (self._has_marked(size) or running.done() or time.monotonic() > deadline):
                    time.sleep(0.05)
            finally:
                runner.stop()
        return running.result().consumers[group].consumed

    def _has_marked(self, size: int) -> bool:
        return self._marks.find(b"\0", 0, size) < 0

    def _cpu_seconds(self) -> float:
        self._sampler.sample()
        return self._sampler.cpu_seconds() - self._sampler.sampling_seconds


def measure_cpu(work: Path, messages: int, rounds: int) -> None:
    keys = {"distinct": "id", str(FEW_KEYS): f"pmod(xxhash64(id), {FEW_KEYS})"}
    ways = ("own processes", "Spark tasks")
    with ExitStack() as stack:
        drains = Drains(stack, commitlake.Store.create(start_session(), work / "store"), work, messages)
        for name, key in keys.items():
            drains.put(f"keys-{name}", messages, key)
        if messages > WARM_UP_MESSAGES:
            drains.put("warm-up", WARM_UP_MESSAGES, "IF(id % 2 = 0, id, 1)")
            for way, is_fair in product(ways, (False, True)):
                drains.drain("warm-up", way, is_fair)
        for name, way in product(keys, ways):
            what, used = f"{messages:,} messages with {name} keys in {way}", {False: [], True: []}
            for _, is_fair in product(range(rounds), used):
                cpu, seconds = drains.drain(f"keys-{name}", way, is_fair)
                used[is_fair].append(cpu)
                report(
                    f"  {'fair_by' if is_fair else 'ordinary'}: {cpu:.1f} s of CPU time in {seconds:.1f} s"
                )
            ordinary, fair = map(statistics.median, used.values())
            report(
                f"{what}: {fair:.1f} s of CPU time, and {ordinary:.1f} s without fair_by ({fair / ordinary:.2f} ×)"
            )
            keep(f"fairness: CPU time for {what}", fair, "s", ordinary_group=ordinary)


def start_session():
    """Return the running session, or start one as `run_cycle --every` does."""
    settings = {"spark.scheduler.mode": "FAIR", "spark.commitlake.listeners": "1"}
    return session("fairness benchmark", has_many_queries=True, keeps_running=True, **settings)


def main() -> None:
    options = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    options.add_argument("--only", choices=("delay", "cpu"))
    options.add_argument("--messages", type=int, default=1_000_000, help="the size of the backlog")
    options.add_argument("--seconds", type=float, default=300, help="how long the tenants are troubled")
    options.add_argument(
        "--warm-up", type=float, default=90, help="seconds from the first call to the baseline"
    )
    options.add_argument("--baseline", type=float, default=60, help="seconds with an empty queue")
    options.add_argument("--rounds", type=int, default=3)
    options.add_argument("--keep", action="store_true", help="keep the stores and the service's logs")
    asked = options.parse_args()
    environment, problems = dict(os.environ), []  # before a session changes it
    with tempfile.TemporaryDirectory(prefix="commitlake-bench-", delete=not asked.keep) as directory:
        print(f"commitlake from {Path(commitlake.__file__).parent}, working in {directory}", flush=True)
        if asked.only != "cpu":
            (work := Path(directory, "delay")).mkdir()
            problems = measure_delay(work, asked, environment)
            for each in problems:
                report(each)
        if asked.only != "delay":
            (work := Path(directory, "cpu")).mkdir()
            measure_cpu(work, asked.messages, asked.rounds)
    if problems:
        raise SystemExit("The story has not ended as expected; see above.")


if __name__ == "__main__":
    main()
