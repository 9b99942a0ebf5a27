"""Time the CSV parser of a put on one core, against pyarrow.csv without validation. Spark is not involved.

    python benchmarks/csv_parsing.py [--messages 200000] [--rounds 5]

Each body is a quoted JSON object. A padded file, with a space after each delimiter, is rewritten for pyarrow first.
"""

import argparse
import statistics
import sys
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

import pyarrow as pa
from pyarrow import csv

from commitlake.pipelines.messaging.inputs.csv_parser import csv_columns
from commitlake.pipelines.messaging.inputs.decoding import decode
from commitlake.pipelines.messaging.inputs.options import InputOptions

sys.path.insert(0, str(Path(__file__).parent.parent))
from benchmarks.figures import keep

HEADER = ("topic", "keys", "tags", "body")
CHUNK_BYTES = 2 * 1024**2


def csv_file(messages: int, separator: str) -> bytes:
    body = (
        '"{{""id"":{0},""customer"":""customer-{0}"",""note"":""two items, gift wrapped"",""total"":19.99}}"'
    )
    rows = (("orders", f"order-{number}", '"paid"', body.format(number)) for number in range(messages))
    return "".join(separator.join(row) + "\n" for row in (HEADER, *rows)).encode()


def parse(content: bytes) -> int:
    chunks = (content[start : start + CHUNK_BYTES] for start in range(0, len(content), CHUNK_BYTES))
    batches = csv_columns(decode(chunks, "a.csv", None), "a.csv", InputOptions(), HEADER, HEADER)
    return sum(problems.null_count for problems, *_ in batches)


def tokenize(content: bytes) -> int:
    options = csv.ReadOptions(use_threads=False), csv.ParseOptions(newlines_in_values=True)
    return int(csv.read_csv(pa.py_buffer(content), *options).num_rows)


def cpu_seconds(run: Callable[[], int], messages: int) -> float:
    started = time.process_time()
    assert run() == messages
    return time.process_time() - started


def main() -> None:
    arguments = argparse.ArgumentParser(description=__doc__)
    arguments.add_argument("--messages", type=int, default=200_000)
    arguments.add_argument("--rounds", type=int, default=5)
    options = arguments.parse_args()
    regular, padded = csv_file(options.messages, ","), csv_file(options.messages, ", ")
    cases = {
        "regular": partial(parse, regular),
        "padded": partial(parse, padded),
        "pyarrow_alone": partial(tokenize, regular),
    }
    rounds = [[cpu_seconds(run, options.messages) for run in cases.values()] for _ in range(options.rounds)]
    seconds = dict(zip(cases, map(statistics.median, zip(*rounds, strict=True)), strict=True))
    for name, median in seconds.items():
        print(f"{name.replace('_', ' ')}: {median:.2f} s of CPU for {options.messages:,} rows")
    keep(f"parse {options.messages:,} CSV rows", seconds.pop("regular"), "s", **seconds)


if __name__ == "__main__":
    main()
