"""Record the Spark jobs and stages that a call runs, in any thread of its application."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

from pyspark.sql import SparkSession


@dataclass(frozen=True)
class Stage:
    """The totals of a stage's tasks.

    Attributes:
        call_site: Spark's name for the stage, such as `collect at copies.py:120`.
        result_bytes: What the tasks returned to the driver: rows that it collects or broadcasts, and a few kilobytes of
            metrics per task.
        cpu_seconds: The time of the tasks' JVM threads, without their Python workers.
        task_seconds: The sum of the tasks' durations.
    """

    call_site: str
    tasks: int
    result_bytes: int
    cpu_seconds: float
    task_seconds: float
    longest_task_seconds: float

    def usable_cores(self, cores: int) -> float:
        """Return how many of these cores the stage can keep busy. It lasts at least as long as its longest task."""
        if not self.longest_task_seconds:
            return 1.0
        return min(max(self.task_seconds / self.longest_task_seconds, 1.0), cores)


@dataclass(frozen=True)
class SparkWork:
    """The number of jobs, and the stages that were not skipped."""

    jobs: int
    stages: tuple[Stage, ...]

    @property
    def widest_tasks(self) -> int:
        return max((stage.tasks for stage in self.stages), default=0)

    @property
    def result_bytes(self) -> int:
        return sum(stage.result_bytes for stage in self.stages)

    @property
    def largest_result(self) -> Stage:
        """The stage that returned the most bytes. Without any stage, an empty one."""
        return max(self.stages, key=lambda stage: stage.result_bytes, default=Stage("", 0, 0, 0, 0, 0))

    def usable_cores(self, cores: int) -> float:
        """Return the speed-up of the tasks on this many cores over one core, if the stages run one after another."""
        seconds = sum(stage.task_seconds / stage.usable_cores(cores) for stage in self.stages)
        return sum(stage.task_seconds for stage in self.stages) / seconds if seconds else 1.0


def spark_work[Result](spark: SparkSession, call: Callable[[], Result]) -> tuple[SparkWork, Result]:
    """Run a call, and return its Spark work and its result."""
    with _status_store(spark) as status:
        result = call()
        spark.sparkContext._jsc.sc().listenerBus().waitUntilEmpty()
        longest = spark.sparkContext._gateway.new_array(spark._jvm.double, 1)
        longest[0] = 1.0
        none = spark._jvm.java.util.ArrayList()
        listed = status.stageList(none, False, True, longest, none).iterator()
        stages = []
        while listed.hasNext():
            if (stage := listed.next()).numCompleteTasks():
                stages.append(_stage(stage))
        return SparkWork(status.jobsList(none).size(), tuple(reversed(stages))), result


@contextmanager
def _status_store(spark: SparkSession) -> Iterator[Any]:
    """Yield a store like the one behind Spark's status API. The application's own may retain only its last job."""
    context, jvm = spark.sparkContext._jsc.sc(), spark._jvm
    settings = jvm.org.apache.spark.SparkConf(False)
    for name in ("Jobs", "Stages", "Tasks"):
        settings.set(f"spark.ui.retained{name}", str(2**31 - 1))
    status = jvm.org.apache.spark.status.AppStatusStore.createLiveStore(settings, jvm.scala.Option.empty())
    listener = status.listener().get()
    context.listenerBus().waitUntilEmpty()
    context.addSparkListener(listener)
    try:
        yield status
    finally:
        context.removeSparkListener(listener)
        status.store().close()


def _stage(data: Any) -> Stage:
    return Stage(
        call_site=data.name(),
        tasks=data.numCompleteTasks(),
        result_bytes=data.resultSize(),
        cpu_seconds=(data.executorCpuTime() + data.executorDeserializeCpuTime()) / 1e9,
        task_seconds=data.executorRunTime() / 1e3,
        longest_task_seconds=data.taskMetricsDistributions().get().executorRunTime().head() / 1e3,
    )
