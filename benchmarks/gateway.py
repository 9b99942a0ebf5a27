"""Compare the gateway with a RocketMQ broker that flushes each send, and follow its messages to a listener.

    python benchmarks/gateway.py [--only sends,memory,delay,drain] [--rounds 3] [--seconds 5] [--backlog 400000]

RocketMQ's Java client 5.3.3 sends signed messages of 200 bytes, each of which it waits for.

- sends: The gateway and a 5.3.3 broker with SYNC_FLUSH and ACL 2.0 alternate, with 32 threads and with one.
- memory: The gateway's peak while all its connections are open, over TLS, and a hundred of them send 4 MiB at once.
- delay: From a send to the listener of a service with `--every 1`, at up to 40 sends per second.
- drain: The service alone works off a backlog that 32 threads have sent. The rate leaves out its first three batches.
  It is compared with the median rate at which the gateway has accepted that backlog.
"""

import argparse
import os
import resource
import ssl
import statistics
import subprocess
import sys
import tempfile
import time
from collections import deque
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

import psutil

PROJECT = Path(__file__).resolve().parent.parent
sys.path.insert(0, str(PROJECT))

from benchmarks.figures import keep  # noqa: E402
from commitlake.pipelines.brokers.gateway.limits import MIB, GatewayLimits  # noqa: E402
from commitlake.pipelines.brokers.remoting.access import Keys  # noqa: E402
from tests.brokers.gateway.java_producers import java_producers  # noqa: E402
from tests.brokers.gateway.serving import Client, GatewayProcess  # noqa: E402
from tests.brokers.remoting.real_cluster import ADMIN, make_certificate, real_cluster  # noqa: E402

KEYS = Keys.from_environment(ADMIN)
COMMAND = (sys.executable, "-m", "commitlake")
JAVA_OPTIONS = ("-Xmx1g",)
WARM_UP_ROUNDS, WARM_UP_BATCHES, CLAIM_SECONDS = 3, 3, 0.3
LISTENER = """
import time
from commitlake import ConsumeStatus

def note(message):
    with open("delays.txt", "a") as file:
        print(time.time() - int(message.body[:13]) / 1000, file=file)
    return ConsumeStatus.CONSUME_SUCCESS
"""


def main() -> None:
    options = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    options.add_argument("--only", default="sends,memory,delay,drain")
    options.add_argument("--rounds", type=int, default=3)
    options.add_argument("--seconds", type=float, default=5)
    options.add_argument("--backlog", type=int, default=400_000)
    asked = options.parse_args()
    parts = {"sends": compare_sends, "memory": measure_memory, "delay": measure_delay, "drain": measure_drain}
    for name in asked.only.split(","):
        print(
            f"{name}: other processes use {psutil.cpu_percent(1):.0f}% of {os.cpu_count()} cores", flush=True
        )
        with tempfile.TemporaryDirectory() as work:
            parts[name](Path(work), asked)


def rate(java, threads: int, seconds: float, pause_ms: int = 0) -> dict[str, float]:
    result = java.do("rate", topic="T", threads=threads, seconds=seconds, pause_ms=pause_ms)
    if result["failed"]:
        raise SystemExit(f"{result['failed']} sends have failed")
    return result


def compare_sends(work: Path, asked: argparse.Namespace) -> None:
    (work / "broker").mkdir()
    with ExitStack() as stack:
        gateway = stack.enter_context(GatewayProcess(work / "inbox", keys=KEYS))
        flushing = {"a": {"flushDiskType": "SYNC_FLUSH"}}
        cluster = stack.enter_context(real_cluster(5, work / "broker", ["a"], JAVA_OPTIONS, flushing))
        cluster.do("create", topic="T", queues=4)
        clients = [
            stack.enter_context(java_producers(5, work / f"java-{port}", port, KEYS, JAVA_OPTIONS))
            for port in (gateway.port, cluster.ports["namesrv"])
        ]
        for java in clients * WARM_UP_ROUNDS:
            rate(java, 32, asked.seconds)
        for name, threads, key, unit in (
            ("32 threads", 32, "per_second", "messages/s"),
            ("one thread", 1, "median_ms", "ms"),
        ):
            rounds = [
                [rate(java, threads, asked.seconds)[key] for java in clients] for _ in range(asked.rounds)
            ]
            own, broker = map(statistics.median, zip(*rounds, strict=True))
            digits, ratios = (
                0 if threads > 1 else 2,
                ", ".join(f"{first / second:.2f}" for first, second in rounds),
            )
            print(
                f"{name}: {own:,.{digits}f} {unit}; broker {broker:,.{digits}f}; {own / broker:.2f}× (rounds: {ratios})"
            )
            keep(f"gateway: {name}", own, unit, broker=broker)
        print(
            f"memory after these sends: {psutil.Process(gateway.process.pid).memory_info().rss / 1e6:.0f} MB"
        )


