"""Time a mirror round in which many consumer groups have advanced, against rounds in which one has.

    .venv/bin/python benchmarks/import_groups.py [--groups 1000] [--rounds 3]

Each round of `import_store --follow` imports and dispatches 60 new messages in a warm session.
"""

import argparse
import json
import shutil
import statistics
import sys
import tempfile
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from benchmarks.figures import keep
from benchmarks.import_store import write_log
from commitlake.jobs.launch.run import Run
from commitlake.pipelines.brokers.import_store.operation import import_store

ROUND_BYTES = 60 * 463


class Mirror:
    """A generated broker directory and the store that follows it."""

    def __init__(self, directory: Path, groups: int) -> None:
        self.broker, self.run = (
            directory / "broker",
            Run("import_store", str(directory / "store"), quiet=True),
        )
        self.offsets, self.log_bytes = [0] * groups, 0

    def round(self, changed_groups: int) -> float:
        """Advance the broker, and return the seconds that the import takes."""
        self.log_bytes += ROUND_BYTES
        shutil.rmtree(self.broker, ignore_errors=True)
        write_log(self.broker, self.log_bytes, 2**20)
        self.offsets = [offset + (group < changed_groups) for group, offset in enumerate(self.offsets)]
        table = {
            f"orders@g{group}": dict.fromkeys(range(4), offset) for group, offset in enumerate(self.offsets)
        }
        (self.broker / "config").mkdir()
        (self.broker / "config" / "consumerOffset.json").write_text(json.dumps({"offsetTable": table}))
        groups = {f"g{group}": {"retryMaxTimes": 16} for group in range(len(self.offsets))}
        (self.broker / "config" / "subscriptionGroup.json").write_text(
            json.dumps({"subscriptionGroupTable": groups})
        )
        started = time.perf_counter()
        import_store(self.run, str(self.broker), follow=True)
        return time.perf_counter() - started


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--groups", type=int, default=1000)
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as directory:
        small, large = Mirror(Path(directory, "small"), 1), Mirror(Path(directory, "large"), options.groups)
        with small.run.at_end, large.run.at_end:
            rounds = [
                (small.round(1), large.round(options.groups), large.round(1))
                for _ in range(options.rounds + 1)
            ]
            (total,) = large.run.store.consumer_offsets.groupBy().sum("next_offset").collect()[0]
    assert total == 4 * sum(large.offsets), "the mirror has the broker's offsets"
    only_group, all_changed, one_changed = map(statistics.median, zip(*rounds[1:], strict=True))
    print(f"{options.groups:,} groups, all changed: {all_changed:.1f} s")
    print(
        f"{options.groups:,} groups, one changed: {one_changed:.1f} s (ratio {all_changed / one_changed:.1f})"
    )
    print(f"a broker with one group: {only_group:.1f} s (ratio {all_changed / only_group:.1f})")
    keep("import_groups", all_changed, "s", one_changed_group=one_changed, a_single_group=only_group)


if __name__ == "__main__":
    main()
