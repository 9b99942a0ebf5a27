"""The core set and the shards together run every slow and nightly test exactly once."""

import json
import os
import re
from dataclasses import dataclass
from types import SimpleNamespace

import pytest

from tests import changed, prerequisites, shards
from tests.conftest import PROJECT
from tests.shards import CORE, SCENARIOS, assign, select

pytestmark = pytest.mark.quick


@dataclass(frozen=True, order=True)
class Item:
    nodeid: str
    marker: str
    fixturenames: tuple[str, ...] = ()

    def iter_markers(self):
        return [getattr(pytest.mark, self.marker)]

    def get_closest_marker(self, name):
        return name == self.marker


def test_shards_partition_the_long_tests():
    items = [
        Item(f"tests/{folder}/test_{n % 5}.py::test_{n}", marker)
        for folder in ("api", "log")
        for n in range(20)
        for marker in ("quick", "slow", "nightly")
    ]
    chosen = [item for shard in ("core,1/3", "2/3", "3/3") for item in select(items, shard)]
    assert sorted(chosen) == sorted(item for item in items if item.marker != "quick")


def test_default_tests_can_join_a_shard():
    items = [Item(f"tests/log/test_it.py::test_{mark}", mark) for mark in ("quick", "slow", "install")]
    assert [select(items, wanted) for wanted in ("default", "default,1/1")] == [items[:1], items[:2]]


def test_short_test_is_in_the_default_or_the_spark_set():
    plain = Item("tests/test_it.py::test_plain", "quick")
    story, expressions, other = (
        Item(f"tests/test_it.py::test_{mark}", mark, ("spark",)) for mark in ("story", "expressions", "quick")
    )
    items = [plain, story, expressions, other, Item("tests/test_it.py::test_slow", "slow", ("spark",))]
    assert [select(items, wanted) for wanted in ("default", "spark")] == [items[:3], [other]]


@pytest.mark.parametrize(
    ("file", "seconds"),
    [
        ("tests/a/test_1.py", 5),
        ("tests/a/test_new.py", 7),
        ("tests/a/new/test_it.py", 7),
        ("tests/new/test_it.py", 50),
    ],
)
def test_unrecorded_file_takes_the_median_of_the_nearest_folder(monkeypatch, file, seconds):
    recorded = {"a/test_1.py": 5, "a/test_2.py": 7, "a/test_3.py": 90, "ab/test_1.py": 50, "b/test_1.py": 60}
    monkeypatch.setattr(
        shards, "recorded_seconds", lambda: {f"tests/{name}": n for name, n in recorded.items()}
    )
    assert shards.expected_seconds(Item(f"{file}::test_it", "slow")) == seconds


def test_core_set_loads_the_dags():
    item = Item("tests/dags/test_airflow_versions.py::test_installed_dags_load[venv]", "slow")
    assert select([item], "core") == [item]


def test_release_tests_are_in_no_set_but_have_a_target():
    assert select([Item("tests/test_it.py::test_it", "release")], "default,spark,core,1/1,oldest") == []
    marked = (file for file in PROJECT.glob("tests/**/test_*.py") if "mark." + "release" in file.read_text())
    makefile = (PROJECT / "Makefile").read_text()
    assert [file for file in marked if str(file.relative_to(PROJECT)) not in makefile] == []


def test_each_engine_leaves_out_only_the_install_tests_of_the_other():
    classes = ("TestOldest", "TestNewest", "TestAny")
    oldest, newest, other = (
        Item(f"tests/install/test_it.py::{name}::test_it", "install") for name in classes
    )
    items = [oldest, newest, other, Item("tests/test_it.py::test_it", "slow")]
    assert [select(items, engine) for engine in ("oldest", "newest")] == [[oldest, other], [newest, other]]


def test_installers_name_existing_files():
    for script, *arguments in map(str.split, prerequisites.INSTALLERS.values()):
        assert os.access(PROJECT / "scripts" / script, os.X_OK), script
        assert all((PROJECT / each).exists() for each in arguments if "/" in each), arguments


def test_make_prepares_all_jars():
    """`make prepare-slow` has most, and `make databases` the rest."""
    prepared = "".join((PROJECT / name).read_text() for name in ("Makefile", "scripts/databases.sh"))
    jars = [each for each in prerequisites.INSTALLERS.values() if each.startswith("test_jars.sh")]
    assert [each for each in jars if each not in prepared] == []