def measure_memory(work: Path, _: argparse.Namespace) -> None:
    connections, (soft, hard) = GatewayLimits.connections, resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, 2 * connections), hard))
    certificate, key = make_certificate(work)
    tls, body = ssl.create_default_context(cafile=certificate), bytes(4 * MIB)
    with ExitStack() as stack:
        gateway = stack.enter_context(
            GatewayProcess(work / "inbox", "--tls-cert", certificate, "--tls-key", key, keys=KEYS)
        )
        clients = [
            stack.enter_context(closing(Client(gateway.address, KEYS, tls))) for _ in range(connections)
        ]
        senders = clients[:100]
        for client in clients[100:]:  # an unfinished frame fills each connection's own buffer
            client.socket.sendall(client.encode(310, {}, bytes(32_000))[:-1])
        with ThreadPoolExecutor(len(senders)) as pool:
            if any(pool.map(lambda client: client.send(body).code, senders)):
                raise SystemExit("a send has failed")
        status = Path(f"/proc/{gateway.process.pid}/status").read_text()
    peak = int(status.partition("VmHWM:")[2].split()[0]) * 1024 / 1e6
    print(f"peak memory with {connections:,} connections: {peak:.0f} MB")
    keep("gateway: peak memory", peak, "MB")


@contextmanager
def service(work: Path, *options: str) -> Iterator[subprocess.Popen[str]]:
    command = [*COMMAND, "run_cycle", "--store", "store", "--inbox", "inbox", "--every", "1", *options]
    with (
        (work / "service.log").open("w") as log,
        subprocess.Popen(command, cwd=work, stdout=log, stderr=log, text=True) as process,
    ):
        try:
            yield process
        finally:
            process.terminate()


def pause(work: Path, process: subprocess.Popen[str], seconds: float) -> None:
    if process.poll() is not None:
        raise SystemExit((work / "service.log").read_text())
    time.sleep(seconds)


def run(work: Path, *arguments: str) -> None:
    subprocess.run([*COMMAND, *arguments, "--store", "store"], cwd=work, check=True, capture_output=True)


def measure_delay(work: Path, asked: argparse.Namespace) -> None:
    (work / "listener.py").write_text(LISTENER)
    (work / "consumers.toml").write_text('[groups.billing]\ntopic = "T"\nlistener = "listener:note"\n')
    (delays := work / "delays.txt").touch()
    run(work, "create_store")
    with (
        GatewayProcess(work / "inbox", keys=KEYS) as gateway,
        java_producers(5, work / "java", gateway.port, KEYS) as java,
        service(work, "--consumers", "consumers.toml") as process,
    ):

        def delays_of(seconds: float) -> list[float]:
            delays.write_text("")
            sent = rate(java, 1, seconds, pause_ms=50)["sent"]
            while len(lines := delays.read_text().splitlines()) < sent:
                pause(work, process, 0.1)
            return [*map(float, lines)]

        for seconds in (0.1, 4 * asked.seconds):
            delays_of(seconds)
        seconds = delays_of(5 * asked.seconds)
    median, slow = statistics.median(seconds), statistics.quantiles(seconds, n=100)[-1]
    print(
        f"from a send to its listener: {median:.2f} s, 99th percentile {slow:.2f} s ({len(seconds)} messages)"
    )
    keep("gateway: send to listener", median, "s", slowest_percent=slow)


def measure_drain(work: Path, asked: argparse.Namespace) -> None:
    run(work, "create_store")
    sent, send_rates = 0, list[float]()
    with (
        GatewayProcess(work / "inbox", keys=KEYS) as gateway,
        java_producers(5, work / "java", gateway.port, KEYS, JAVA_OPTIONS) as java,
    ):
        while sent < asked.backlog:
            result = rate(java, 32, 1)
            sent += result["sent"]
            send_rates.append(result["per_second"])
    waiting = deque(
        (path, path.read_bytes().count(b"\n")) for path in sorted((work / "inbox").glob("*.jsonl"))
    )
    # When each batch was claimed, and how many messages the earlier ones had. A claim takes far less than a batch.
    progress, claimed, claimed_at = list[tuple[float, int]](), 0, 0.0
    with service(work) as process:
        while waiting or (work / "inbox" / "_batch").exists():
            pause(work, process, 0.02)
            while waiting and not waiting[0][0].exists():
                if time.monotonic() - claimed_at > CLAIM_SECONDS:
                    progress.append((time.monotonic(), claimed))
                claimed, claimed_at = claimed + waiting.popleft()[1], time.monotonic()
        progress.append((time.monotonic(), claimed))
    (began, before), (ended, after) = progress[min(WARM_UP_BATCHES, len(progress) - 2)], progress[-1]
    per_second = (after - before) / (ended - began)
    accepted = statistics.median(send_rates)
    print(
        f"drain of {sent:,} messages in {len(progress) - 1} batches: {per_second:,.0f} messages/s; "
        f"the gateway accepted {accepted:,.0f}; {per_second / accepted:.2f}×"
    )
    keep("gateway: drain", per_second, "messages/s", accepted=accepted)


if __name__ == "__main__":
    main()
