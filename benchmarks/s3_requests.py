"""Count the S3 requests of run_cycle on the sample store, using a local MinIO.

    python benchmarks/s3_requests.py

Each measured command is a new process. Its profile is local.conf plus the server's endpoint, region and keys.
"""

import json
import os
import subprocess
import sys
import tarfile
import tempfile
from collections import Counter
from functools import partial
from pathlib import Path

from commitlake.pipelines.engine.runtime.profiles import LOCAL_PROFILE

sys.path.insert(0, str(Path(__file__).parent.parent))
from benchmarks.figures import keep
from tests.paths import DATA
from tests.s3.server import FaultProxy, minio


def count_requests(
    s3: FaultProxy, profile: Path, store: str, *arguments: object
) -> tuple[Counter[str], dict]:
    """Run a command on the store and return its request counts by kind, and its result."""
    s3.requests.clear()
    command = [sys.executable, "-m", "commitlake", *map(str, arguments), "--store", store, "--quiet"]
    output = subprocess.check_output(command, env={**os.environ, "COMMITLAKE_SPARK_CONF": str(profile)})
    counts = Counter("LIST" if "list-type=" in path else method for method, path in s3.requests)
    return counts, json.loads(output)


def report(name: str, counts: Counter[str], rounds: int = 1) -> None:
    kinds = ", ".join(f"{count / rounds:g} {kind}" for kind, count in counts.most_common())
    print(f"{name}: {counts.total() / rounds:g} requests ({kinds})", flush=True)
    keep(f"S3 {name}", counts.total() / rounds, "requests")


def main() -> None:
    with tempfile.TemporaryDirectory(prefix="commitlake-bench-") as name, minio(Path(name)) as s3:
        directory = Path(name)
        profile, ten = directory / "minio.conf", directory / "ten.jsonl"
        settings = "".join(f"spark.hadoop.{key} {value}\n" for key, value in s3.hadoop_settings.items())
        profile.write_text(LOCAL_PROFILE.read_text() + settings)
        messages = [{"topic": "OrderTopic", "keys": f"key-{number}", "body": "b"} for number in range(10)]
        ten.write_text("".join(f"{json.dumps(message)}\n" for message in messages))
        with tarfile.open(DATA / "store-a.tar.gz") as archive:
            archive.extractall(directory, filter="data")

        run = partial(count_requests, s3, profile, f"s3a://{s3.new_bucket()}/store")
        run("import_store", "--from", s3.upload(directory / "store", f"{s3.new_bucket()}/broker"))
        run("run_cycle")
        busy, _ = run("run_cycle", "--input", ten)
        report("ten-message cycle", busy)
        idle, result = run("run_cycle")
        report("idle cycle", idle)
        # The first round is a whole idle cycle, whose duration depends on the machine. Only later rounds are counted.
        repeated, result = run("run_cycle", "--every", 2, "--for", 2 * result["seconds"] + 20)
        report("idle round of --every", repeated - idle, result["ticks"] - 1)


if __name__ == "__main__":
    main()
