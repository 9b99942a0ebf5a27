"""Count the S3 requests of run_cycle on the sample store, using a local MinIO.

    python benchmarks/s3_requests.py

Each measured command is a new process that gets only an endpoint and credentials from its environment.
"""

import json
import os
import subprocess
import sys
import tarfile
import tempfile
from collections import Counter
from pathlib import Path

from commitlake.pipelines.runtime.resources import SAMPLE

sys.path.insert(0, str(Path(__file__).parent.parent))
from benchmarks.figures import keep
from tests.s3.server import ACCESS_KEY, REGION, SECRET_KEY, FaultProxy, minio


def count_requests(s3: FaultProxy, *arguments: object) -> tuple[Counter[str], dict]:
    """Run a command and return its request counts by kind, and its result."""
    environment = {
        **os.environ,
        "AWS_ENDPOINT_URL_S3": s3.hadoop_settings["fs.s3a.endpoint"],
        "AWS_REGION": REGION,
        "AWS_ACCESS_KEY_ID": ACCESS_KEY,
        "AWS_SECRET_ACCESS_KEY": SECRET_KEY,
    }
    s3.requests.clear()
    command = [sys.executable, "-m", "commitlake", *map(str, arguments), "--quiet"]
    output = subprocess.check_output(command, env=environment)
    return Counter("LIST" if "list-type=" in path else method for method, path in s3.requests), json.loads(
        output
    )


def report(name: str, counts: Counter[str], rounds: int = 1) -> None:
    kinds = ", ".join(f"{count / rounds:g} {kind}" for kind, count in counts.most_common())
    print(f"{name}: {counts.total() / rounds:g} requests ({kinds})", flush=True)
    keep(f"S3 {name}", counts.total() / rounds, "requests")


def main() -> None:
    with tempfile.TemporaryDirectory(prefix="commitlake-bench-") as name, minio(Path(name)) as s3:
        directory, store = Path(name), ("--store", f"s3a://{s3.new_bucket()}/store")
        with tarfile.open(SAMPLE / "broker.tar.gz") as archive:
            archive.extractall(directory, filter="data")
        messages = [{"topic": "OrderTopic", "keys": f"key-{number}", "body": "b"} for number in range(10)]
        (directory / "ten.jsonl").write_text("".join(f"{json.dumps(message)}\n" for message in messages))
        count_requests(
            s3, "import_store", *store, "--from", s3.upload(directory / "store", f"{s3.new_bucket()}/broker")
        )
        count_requests(s3, "run_cycle", *store)
        busy, _ = count_requests(s3, "run_cycle", *store, "--input", directory / "ten.jsonl")
        report("ten-message cycle", busy)
        idle, _ = count_requests(s3, "run_cycle", *store)
        report("idle cycle", idle)
        repeated, result = count_requests(s3, "run_cycle", *store, "--every", 2, "--for", 40)
        report("idle round of --every", repeated - idle, result["ticks"] - 1)


if __name__ == "__main__":
    main()
