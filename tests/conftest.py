"""Shared fixtures: one Spark session, stores copied from templates, and in-process CLI runs."""

import fcntl
import hashlib
import json
import os
import shutil
import time
from collections import Counter
from collections.abc import Callable, Generator, Iterator
from contextlib import contextmanager
from dataclasses import asdict, dataclass
from itertools import chain, count
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
from pyspark.sql import SparkSession

from commitlake.pipelines.brokers.broker_files import survey
from commitlake.pipelines.engine.runtime.log_listing import enable_incremental_listing
from commitlake.pipelines.engine.runtime.profiles import LOCAL_PROFILE, read_settings
from commitlake.pipelines.messaging.inputs import messages as inputs
from commitlake.pipelines.storage.store.commit import commit
from commitlake.pipelines.storage.store.plan import Plan
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.schemas import STORE_SETTINGS
from tests import changed, draw, shards
from tests.paths import PROJECT

# The Spark settings that control query execution, and that test.conf switches off.
ENGINE = ("spark.sql.codegen.wholeStage", "spark.sql.codegen.factoryMode", "spark.sql.adaptive.enabled")
TEST_SETTINGS_FILE = PROJECT / "spark-conf" / "test.conf"
os.environ["COMMITLAKE_SPARK_CONF"] = str(TEST_SETTINGS_FILE)
# Binds every Spark process of a test to loopback, including its UI, whichever profile it uses.
os.environ["SPARK_LOCAL_IP"] = "127.0.0.1"
# Processes that tests start use the class archive from `make setup`, and never build their own.
os.environ["COMMITLAKE_CLASS_ARCHIVE"] = "read-only"

# Subprocess JVMs are short-lived and start a third faster without the C2 compiler. Every Java launcher reads this
# variable, so it also reaches spark-submit, cluster workers and Airflow tasks.
JAVA_OPTIONS = "JDK_JAVA_OPTIONS"
QUICK_START = "-XX:TieredStopAtLevel=1 -XX:ReservedCodeCacheSize=240m -XX:MetaspaceSize=400m"
# They would all verify the same classes again. The suite's own JVM and those of the install tests do verify them.
os.environ[JAVA_OPTIONS] = f"{QUICK_START} -XX:+UnlockDiagnosticVMOptions -XX:-BytecodeVerificationRemote"
# The suite's own JVM gets the C2 compiler if the selected tests take longer than this.
LONG_RUN_SECONDS = 600

# The only skip reasons allowed in CI. A test that lacks a server installs it, with tests/prerequisites.py.
ALLOWED_SKIPS = ("needs Linux", draw.OUT_OF_TIME)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--shard", help=f"the sets to run, separated by commas: {shards.SET_NAMES}")
    parser.addoption("--draw-seed", type=int, help="run slow tests that are drawn at random with this seed")
    parser.addoption("--draw-minutes", type=int, help="with --draw-seed, the time budget on two workers")
    parser.addoption(
        "--changed-since", metavar="COMMIT", help="run only the tests of the packages that differ from COMMIT"
    )
    parser.addoption(
        "--model-seed", type=int, help="run the delay and consumer models for longer, with this seed"
    )
    parser.addoption(
        "--record-seconds",
        action="store_true",
        help="with --shard, update the durations that size shards and draws",
    )


def pytest_configure(config: pytest.Config) -> None:
    if config.getoption("--record-seconds") and not config.getoption("--shard"):
        raise pytest.UsageError("--record-seconds needs --shard")
    seed, minutes = config.getoption("--draw-seed"), config.getoption("--draw-minutes")
    if (seed is None) != (minutes is None) or (minutes is not None and minutes < 1):
        raise pytest.UsageError("a draw needs both --draw-seed and --draw-minutes, which must be at least 1")


