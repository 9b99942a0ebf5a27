"""A service that starts with a refused input runs its other steps, and reads the input again."""

from contextlib import nullcontext

import pytest

from commitlake.pipelines.workflows.repeating import runner
from tests.harness import START_MS
from tests.messaging.produce.puts import put
from tests.messaging.produce.test_repeated_files import overwrite


@pytest.mark.slow
def test_rewritten_input_does_not_prevent_a_restart(harness, tmp_path, monkeypatch):
    store, landing, successes = harness(), tmp_path / "landing", []
    overwrite(landing, "a", "b", delay_level=1)
    put(store, landing)
    overwrite(landing, "a", "b", "late", delay_level=1)

    def two_ticks(_, run, tick, is_idle):
        tick()
        overwrite(landing, "late")
        tick()

    monkeypatch.setattr("commitlake.pipelines.workflows.repeating.schedule.Schedule.repeat", two_ticks)
    monkeypatch.setattr(
        runner, "serve_metrics", lambda *_, **__: nullcontext(lambda ok, _: successes.append(ok))
    )
    store.job("run_cycle", START_MS + 10_000, "--every", 1, "--input", landing)
    assert successes[:2] == [False, True]
    assert [bytes(row.body) for row in store.rows() if row.topic == "T"] == [b"a", b"b", b"late"]
