"""The installed package, used from a project that has its own jobs/, pipelines/ and schemas/."""

import json
import zipfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from tests.conftest import PROJECT
from tests.engine.runtime.test_spark_submit import follow_the_page
from tests.install.bare_producer import send_without_dependencies
from tests.install.conftest import Installation, users_environment
from tests.install.django_recipe import follow_the_recipe

pytestmark = pytest.mark.install

SAMPLE_MESSAGES, SAMPLE_PENDING = 958, 7
DEMO_MESSAGES, DEMO_PENDING = 703, 2
COMMANDS = """
put_messages --input orders.jsonl --selector pipelines.orders:select --compress-over 4
settings set filterSupportUpload=true
subscribe --group g --topic Installed --filter-class uploaded_filter.py:NotSkipped
dispatch
deliver
dispatch
consume --group g --listener pipelines.orders:listen
query by-key --topic Installed --key first --output json
doctor
"""


def write_commands(installation: Installation, store: str, commands: str) -> None:
    lines = [f"{command} --store {store}\n" for command in commands.strip().splitlines()]
    (installation.project / "commands.txt").write_text("".join(lines))


def check_results(lines: list[dict[str, Any]], delivered: int) -> None:
    results = {line["job"]: line for line in lines if "job" in line}
    assert results["put_messages"]["appended"] == 4
    assert results["deliver"]["delivered"] == delivered
    assert [results["consume"][key] for key in ("consumed", "sent_back", "filtered")] == [2, 1, 1]
    assert [(line["keys"], line["queue_id"]) for line in lines if "queue_offset" in line] == [(["first"], 3)]
    assert results["doctor"]["bad"] == 0


class EveryEngine:
    """Tests for every engine. Each subclass runs in one worker, so each engine is installed once."""

    def test_api_runs_every_stage(
        self, installation: Installation, golden_broker: Callable[[str], Path]
    ) -> None:
        (results,) = installation.run("python", "-m", "jobs.with_api", golden_broker("a"))
        assert results == {
            "imported": SAMPLE_MESSAGES,
            "source_rows": SAMPLE_MESSAGES,
            "appended": 3,
            "consumed": 2,
            "sent_back": 1,
            "bodies": ["accepted", "delayed", "rejected"],
            "spark": installation.engine.spark,
            "java": installation.engine.java,
        }

    def test_every_module_imports(self, installation: Installation) -> None:
        sources = [
            path for name in ("jobs", "pipelines", "schemas") for path in (PROJECT / name).rglob("[a-z]*.py")
        ]
        modules = [
            ".".join(("commitlake", *path.relative_to(PROJECT).with_suffix("").parts)) for path in sources
        ]
        assert installation.run("python", "-c", f"import {', '.join(modules)}; print({{}})") == [{}]

    def test_dags_install(self, installation: Installation, tmp_path: Path) -> None:
        (result,) = installation.run("commitlake", "install_dags", "--to", tmp_path)
        assert result["files"] == sorted(path.name for path in (PROJECT / "dags").iterdir() if path.is_file())
        assert json.loads((tmp_path / "commitlake_install.json").read_text())["home"] == str(
            installation.package
        )

    def test_django_project_sends_and_consumes(self, installation: Installation, tmp_path: Path) -> None:
        installation.install("django>=6.1,<7", "python-dotenv>=1.2,<2", "gunicorn>=27,<28")
        environment = users_environment() | {
            name: str(value) for name, value in installation.variables.items()
        }
        follow_the_recipe(installation.root / "venv" / "bin", tmp_path, environment)


class TestOldest(EveryEngine):
    @pytest.fixture
    def installation(self, oldest: Installation) -> Installation:
        return oldest

    def test_demo_and_spark_submit_run_every_stage(self, oldest: Installation) -> None:
        lines = oldest.run("commitlake", "demo")
        demo = {line["job"]: line for line in reversed(lines)}  # the first of each
        assert (demo["sync"]["status"], demo["tables"]["listed"], demo["tables"]["problems"]) == ("ok", 3, 0)
        # One order's steps in the inferred table, and the statuses in the change feed's table.
        assert [line["rows"] for line in lines if line["job"] == "sql"][-2:] == [3, 4]
        assert demo["import_store"]["messages"] == DEMO_MESSAGES
        assert demo["run_cycle"]["put_messages"]["appended"] == 3
        assert demo["consume"]["consumed"] == 1
        assert "OrderTopic" in (oldest.project / demo["demo"]["report"]).read_text()
        assert (oldest.root / "cache/commitlake/jars/delta-spark_4.2_2.13-4.4.1.jar").exists()

        write_commands(oldest, "demo/store", COMMANDS)
        check_results(
            oldest.run("commitlake", "submit", "--profile", "ticks", "shell", "--file", "commands.txt"),
            delivered=DEMO_PENDING + 1,
        )

    def test_log_store_is_compiled_later_if_the_build_had_no_jdk(
        self, oldest: Installation, tmp_path: Path
    ) -> None:
        assert not (oldest.package / "lib").exists()
        (result,) = oldest.run("commitlake", "install_jars", "--s3", "--to", tmp_path)
        assert "hadoop-aws-3.5.0.jar" in result["jars"]
        assert any(name.startswith("commitlake-logstore") for name in result["jars"])


class TestNewest(EveryEngine):
    @pytest.fixture
    def installation(self, newest: Installation) -> Installation:
        return newest

    def test_cli_runs_every_stage(self, newest: Installation, golden_broker: Callable[[str], Path]) -> None:
        write_commands(newest, "store", f"import_store --from {golden_broker('a')}{COMMANDS}")
        lines = newest.run("commitlake", "shell", "--file", "commands.txt", COMMITLAKE_CLASS_ARCHIVE="auto")
        assert lines[0]["messages"] == SAMPLE_MESSAGES
        check_results(lines, delivered=SAMPLE_PENDING + 1)

        # That first command has started to build the class archive, and install_jars waits for it.
        (directory,) = (newest.root / "cache/commitlake/classes").iterdir()
        (result,) = newest.run("commitlake", "install_jars", "--class-archive")
        assert result["class_archive"] == str(directory / "classes.jsa")
        checks = {line.get("name"): line for line in newest.run("commitlake", "doctor", "--output", "json")}
        assert checks["class archive"]["found"] == f"Java uses {result['class_archive']}"

    def test_plain_spark_submit_follows_the_page(self, newest: Installation, tmp_path: Path) -> None:
        follow_the_page(newest.root / "venv", tmp_path, users_environment() | newest.variables)

    def test_producer_works_without_dependencies(self, newest: Installation, tmp_path: Path) -> None:
        (wheel,) = (newest.root / "dist").glob("*.whl")
        send_without_dependencies(wheel, newest.root / "venv" / "bin" / "commitlake", tmp_path)

    def test_wheel_has_log_store_and_type_marker(self, newest: Installation) -> None:
        assert (newest.package / "py.typed").exists()
        with zipfile.ZipFile(newest.package / "lib" / "commitlake-logstore.jar") as jar:
            assert any(name.endswith("LogStore.class") for name in jar.namelist())
            assert "io/commitlake/json/DecodeJson.class" in jar.namelist()
