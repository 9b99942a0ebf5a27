"""Bulk steps spread over the cluster, and neither their jobs nor what they return to the driver grow with the messages."""

import sys
from collections.abc import Iterator, Mapping
from dataclasses import dataclass

import pytest
from pyspark import SparkContext
from pyspark.sql import SparkSession

from benchmarks.driver_share import STEPS, Workload, run_steps
from benchmarks.peer.spark_work import SparkWork, spark_work

pytestmark = pytest.mark.slow

FEWER_MESSAGES, MORE_MESSAGES = 4_000, 12_000
FEW_CORES, MANY_CORES = 2, 16
MAX_BYTES_PER_MESSAGE = 10
APPENDING_STEPS = (
    "put",
    "deliver",
    "send_back",
    "deliver_retries",
    "dead_letters",
    "redrive",
    "check",
    "end",
)
THRESHOLDS = {
    # Both sizes take the paths for large work.
    "FEW_COPIES": 100,
    "FEW_REQUESTS": 100,
    "MAX_KEY_BYTES": 0,
    "MAX_WHOLE_ROWS": 0,
    "RETURNED_FAILURES_BYTES": 0,
    "SMALL_INPUT_BYTES": 0,
    "SMALL_ROWS": 1_000,
    # Both have work for every core.
    "MIN_SPLIT_ROWS": 200,
    "MIN_TASK_BYTES": 1_024,
    "SAMPLES_PER_SPLIT": 2,
    # A consumer needs one batch, however slow the machine is.
    "COMMIT_SECONDS": 600.0,
}


@dataclass(frozen=True)
class Runs:
    """The work of each step. `narrow` has FEW_CORES and `large` has MORE_MESSAGES; otherwise they are like `base`."""

    base: Mapping[str, SparkWork]
    narrow: Mapping[str, SparkWork]
    large: Mapping[str, SparkWork]


@pytest.fixture(scope="module")
def runs(spark: SparkSession, production_engine: None, tmp_path_factory: pytest.TempPathFactory) -> Runs:
    directory = tmp_path_factory.mktemp("driver-share")
    with pytest.MonkeyPatch.context() as patches:
        for name, value in THRESHOLDS.items():
            modules = [*modules_with(name)]
            assert modules, f"no module has {name}"
            for module in modules:
                patches.setattr(module, name, value)

        def run(messages: int, cores: int, steps: tuple[str, ...]) -> dict[str, SparkWork]:
            patches.setattr(SparkContext, "defaultParallelism", cores)
            return dict(
                run_steps(Workload(spark, directory / f"{messages}-{cores}", messages), steps, spark_work)
            )

        return Runs(
            base=run(FEWER_MESSAGES, MANY_CORES, (*STEPS,)),
            narrow=run(FEWER_MESSAGES, FEW_CORES, APPENDING_STEPS),
            large=run(MORE_MESSAGES, MANY_CORES, (*STEPS,)),
        )


def modules_with(constant: str) -> Iterator[object]:
    """Yield the module that defines a constant, and those that have imported it."""
    for name, module in [*sys.modules.items()]:
        if name.startswith("commitlake.pipelines.") and constant in vars(module):
            yield module


def bytes_by_call_site(work: SparkWork) -> dict[str, int]:
    """Return the most bytes that one stage of each call site has returned."""
    stages = sorted(work.stages, key=lambda stage: stage.result_bytes)
    return {stage.call_site: stage.result_bytes for stage in stages}


def test_tasks_grow_with_the_parallelism(runs: Runs) -> None:
    tasks = {step: (runs.narrow[step].widest_tasks, runs.base[step].widest_tasks) for step in APPENDING_STEPS}
    assert {step: (few, many) for step, (few, many) in tasks.items() if many <= few} == {}


def test_jobs_do_not_grow_with_the_messages(runs: Runs) -> None:
    jobs = {step: (runs.base[step].jobs, runs.large[step].jobs) for step in STEPS}
    # In a query of dozens of stages, adaptive planning can choose one more or less.
    assert {step: (fewer, more) for step, (fewer, more) in jobs.items() if more > fewer * 1.05} == {}


def test_no_stage_returns_over_ten_bytes_per_further_message(runs: Runs) -> None:
    growth = {}
    for step in STEPS:
        before = bytes_by_call_site(runs.base[step])
        for call_site, size_bytes in bytes_by_call_site(runs.large[step]).items():
            growth[step, call_site] = (size_bytes - before.get(call_site, 0)) / (
                MORE_MESSAGES - FEWER_MESSAGES
            )
    assert max(growth.values()) > 0, "a put returns the size of each record"
    assert {stage: each for stage, each in growth.items() if each > MAX_BYTES_PER_MESSAGE} == {}