def pytest_report_header(config: pytest.Config) -> str | None:
    if (seed := config.getoption("--draw-seed")) is not None:
        commits = len(changed.files_of_last_commits(draw.RECENT_COMMITS))
        command = f"make test-draw SEED={seed} MINUTES={config.getoption('--draw-minutes')}"
        return f"random draw, weighted by the changes of {commits} commits; reproduce with `{command}`"
    if (since := config.getoption("--changed-since")) is None:
        return None
    prefixes = changed.covering_tests(changed.files_since(since))
    return f"tests of the changes since {since}: {', '.join(prefixes) or 'none'}"


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter, config: pytest.Config) -> None:
    if config.getoption("--record-seconds") and not hasattr(config, "workerinput"):
        reports = chain.from_iterable(terminalreporter.stats.values())
        ran = (report for report in reports if isinstance(report, pytest.TestReport))
        shards.record_seconds(report for report in ran if shards.LONG_MARKS & {*report.keywords})


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Select tests, then order them: private APIs first, then the longest files, which balances the two workers."""
    collected = list(items)
    if (wanted := config.getoption("--shard")) is not None:
        items[:] = shards.select(items, wanted)
    if (seed := config.getoption("--draw-seed")) is not None:
        changes = [
            changed.covering_tests(files) for files in changed.files_of_last_commits(draw.RECENT_COMMITS)
        ]
        items[:] = draw.draw(items, seed, config.getoption("--draw-minutes"), changes)
    if (since := config.getoption("--changed-since")) is not None:
        prefixes = changed.covering_tests(changed.files_since(since))
        items[:] = [item for item in items if item.nodeid.startswith(prefixes)]
    config.hook.pytest_deselected(items=list({*collected} - {*items}))
    length = Counter[Path]()
    for item in items:
        if item.nodeid.startswith(shards.SCENARIOS) and "production_engine" not in item.fixturenames:
            item.fixturenames.insert(0, "production_engine")
        length[item.path] += shards.expected_seconds(item)
    # A scenario's engine settings stay in effect for the rest of its file.
    items.sort(key=lambda item: item.nodeid.startswith(shards.SCENARIOS))
    items.sort(key=lambda item: (item.path.parent.name != "private_apis", -length[item.path], item.path))


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    """End a draw by DRAW_DEADLINE, in epoch seconds, which .ci/run sets."""
    deadline, is_draw = os.environ.get("DRAW_DEADLINE"), item.config.getoption("--draw-seed") is not None
    if deadline and is_draw and draw.is_out_of_time(item, int(deadline) - time.time()):
        pytest.skip(draw.OUT_OF_TIME)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport() -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    if os.environ.get("CI") == "true" and report.skipped and not hasattr(report, "wasxfail"):
        reason = str(report.longrepr[2] if isinstance(report.longrepr, tuple) else report.longrepr)
        if not reason.endswith(ALLOWED_SKIPS):
            report.outcome, report.longrepr = "failed", f"skipped, which fails in CI: {reason}"
    return report


@pytest.fixture(scope="session")
def spark(request: pytest.FixtureRequest) -> SparkSession:
    from commitlake.jobs.launch.session import session

    with pytest.MonkeyPatch.context() as patch:
        patch.setenv(JAVA_OPTIONS, QUICK_START)
        if sum(map(shards.expected_seconds, request.session.items)) > LONG_RUN_SECONDS:
            patch.delenv(JAVA_OPTIONS)
        spark = session("commitlake tests")
    enable_incremental_listing(
        spark
    )  # Without a JDK this warns once, which must not land in a test's stderr.
    return spark


@pytest.fixture(scope="module")
def production_engine(spark: SparkSession) -> Iterator[None]:
    """Enable code generation and adaptive execution, which users have and test.conf disables for speed."""
    with production_settings(spark):
        yield


@contextmanager
def production_settings(spark: SparkSession) -> Iterator[None]:
    production, testing = read_settings(LOCAL_PROFILE), read_settings(TEST_SETTINGS_FILE)
    switched_off = {name: testing[name] for name in ENGINE}
    before = {name: spark.conf.get(name) for name in switched_off}
    for name in switched_off:
        spark.conf.unset(name)
    spark_defaults = {name: spark.conf.get(name) for name in switched_off}
    engine = {name: production.get(name, spark_defaults[name]) for name in switched_off}
    assert all(engine[name] != value for name, value in switched_off.items())
    for name, value in engine.items():
        spark.conf.set(name, value)
    yield
    assert {name: spark.conf.get(name) for name in engine} == engine, "jobs leave the session as it is"
    for name, value in before.items():
        spark.conf.set(name, value)


@pytest.fixture
def seed_and_steps(request: pytest.FixtureRequest) -> tuple[int, int]:
    """The random history of the delay and consumer models: a short one, or the soak's."""
    seed = request.config.getoption("--model-seed")
    return (1, 10) if seed is None else (seed, 60)


MadeOnce = Callable[[str, Callable[[Path], object]], Path]


