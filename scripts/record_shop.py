"""Record the demo's sample data: the store directory of a RocketMQ broker after three days of a small shop.

    make prepare-slow && apt-get install libfaketime
    .venv/bin/python scripts/record_shop.py

shop/Shop.java sends made-up orders and payments through the official client to a RocketMQ 5.3.3 broker on loopback.

The three days pass in about a minute. Broker and client share one process, whose wall clock libfaketime sets to March 2026,
and the shop moves that clock ahead to each next event. The broker therefore writes every timestamp itself, and its own
timers deliver the timeouts and retries. No file is edited afterwards, but the index and timer wheel are left out.

Orders and amounts are the same in every recording. Times differ by a few seconds. If the
records change in size, also update the offsets in the sample's ends.jsonl and failures.jsonl.
"""

import argparse
import os
import re
import socket
import subprocess
import sys
import tarfile
import tempfile
import time
from datetime import UTC, datetime
from pathlib import Path

PROJECT = Path(__file__).resolve().parent.parent
JARS = PROJECT / ".setup" / "cluster5"
ARCHIVE = PROJECT / "src" / "commitlake" / "sample" / "broker.tar.gz"
BROKER_START = datetime(2026, 3, 2, 7, 55, tzinfo=UTC)
KEPT = ("checkpoint", "commitlog", "config", "consumequeue")
OPENED = ("java.nio", "java.lang", "sun.nio.ch", "jdk.internal.ref", "jdk.internal.misc")


def main() -> None:
    options = argparse.ArgumentParser(description="Record the demo's broker store.")
    options.add_argument(
        "--libfaketime",
        type=Path,
        default=next(Path("/usr/lib").glob("*/faketime/libfaketimeMT.so.1"), None),
        help="path of libfaketimeMT.so.1",
    )
    library = options.parse_args().libfaketime
    if library is None or not library.is_file():
        sys.exit("error: libfaketimeMT.so.1 was not found. Install libfaketime, or pass --libfaketime.")
    if not JARS.exists():
        sys.exit(f"error: {JARS} is missing. Run `make prepare-slow`.")
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        play(directory, library.resolve())
        files = [
            path
            for path in sorted((directory / "store").rglob("*"))
            if path.is_file() and path.relative_to(directory).parts[1] in KEPT and path.suffix != ".bak"
        ]
        for path in files:
            expect_no_machine_details(path, directory)
        pack(files, directory)
    print(f"wrote {ARCHIVE.relative_to(PROJECT)}, {ARCHIVE.stat().st_size:,} bytes")


def play(directory: Path, library: Path) -> None:
    """Run the shop, which leaves the broker's files in `directory`/store."""
    sources = sorted(Path(__file__).with_name("shop").glob("*.java"))
    subprocess.run(["javac", "-proc:none", "-cp", f"{JARS}/*", "-d", directory, *sources], check=True)
    hosts, clock = directory / "hosts", directory / "clock"
    hosts.write_text(f"127.0.0.1 localhost {socket.gethostname()}\n")  # replaces DNS
    clock.write_text(f"{int(BROKER_START.timestamp() - time.time()):+d}\n")
    properties = {
        "user.home": directory,
        "user.timezone": "UTC",
        "jdk.net.hosts.file": hosts,
        "java.net.preferIPv4Stack": "true",
        "rocketmq.namesrv.domain": "127.0.0.1",
    }
    command = [
        *("java", "-Xmx512m", "-XX:TieredStopAtLevel=1"),
        *(f"--add-opens=java.base/{package}=ALL-UNNAMED" for package in OPENED),
        *(f"-D{name}={value}" for name, value in properties.items()),
        *("-cp", f"{directory}:{JARS}/*", "Shop", directory / "store", clock),
    ]
    faketime = {
        "LD_PRELOAD": str(library),
        "FAKETIME_TIMESTAMP_FILE": str(clock),
        "FAKETIME_NO_CACHE": "1",
        # The JVM's sleeps and timed waits use the monotonic clock, which must stay real.
        "FAKETIME_DONT_FAKE_MONOTONIC": "1",
        "FAKETIME_FORCE_MONOTONIC_FIX": "0",
    }
    subprocess.run(command, env=os.environ | faketime, cwd=directory, check=True)


def expect_no_machine_details(path: Path, directory: Path) -> None:
    """Exit if a file names this machine, the recording's directory, or an address other than loopback."""
    text = path.read_bytes().decode("latin-1")
    addresses = set(re.findall(r"\b(?:\d{1,3}\.){3}\d{1,3}\b", text)) - {"127.0.0.1"}
    # A short host name can occur in binary fields by chance, so it must be delimited as in a property or in JSON.
    hosts = re.findall(rf'(?<=[\x01"@/]){re.escape(socket.gethostname())}(?=[\x02"@:.])', text)
    if found := [*addresses, *hosts, *re.findall(re.escape(str(directory)), text)]:
        sys.exit(f"error: {path.relative_to(directory)} contains {', '.join(found)}.")


def pack(files: list[Path], directory: Path) -> None:
    """Write the archive, without the owners and modification times of the files."""
    with tarfile.open(ARCHIVE, "w:gz") as archive:
        for path in files:
            entry = tarfile.TarInfo(path.relative_to(directory).as_posix())
            entry.size, entry.mtime = path.stat().st_size, int(BROKER_START.timestamp())
            with path.open("rb") as content:
                archive.addfile(entry, content)


if __name__ == "__main__":
    main()
