"""`make demo`: run `commitlake demo`, then shut the JVM down cleanly so that it can write its class archive."""

import shutil
from pathlib import Path

from share_classes import end_jvm

from commitlake.jobs.launch.cli import run

if __name__ == "__main__":
    shutil.rmtree(Path(__file__).resolve().parent.parent / "demo", ignore_errors=True)
    run(["demo"])
    print("\nRun `source .venv/bin/activate` to put commitlake on the PATH.", flush=True)
    end_jvm()
