"""Find a scenario by its name."""

from tests.databases.probes import PROBES
from tests.databases.work import MySqlWork, PostgresWork

ENGINES = {"mysql": MySqlWork, "postgres": PostgresWork}


def scenario_named(name):
    """Return a probe, or the generated work of a name such as `mysql-7`."""
    if name in PROBES:
        return PROBES[name]
    engine, _, seed = name.partition("-")
    if engine not in ENGINES or not seed.isdigit():
        raise ValueError(
            f"Unknown scenario {name!r}. Expected mysql-SEED, postgres-SEED or one of {', '.join(PROBES)}."
        )

    def generated(run):
        work = ENGINES[engine](run, int(seed))
        work.start()
        work.carry_out()

    return generated
