"""After each recorded run, every table equals its database, or is reported if the messages cannot show its contents."""

import re

import pytest

from tests.databases.recording import Recording, recorded_names
from tests.databases.replay import replay
from tests.lake.marking import has_written_vectors

pytestmark = pytest.mark.slow

PROBE_ROUNDS = 3
SEEDED = {name: int(found[1]) for name in recorded_names() if (found := re.match(r"\w+-(\d+)", name))}


def seeded_cases():
    """Deal the routings to consecutive seeds in turn. The soak replays all of them, and saves one that fails by itself."""
    for name, seed in SEEDED.items():
        routings = sorted(Recording.load(name).routings)
        for routing in routings[(seed - 1) % min(len(routings), 3) :: 3]:
            yield name, routing


@pytest.mark.parametrize(("name", "routing"), list(seeded_cases()))
def test_seed(spark, tmp_path, name, routing):
    violations = replay(spark, tmp_path, Recording.load(name), routing, SEEDED[name]).violations
    assert not violations, "\n".join(violations)


def test_seed_with_deletion_vectors(spark, tmp_path):
    recording = Recording.load("mysql-1.canal")
    violations = replay(
        spark, tmp_path, recording, "single", 1, PROBE_ROUNDS, rebuild=False, deletion_vectors=True
    ).violations
    assert not violations, "\n".join(violations)
    assert has_written_vectors(tmp_path)


@pytest.mark.nightly
@pytest.mark.parametrize("name", [name for name in recorded_names() if name not in SEEDED])
def test_probe(spark, tmp_path, name):
    outcome = replay(spark, tmp_path, Recording.load(name), "topics-by-key", 1, PROBE_ROUNDS, rebuild=False)
    assert not outcome.violations, "\n".join(outcome.violations)
