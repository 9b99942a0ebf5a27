"""After each recorded run, every table equals its database, or is reported if the messages cannot show its contents."""

import re

import pytest

from commitlake.pipelines.lake.feeds.formats.recognition import recognize
from tests.databases.recording import Recording, recorded_names
from tests.databases.replay import replay, replay_together
from tests.lake.marking import has_written_vectors

PROBE_ROUNDS = 3
SEEDED = {name: int(found[1]) for name in recorded_names() if (found := re.match(r"\w+-(\d+)", name))}
# Not all of their messages show the format, so `sync` must recognize their topics by the others.
MIXED_PROBES = ["statement-binlog.canal"]
PROBES = [name for name in recorded_names() if name not in (*SEEDED, *MIXED_PROBES)]


def seeded_cases():
    """Deal the routings to consecutive seeds in turn. The soak replays all of them, and saves one that fails by itself."""
    for name, seed in SEEDED.items():
        routings = sorted(Recording.load(name).routings)
        for routing in routings[(seed - 1) % min(len(routings), 3) :: 3]:
            yield name, routing


@pytest.mark.slow
@pytest.mark.parametrize(("name", "routing"), list(seeded_cases()))
def test_seed(spark, tmp_path, name, routing):
    seed = SEEDED[name]
    violations = replay(
        spark, tmp_path, Recording.load(name), routing, seed, has_outage=seed % 2 == 1
    ).violations
    assert not violations, "\n".join(violations)


@pytest.mark.slow
def test_seed_with_deletion_vectors(spark, tmp_path):
    recording = Recording.load("mysql-1.canal")
    violations = replay(
        spark, tmp_path, recording, "single", 1, PROBE_ROUNDS, rebuild=False, deletion_vectors=True
    ).violations
    assert not violations, "\n".join(violations)
    assert has_written_vectors(tmp_path)


@pytest.mark.slow
@pytest.mark.nightly
@pytest.mark.parametrize("tool", sorted({name.rpartition(".")[2] for name in PROBES}))
def test_probes(spark, tmp_path, tool):
    recordings = [Recording.load(name) for name in PROBES if name.endswith(f".{tool}")]
    violations = replay_together(spark, tmp_path, recordings, "topics-by-key", 1, PROBE_ROUNDS).violations
    assert not violations, "\n".join(violations)


@pytest.mark.slow
@pytest.mark.nightly
@pytest.mark.parametrize("name", MIXED_PROBES)
def test_mixed_probe(spark, tmp_path, name):
    outcome = replay(spark, tmp_path, Recording.load(name), "topics-by-key", 1, PROBE_ROUNDS, rebuild=False)
    assert not outcome.violations, "\n".join(outcome.violations)


@pytest.mark.parametrize("name", PROBES)
def test_sync_recognizes_every_message_of_a_probe(name):
    """`test_probes` names the format, which `sync` finds by itself."""
    recording = Recording.load(name)
    assert {recognize(each.body.encode()) for each in recording.routings["topics-by-key"]} == {recording.tool}