def test_tests_find_servers_through_their_installers():
    """A path to a server that was not installed for this test exists on a developer's machine, but not in CI."""
    files = (file for folder in ("tests", "benchmarks") for file in (PROJECT / folder).rglob("*.py"))
    naming = [
        file for file in files if re.search(r'"\.(setup|airflow)["/]|\bSETUP /', file.read_text("utf-8"))
    ]
    assert sorted(str(file.relative_to(PROJECT)) for file in naming if file.name != "test_shards.py") == [
        "tests/prerequisites.py",
        "tests/trino/server.py",  # runs only with `make test-trino`
    ]


def test_failed_installer_shows_its_output(monkeypatch, tmp_path):
    (tmp_path / "scripts").mkdir()
    (tmp_path / "scripts" / "fails.sh").write_text("#!/bin/sh\necho no $1 >&2; exit 1")
    (tmp_path / "scripts" / "fails.sh").chmod(0o755)
    monkeypatch.setattr(prerequisites, "PROJECT", tmp_path)
    monkeypatch.setattr(prerequisites, "SETUP", tmp_path)
    monkeypatch.setitem(prerequisites.INSTALLERS, "server", "fails.sh network")
    with pytest.raises(RuntimeError, match="no network"):
        prerequisites.installed("server")


def test_shards_are_balanced():
    assert assign({"a": 1, "b": 2, "c": 3}, 2) == {"c": 1, "b": 2, "a": 2}


def test_long_file_is_cut_into_equal_parts(monkeypatch):
    monkeypatch.setattr(shards, "recorded_seconds", lambda: {"tests/test_long.py": shards.PART_SECONDS / 6})
    items = [Item(f"tests/test_long.py::test_{n}", "slow") for n in range(8)]
    assert [select(items, shard) for shard in ("1/2", "2/2")] == [items[::2], items[1::2]]


def test_one_long_test_outweighs_many_short_ones(monkeypatch):
    seconds = {"tests/test_soak.py": 900} | {f"tests/test_{n}.py": 10 for n in range(20)}
    monkeypatch.setattr(shards, "recorded_seconds", lambda: seconds)
    soak = Item("tests/test_soak.py::test_soak", "slow")
    others = [Item(f"tests/test_{n}.py::test_it", "slow") for n in range(20)]
    assert [select([*others, soak], shard) for shard in ("1/2", "2/2")] == [[soak], others]


def test_recording_updates_only_the_files_that_ran(monkeypatch, tmp_path):
    file = tmp_path / "seconds.json"
    file.write_text('{"a.py": 1, "b.py": 2}')
    monkeypatch.setattr(shards, "SECONDS_FILE", file)
    phases = [("a.py::one", 10), ("a.py::one", 4), ("a.py::two", 6)]
    shards.record_seconds(SimpleNamespace(nodeid=nodeid, duration=seconds) for nodeid, seconds in phases)
    assert json.loads(file.read_text()) == {"a.py": 10, "b.py": 2}


def test_recorded_files_exist():
    assert [file for file in shards.recorded_seconds() if not (PROJECT / file).exists()] == []


def test_unknown_shard_is_rejected():
    with pytest.raises(pytest.UsageError):
        select([], "4/3")


@pytest.mark.parametrize("prefix", [*CORE, *shards.NOT_CORE, *SCENARIOS])
def test_core_entry_exists(prefix):
    path, _, test = prefix.partition("::")
    assert (PROJECT / path).exists()
    assert not test or f"def {test.partition('[')[0]}" in (PROJECT / path).read_text()


def test_scenario_is_in_the_core_set_even_if_nightly():
    scenario, other = Item(SCENARIOS[0], "nightly"), Item("tests/api/test_store.py::test_it", "nightly")
    assert select([scenario, other], "core") == [scenario]


