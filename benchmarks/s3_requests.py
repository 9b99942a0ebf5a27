"""Count the S3 requests of run_cycle and sync, using a local MinIO.

    python benchmarks/s3_requests.py [--only run_cycle|sync] [--rounds 150]

Each measured run_cycle is a new process on the sample store. Its profile is local.conf plus the server's endpoint, region
and keys. The rounds of sync share this process, as with `--every 10`, and have their store and lake on S3. A fake cluster
has a JSON topic and a Canal feed with one small table. The figures are means, so that they include the work that only some
rounds do; 150 rounds cover each table's Delta checkpoint and compaction.
"""

import argparse
import json
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections import Counter
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from unittest.mock import patch

from commitlake.jobs.launch.run import Run
from commitlake.jobs.launch.session import session
from commitlake.pipelines.engine.runtime.profiles import LOCAL_PROFILE
from commitlake.pipelines.engine.spark_internals.hadoop_runtime import HadoopRuntime
from commitlake.pipelines.workflows.sync.operation import SyncJob

sys.path.insert(0, str(Path(__file__).parent.parent))
from benchmarks.figures import keep
from tests.brokers.remoting.fake_cluster import fake_cluster
from tests.paths import DATA
from tests.s3.server import FaultProxy, minio
from tests.workflows.sync.shop import Shop

EVERY_SECONDS = 10


def by_kind(s3: FaultProxy) -> Counter[str]:
    return Counter("LIST" if "list-type=" in path else method for method, path in s3.requests)


def count_requests(
    s3: FaultProxy, profile: Path, store: str, *arguments: object
) -> tuple[Counter[str], dict]:
    """Run a command on the store and return its request counts by kind, and its result."""
    s3.requests.clear()
    command = [sys.executable, "-m", "commitlake", *map(str, arguments), "--store", store, "--quiet"]
    output = subprocess.check_output(command, env={**os.environ, "COMMITLAKE_SPARK_CONF": str(profile)})
    return by_kind(s3), json.loads(output)


def report(name: str, counts: Counter[str], rounds: int = 1) -> None:
    kinds = ", ".join(f"{count / rounds:g} {kind}" for kind, count in counts.most_common())
    print(f"{name}: {counts.total() / rounds:g} requests ({kinds})", flush=True)
    keep(f"S3 {name}", counts.total() / rounds, "requests")


def measure_cycles(s3: FaultProxy, directory: Path) -> None:
    profile, ten = s3.write_profile(directory / "minio.conf", LOCAL_PROFILE), directory / "ten.jsonl"
    messages = [{"topic": "OrderTopic", "keys": f"key-{number}", "body": "b"} for number in range(10)]
    ten.write_text("".join(f"{json.dumps(message)}\n" for message in messages))
    shutil.unpack_archive(DATA / "store-a.tar.gz", directory)

    run = partial(count_requests, s3, profile, f"s3a://{s3.new_bucket()}/store")
    run("import_store", "--from", s3.upload(directory / "store", f"{s3.new_bucket()}/broker"))
    run("run_cycle")
    busy, _ = run("run_cycle", "--input", ten)
    report("ten-message cycle", busy)
    idle, _ = run("run_cycle")
    report("idle cycle", idle)
    # The first round is a whole idle cycle, whose duration depends on the machine. Only later rounds are counted.
    # A single cycle cannot stand in for the first round, because it also leaves the note for skipping the next.
    first, result = run("run_cycle", "--every", 2, "--for", 0)
    repeated, result = run("run_cycle", "--every", 2, "--for", 2 * result["seconds"] + 20)
    report("idle round of --every", repeated - first, result["ticks"] - 1)


def measure_sync(s3: FaultProxy, rounds: int) -> None:
    hadoop = HadoopRuntime(session("commitlake benchmark"))
    root, monotonic, skipped = f"s3a://{s3.new_bucket()}", time.monotonic, 0.0
    with ExitStack() as stack:
        # Under pytest, the session may already have another server.
        earlier = {name: value for name in s3.hadoop_settings if (value := hadoop.setting(name))}
        stack.callback(hadoop.configure, earlier)
        hadoop.configure(s3.hadoop_settings)
        # The waits between rounds are skipped. They decide how many rounds dispatch.
        stack.enter_context(patch("time.monotonic", lambda: monotonic() + skipped))
        cluster = stack.enter_context(fake_cluster())
        shop = Shop(cluster, rows=1_000, note_bytes=16)
        run = Run("sync", f"{root}/store", quiet=True, at_end=stack)
        job = SyncJob(run, cluster.address, f"{root}/lake")
        stack.enter_context(job.repeating(EVERY_SECONDS))
        job.await_steps()  # from now on, each round waits for its own

        def count(number: int, is_busy: bool) -> Counter[str]:
            nonlocal skipped
            s3.requests.clear()
            for _ in range(number):
                began = monotonic()
                if is_busy:
                    shop.work()
                assert bool(job.run_round().written) == is_busy
                skipped += max(0, EVERY_SECONDS - (monotonic() - began))
            return by_kind(s3)

        count(2, is_busy=True)
        report("sync round that changes a topic and a feed table", count(rounds, is_busy=True), rounds)
        count(7, is_busy=False)  # the last dispatch and checkpoints
        report("idle sync round", count(rounds, is_busy=False), rounds)


def main() -> None:
    arguments = argparse.ArgumentParser(description=__doc__)
    arguments.add_argument("--only", choices=("run_cycle", "sync"))
    arguments.add_argument("--rounds", type=int, default=150, help="of sync; a multiple of 3")
    options = arguments.parse_args()
    with tempfile.TemporaryDirectory(prefix="commitlake-bench-") as name, minio(Path(name)) as s3:
        if options.only != "sync":
            measure_cycles(s3, Path(name))
        if options.only != "run_cycle":
            measure_sync(s3, options.rounds)


if __name__ == "__main__":
    main()
