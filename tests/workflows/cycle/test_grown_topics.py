"""A cycle names the topics that have grown."""

import pytest

from tests.harness import START_MS

pytestmark = pytest.mark.slow

CONSUMERS = '[groups.g]\ntopic = "now"\nlistener = "tests.monitoring.report.accepting:accept"\n'


@pytest.mark.parametrize("has_groups", [False, True])
def test_topic_grows_once_its_message_can_be_consumed(harness, tmp_path, has_groups):
    one, file = harness(), tmp_path / "consumers.toml"
    file.write_text(CONSUMERS)
    half = {"topic": "open", "transaction": True, "producer_group": "p"}
    one.put(START_MS, {"topic": "now"}, {"topic": "later", "delay_ms": 5_000}, half)
    more = ("--consumers", file) if has_groups else ()
    results = [one.job("run_cycle", START_MS + ms, "--no-maintain", *more).result for ms in (0, 1, 9_000)]
    assert [result.get("grown_topics") for result in results] == [["now"], None, ["later"]]
