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


@pytest.mark.parametrize("more", [(), ("--every", 1, "--for", 0)], ids=["once", "repeating"])
def test_grown_since_includes_the_work_of_other_jobs(harness, more):
    one = harness()

    def cycle(since):
        result = one.job("run_cycle", START_MS, "--no-maintain", "--grown-since", since, *more).result
        return result.get("grown_topics"), result["dispatch"]["dispatched_to"]

    one.put(START_MS, {"topic": "first"})
    topics, offset = cycle(10**9)  # as after a truncation
    assert topics == ["first"]
    one.put(START_MS, {"topic": "second"})
    one.job("dispatch", START_MS)
    topics, offset = cycle(offset)
    assert (topics, cycle(offset)) == (["second"], (None, offset))
