"""Run typical commands on a temporary store, so that the JVM loads the classes that the class archive should hold."""

import json
import sys
import tempfile
from pathlib import Path

from commitlake.jobs.launch.cli import run
from commitlake.jobs.launch.session import session
from commitlake.pipelines.engine.runtime.class_archive import CLASS_PATH

NOW_MS = 1_700_000_000_000
MESSAGES = ({"topic": "T", "body": "now", "keys": "k"}, {"topic": "T", "body": "later", "delay_level": 1})


def main(class_path: str) -> None:
    settings = {"spark.master": "local[2]", "spark.driver.memory": "1g", CLASS_PATH: class_path}
    spark = session(
        "commitlake class archive", True, True, has_many_queries=False, keeps_running=False, **settings
    )
    with tempfile.TemporaryDirectory() as directory:
        store, source = f"{directory}/store", Path(directory, "messages.jsonl")
        source.write_text("".join(json.dumps(message) + "\n" for message in MESSAGES), encoding="utf-8")
        _run("create_store", store)
        _run("run_cycle", store, "--input", source, "--now", NOW_MS)
        _run("run_cycle", store, "--now", NOW_MS + 2_000)
        _run("query", store, "by-key", "--topic", "T", "--key", "k")
        # Larger jobs generate code and adapt their plans.
        for name in ("codegen.wholeStage", "codegen.factoryMode", "adaptive.enabled", "shuffle.partitions"):
            spark.conf.unset(f"spark.sql.{name}")
        _run("sql", store, "SELECT topic, count(*) FROM messages GROUP BY topic")
    spark.stop()


def _run(command: str, store: str, *arguments: object) -> None:
    try:
        run([command, "--store", store, *map(str, arguments)])
    except SystemExit as end:
        if end.code:
            raise


if __name__ == "__main__":
    main(sys.argv[1])
