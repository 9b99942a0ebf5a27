"""Time the ingestion of one new file among many ingested ones, against a directory that holds only that file.

    python benchmarks/ingest.py [--files 10000] [--rounds 5] [--warm-ups 2]

Each file has one JSON message. The two cases use separate stores and alternate in one warm session.
"""

import argparse
import shutil
import statistics
import sys
import tempfile
from pathlib import Path

from commitlake.jobs.launch.session import session
from commitlake.pipelines.storage.store.store import StoreTables

sys.path.insert(0, str(Path(__file__).parent.parent))
from benchmarks.figures import keep
from benchmarks.put_messages import new_store, put


def add_file(directory: Path, name: str) -> None:
    directory.mkdir(exist_ok=True)
    (directory / f"{name}.jsonl").write_text(f'{{"topic": "topic-00", "body": "{name}"}}\n')


def main() -> None:
    arguments = argparse.ArgumentParser(description=__doc__)
    arguments.add_argument("--files", type=int, default=10_000)
    arguments.add_argument("--rounds", type=int, default=5)
    arguments.add_argument("--warm-ups", type=int, default=2)
    options = arguments.parse_args()
    spark = session("benchmark")
    with tempfile.TemporaryDirectory(prefix="commitlake-bench-") as name:
        root, rounds = Path(name), options.warm_ups + options.rounds
        crowded, landing = new_store(spark, root / "crowded"), root / "landing"
        empty = StoreTables(spark, str(shutil.copytree(crowded.uri, root / "empty")))
        for number in range(options.files):
            add_file(landing, f"old-{number:06d}")
        print(
            f"first put of {options.files:,} files: {put(spark, crowded, landing, None, 'jsonl'):.1f} s",
            flush=True,
        )
        among, alone = [], []
        for number in range(rounds):
            for store, directory, times in (
                (crowded, landing, among),
                (empty, root / f"alone-{number}", alone),
            ):
                add_file(directory, f"new-{number}")
                times.append(put(spark, store, directory, None, "jsonl"))
        assert (crowded.commitlog.count(), empty.commitlog.count()) == (options.files + rounds, rounds)
    among_seconds, alone_seconds = (statistics.median(times[options.warm_ups :]) for times in (among, alone))
    print(
        f"one new file, median of {options.rounds}: {among_seconds:.2f} s among {options.files:,}, "
        f"{alone_seconds:.2f} s alone ({among_seconds / alone_seconds:.2f} ×)"
    )
    keep(f"put one new file among {options.files:,}", among_seconds, "s", alone=alone_seconds)


if __name__ == "__main__":
    main()
