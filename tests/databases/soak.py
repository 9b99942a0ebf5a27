"""The live part of the soak: record one seed on both databases, replay it under every routing, and verify it live."""

import sys
from dataclasses import replace

from tests.databases.live import Servers
from tests.databases.recording import DIRECTORY
from tests.databases.replay import replay
from tests.databases.scenarios import ENGINES, scenario_named
from tests.databases.verifying import verify_seed


def record_seed(directory, seed):
    with Servers(directory / "servers") as servers:
        names = [f"{engine}-{seed}" for engine in ENGINES]
        return [recording for name in names for recording in servers.record(name, scenario_named(name))]


def verify_live(spark, directory, seed):
    with Servers(directory / "verify" / "servers") as servers:
        return verify_seed(spark, directory / "verify", servers, seed)


def soak_databases(spark, directory, seed, failing_to=DIRECTORY):
    """Return the soak's report. A recording that fails is copied to `failing_to`, where the tests replay it."""
    violations, saved, replays = [], set(), 0
    for recording in record_seed(directory, seed):
        recording.save(directory)
        for routing in recording.routings:
            print(f"Replaying {recording.name}:{routing}:{seed}", file=sys.stderr)
            outcome = replay(
                spark,
                directory / f"{recording.name}-{routing}",
                recording,
                routing,
                seed,
                has_outage=seed % 2 == 1,
            )
            violations += [f"{recording.name}:{routing}:{seed} {each}" for each in outcome.violations]
            replays += 1
            if outcome.violations:
                name = recording.name.replace(".", f"-{routing}.")
                failing = replace(recording, name=name, routings={routing: recording.routings[routing]})
                saved.add(str(failing.save(failing_to)))
    violations += verify_live(spark, directory, seed)
    return {"seed": seed, "replays": replays, "saved": sorted(saved), "violations": violations}