@pytest.mark.parametrize(
    ("file", "tests"),
    [
        ("pipelines/maintenance/retention/operation.py", ("tests/maintenance/retention/",)),
        (
            "pipelines/maintenance/erase/purge.py",
            (
                "tests/brokers/archive/test_erasure.py",
                "tests/brokers/archive/test_upsert_targets.py",
                "tests/combined/",
                "tests/maintenance/erase/",
                "tests/s3/test_erase.py",
            ),
        ),
        ("pipelines/storage/provisioning/create.py", ("tests/storage/", *changed.EVERY_FEATURE)),
        (
            "pipelines/storage/store/commit.py",
            ("tests/s3/", "tests/scenarios/", "tests/storage/store/", *changed.EVERY_FEATURE),
        ),
        (
            "pipelines/lake/feeds/ordering/canal/event_order.py",
            ("tests/databases/test_replays.py", "tests/lake/feeds/"),
        ),
        (
            "pipelines/lake/feeds/rounds.py",
            (
                "tests/databases/test_replays.py::test_seed[mysql-1.",
                "tests/databases/test_replays.py::test_seed[postgres-1.",
                "tests/databases/test_replays.py::test_seed_with_deletion_vectors",
                "tests/lake/feeds/",
                "tests/storage/store/test_formats.py",
                "tests/workflows/sync/test_kills.py",
            ),
        ),
        ("pipelines/errors.py", ("tests/",)),
        ("jobs/launch/cli.py", changed.EVERY_FEATURE),
    ],
)
def test_changed_source_selects_its_tests_and_the_source_checks(file, tests):
    assert set(changed.covering_tests([file])) == {*tests, *changed.SOURCE_CHECKS}


@pytest.mark.parametrize(
    ("file", "tests"),
    [
        ("tests/s3/test_erase.py", ("tests/s3/test_erase.py",)),
        ("tests/databases/canal/pom.xml", ("tests/databases/",)),
        ("requirements/runtime.txt", ("tests/",)),
        ("tests/shard_seconds.json", ()),
        ("CHANGELOG.md", ()),
    ],
)
def test_other_changed_file_selects_its_tests(file, tests):
    assert changed.covering_tests([file]) == tests


def test_test_module_selects_its_folder_and_its_importers():
    assert {"tests/soak/", "tests/s3/test_soak.py"} <= {*changed.covering_tests(["tests/soak/journal.py"])}
    assert "tests/" in changed.covering_tests(["tests/model/log.py"])  # through tests/harness.py


@pytest.mark.parametrize("part", ["operation.py", "targets/target.py", "topics/refresh.py"])
@pytest.mark.parametrize(
    "test",
    [
        "tests/workflows/sync/test_kills.py",
        "tests/workflows/sync/test_sync.py",
        "tests/maintenance/erase/test_erase.py",
        "tests/s3/test_erase.py",
        "tests/storage/store/test_formats.py",
    ],
)
def test_lake_selects_the_sync_erasure_and_upgrade_tests(part, test):
    assert (PROJECT / test).exists()
    assert test.startswith(changed.covering_tests([f"pipelines/lake/{part}"]))


@pytest.mark.parametrize("part", changed.FEED_PARTS)
def test_feed_part_and_its_tests_exist(part):
    assert (PROJECT / changed.FEEDS / part).is_dir()
    for path, _, test in (prefix.partition("::") for prefix in changed.FEED_PARTS[part]):
        assert f"def {test.partition('[')[0]}" in (PROJECT / path).read_text()


def test_other_tests_exist():
    prefixes = {prefix for source, tests in changed.OTHER_TESTS.items() for prefix in (source, *tests)}
    prefixes |= {
        *changed.SHARED,
        *changed.SOURCE_CHECKS,
        *(each.partition("::")[0] for each in changed.EVERY_FEATURE),
    }
    assert [prefix for prefix in prefixes if not any(PROJECT.glob(f"{prefix}*"))] == []


@pytest.mark.parametrize("file", ["engine/plugins/isolation.py", "messaging/consume/offsets/tracker.py"])
@pytest.mark.parametrize("test", ["messaging/consume/test_consume.py", "workflows/cycle/test_service.py"])
def test_consumer_code_selects_the_consumer_tests(file, test):
    assert f"tests/{test}".startswith(changed.covering_tests([f"pipelines/{file}"]))


@pytest.mark.parametrize("commit", ["no-such-commit", ""])
def test_unknown_commit_is_rejected(commit):
    with pytest.raises(pytest.UsageError, match=f"is '{commit}'"):
        changed.files_since(commit)


def test_workflow_runs_every_shard():
    core, *numbered = re.findall(r"SHARD=(\S+)", (PROJECT / ".github/workflows/ci.yml").read_text())
    assert core == "core"
    assert numbered == [f"{n + 1}/{len(numbered)}" for n in range(len(numbered))] != []
