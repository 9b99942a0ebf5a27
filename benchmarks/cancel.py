"""Time one command that cancels a tenant's waiting messages, beside the command that put them.

    .venv/bin/python benchmarks/cancel.py [--messages 1000000] [--others 200000]

The messages are those of `life_cycle`, in one topic that one group subscribes to. Other tenants' messages are put before
and after them, half each. Every command is a new process, so its CPU seconds include the start of its JVM.
"""

import argparse
import sys
import tempfile
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))
from benchmarks.figures import keep
from benchmarks.life_cycle import SCHEMA, Command, message_groups

TOPIC, GROUP = "webhooks", "sender"


def write_messages(path: Path, count: int, tenant: str) -> Path:
    with pq.ParquetWriter(path, SCHEMA) as writer:
        for rows in message_groups(count, [TOPIC]):
            own = [row | {"properties": (row["properties"] or {}) | {"tenant": tenant}} for row in rows]
            writer.write_table(pa.Table.from_pylist(own, SCHEMA))
    return path


def main() -> None:
    arguments = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    arguments.add_argument("--messages", type=int, default=1_000_000)
    arguments.add_argument("--others", type=int, help="default: a fifth of --messages")
    options = arguments.parse_args()
    count, others = options.messages, options.others or options.messages // 5
    with tempfile.TemporaryDirectory(prefix="commitlake-bench-") as directory:
        work = Path(directory)
        command, store, puts = Command(work), work / "store", {}
        command.create(store)
        for tenant, messages in (("globex", others // 2), ("acme", count), ("initech", others // 2)):
            source = write_messages(work / f"{tenant}.parquet", messages, tenant)
            puts[tenant], _ = command.call(store, "put_messages", {"input": source})
        command.call(store, "subscribe", {"group": GROUP, "topic": TOPIC})
        command.call(store, "dispatch", {})
        where = "properties['tenant'] = 'acme'"
        cost, result = command.call(store, "cancel", {"where": where, "all_groups": True})
    if result["cancelled"] != count:
        raise SystemExit(f"expected {count:,} cancelled messages, found {result}")
    name, put = f"cancel {count:,} waiting messages", puts["acme"]
    print(
        f"{name}: {cost.cpu_seconds:.1f} s of CPU time in {cost.seconds:.1f} s, and {put.cpu_seconds:.1f} s for their "
        f"put ({cost.cpu_seconds / put.cpu_seconds:.2f} ×)"
    )
    keep(f"{name}: CPU time", cost.cpu_seconds, "s", their_put=put.cpu_seconds)


if __name__ == "__main__":
    main()