@pytest.fixture(scope="session")
def made_once(tmp_path_factory: pytest.TempPathFactory) -> MadeOnce:
    """`made_once(name, make)` returns a directory that `make` fills once per run, across processes. Do not modify it."""
    own = tmp_path_factory.getbasetemp()
    # Each xdist worker has its own directory under a shared parent.
    shared = (own.parent if "PYTEST_XDIST_WORKER" in os.environ else own) / "made-once"
    shared.mkdir(exist_ok=True)

    def filled(name: str, make: Callable[[Path], object]) -> Path:
        directory, done = shared / name, shared / f"{name}.done"
        with (shared / f"{name}.lock").open("w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            if not done.exists():
                shutil.rmtree(directory, ignore_errors=True)  # left by a failed attempt
                directory.mkdir()
                make(directory)
                done.touch()
        return directory

    return filled


@pytest.fixture(scope="session")
def store_template(spark: SparkSession, made_once: MadeOnce) -> Callable[..., Path]:
    """Return the directory of an empty store with these settings. Creating one takes seconds, so it is cached."""

    def make(directory: Path, **settings: str) -> None:
        if settings:
            shutil.copytree(template(), directory / "store")
            store = StoreTables(spark, str(directory / "store"))
            rows = spark.createDataFrame(sorted(settings.items()), STORE_SETTINGS.columns)
            commit(store, lambda at: Plan((at.replace(STORE_SETTINGS, rows),)))
        else:
            created = run_job(["create_store", "--store", str(directory / "store"), "--quiet"])
            assert created.exit_status == 0, created

    def template(**settings: str) -> Path:
        name = f"template-{digest_of(sorted(settings.items()))}"
        return made_once(name, lambda directory: make(directory, **settings)) / "store"

    return template


@pytest.fixture
def new_store(
    spark: SparkSession, store_template: Callable[..., Path], tmp_path: Path
) -> Callable[..., StoreTables]:
    """Return a function that creates an empty store with the given settings."""
    numbers = count(1)

    def fresh(**settings: str) -> StoreTables:
        directory = tmp_path / f"store{next(numbers)}"
        shutil.copytree(store_template(**settings), directory)
        return StoreTables(spark, str(directory))

    return fresh


@pytest.fixture
def store(new_store: Callable[..., StoreTables]) -> StoreTables:
    return new_store()


@pytest.fixture(scope="session")
def golden_broker(made_once: MadeOnce) -> Callable[[str], Path]:
    """storePathRootDir of store a or b, unpacked once; read only."""

    def unpack(name: str, directory: Path) -> None:
        shutil.unpack_archive(PROJECT / "tests" / "data" / f"store-{name}.tar.gz", directory)

    return lambda name: made_once(f"broker-{name}", lambda directory: unpack(name, directory)) / "store"


@pytest.fixture(scope="session")
def golden(spark: SparkSession, made_once: MadeOnce) -> Callable[[str], StoreTables]:
    """Return a read-only, dispatched store with a real broker's messages."""
    from tests.reading.query.golden import golden_store

    def store(name: str) -> StoreTables:
        made = made_once(f"golden-{name}", lambda directory: golden_store(spark, name, directory / "store"))
        return StoreTables(spark, str(made / "store"))

    return store


@pytest.fixture(scope="session")
def golden_a(golden: Callable[[str], StoreTables]) -> StoreTables:
    return golden("a")


@pytest.fixture(params=["on the driver", pytest.param("on executors", marks=pytest.mark.slow)])
def on_driver_and_executors(request: pytest.FixtureRequest) -> Iterator[None]:
    """Run a test twice: reading its input or broker log on the driver, and on the executors."""
    if request.param == "on the driver":
        yield
        return
    with (
        patch.object(survey, "BYTES_ON_THE_DRIVER", 0),
        patch.object(inputs, "SHORT_BYTES", 0),
    ):
        yield


@pytest.fixture(scope="session")
def imported_broker(
    spark: SparkSession, golden_broker: Callable[[str], Path], made_once: MadeOnce
) -> Callable[[str], tuple[Path, JobRun]]:
    """Return the read-only import of store a or b, made with its broker.conf and the production engine settings."""
    from tests.brokers.broker_files.conftest import GOLDEN_CONF

    def make(name: str, directory: Path) -> None:
        conf = directory / "broker.conf"
        conf.write_text(GOLDEN_CONF)
        arguments = ["--store", str(directory / "store"), "--from", str(golden_broker(name))]
        # Store a is read on the driver and store b on the executors, to cover both paths.
        limit = {"a": survey.BYTES_ON_THE_DRIVER, "b": 0}[name]
        with production_settings(spark), patch.object(survey, "BYTES_ON_THE_DRIVER", limit):
            run = run_job(["import_store", *arguments, "--broker-conf", str(conf)])
        assert run.exit_status == 0, run.stderr
        run.save(directory / "run.json")

    def imported(name: str) -> tuple[Path, JobRun]:
        made = made_once(f"imported-{name}", lambda directory: make(name, directory))
        return made / "store", JobRun.load(made / "run.json")

    return imported


@pytest.fixture(scope="session")
def dispatched_broker(
    spark: SparkSession, imported_broker: Callable[[str], tuple[Path, JobRun]], made_once: MadeOnce
) -> Callable[[str], StoreTables]:
    """Return store a or b, imported and dispatched with the production engine settings. Read-only."""

    def make(name: str, directory: Path) -> None:
        shutil.copytree(imported_broker(name)[0], directory / "store")
        with production_settings(spark):
            run = run_job(["dispatch", "--store", str(directory / "store")])
        assert run.exit_status == 0, run.stderr

    def dispatched(name: str) -> StoreTables:
        made = made_once(f"dispatched-{name}", lambda directory: make(name, directory))
        return StoreTables(spark, str(made / "store"))

    return dispatched


@dataclass
class JobRun:
    """The outcome of a command: exit status, result line, earlier stdout lines and stderr."""

    exit_status: int
    result: dict[str, Any]
    lines: list[str]
    stderr: str

    def save(self, path: Path) -> None:
        path.write_text(json.dumps(asdict(self)))

    @classmethod
    def load(cls, path: Path) -> JobRun:
        return cls(**json.loads(path.read_text()))


def run_job(arguments: list[str]) -> JobRun:
    """Run `commitlake …` in this process, in the suite's session."""
    import contextlib
    import io

    from commitlake.jobs.launch.cli import run

    out, err = io.StringIO(), io.StringIO()
    exit_status = 0
    with contextlib.redirect_stdout(out), contextlib.redirect_stderr(err):
        try:
            run(arguments)
        except SystemExit as leave:
            exit_status = int(leave.code or 0)
    lines = out.getvalue().splitlines()
    result = json.loads(lines[-1]) if lines and lines[-1].startswith("{") else {}
    return JobRun(exit_status, result, lines[:-1], err.getvalue())


@pytest.fixture
def commitlake(spark: SparkSession) -> Callable[..., JobRun]:
    """Run a command in process, as in `commitlake("dispatch", "--store", uri)`."""
    return lambda *arguments: run_job([str(argument) for argument in arguments])


@pytest.fixture
def harness(
    commitlake: Callable[..., JobRun],
    new_store: Callable[..., StoreTables],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> Callable[..., Any]:
    """`harness(messageDelayLevel="1s 5s")` returns a StoreHarness over a new store with these settings."""
    from tests.harness import StoreHarness

    # Skip the commit to job_runs, which has its own tests and cannot fail a job.
    monkeypatch.setattr("commitlake.jobs.launch.job.record_run", lambda *_: None)

    return lambda **settings: StoreHarness(commitlake, new_store(**settings), tmp_path)


@pytest.fixture
def prepared(
    spark: SparkSession,
    commitlake: Callable[..., JobRun],
    harness: Callable[..., Any],
    store_template: Callable[..., Path],
    made_once: MadeOnce,
    tmp_path: Path,
) -> Callable[..., Any]:
    """`prepared(build, *arguments, **settings)` returns a StoreHarness over its own copy of a shared store.

    `build(harness, *arguments)` fills a new store with these settings, once per run. It must be a module's function whose
    effect depends only on its arguments, so call `prepared` before patching anything. Files that `build` leaves beside the
    store are copied too.
    """
    from tests.harness import StoreHarness

    numbers = count(1)

    def open_store(directory: Path) -> StoreHarness:
        return StoreHarness(commitlake, StoreTables(spark, str(directory / "store")), directory)

    def copy(build: Callable[..., object], *arguments: object, **settings: str) -> StoreHarness:
        assert build.__qualname__.isidentifier(), (
            f"{build.__qualname__} may depend on more than its arguments"
        )

        def make(directory: Path) -> None:
            shutil.copytree(store_template(**settings), directory / "store")
            build(open_store(directory), *arguments)

        name = f"{build.__name__}-{digest_of(build.__module__, arguments, sorted(settings.items()))}"
        return open_store(shutil.copytree(made_once(name, make), tmp_path / f"prepared{next(numbers)}"))

    return copy


def digest_of(*values: object) -> str:
    return hashlib.sha256(repr(values).encode()).hexdigest()[:16]


def write_jsonl(path: Path, rows: list[dict[str, Any]]) -> Path:
    path.write_text("".join(json.dumps(row, ensure_ascii=False) + "\n" for row in rows), encoding="utf-8")
    return path


@pytest.fixture(scope="session")
def real_broker(spark: SparkSession, made_once: MadeOnce) -> Callable[[str], Any]:
    """`real_broker("4.9.7-plain")`: a recorded broker's files and answers, and its store, imported once."""
    from tests.brokers.broker_files.real_brokers import RealBroker

    return lambda name: RealBroker(spark, made_once, name)
