"""Generate the steps of a run, one per day. The caller applies each to the model before it takes the next."""

from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import replace
from random import Random

from tests.model.deployment import Deployment
from tests.model.operations import OPERATIONS
from tests.model.operations.base import Operation, Outcome

BY_NAME = {each.name: each for each in OPERATIONS}
KILL_RATE, VARIANT_DRAWS = 0.25, 50
# An operation is this many times less likely for each time that it has run more often than another.
REPEAT_PENALTY = 4


def random_steps(model: Deployment, seed: int, count: int) -> Iterator[Operation]:
    """Yield random operations with random arguments, and kill some."""
    chance, counts = Random(seed), Counter()
    for _ in range(count):
        model.day += 1
        least = min(counts[each] for each in OPERATIONS)
        weights = [REPEAT_PENALTY ** -min(counts[each] - least, 3) for each in OPERATIONS]
        step = None
        while step is None:
            step = chance.choices(OPERATIONS, weights)[0].choose(model, chance)
        counts[type(step)] += 1
        yield _killed(step, chance) if chance.random() < KILL_RATE and step.can_be_killed else step


def scripted_steps(model: Deployment, seed: int, script: str) -> Iterator[Operation]:
    """Yield the operations that a script names, with random arguments. A word that ends in `!` is killed.

    `name:variant` asks for arguments with that `Operation.variant`.

    Each step has its own random numbers, so adding one leaves the choices of other operations alone.

    Raises:
        ValueError: If a step cannot run or would have nothing to do, since it would then cover nothing.
    """
    counts = Counter()
    for word in script.split():
        model.day += 1
        name, _, variant = word.removesuffix("!").partition(":")
        counts[name] += 1
        chance = Random(f"{seed}:{name}:{counts[name]}")
        drawn = (BY_NAME[name].choose(model, chance) for _ in range(VARIANT_DRAWS if variant else 1))
        step = next((each for each in drawn if each and variant in ("", each.variant)), None)
        if step is None or (word.endswith("!") and not step.can_be_killed):
            raise ValueError(f"Step {model.day}, {word}, is not possible with seed {seed}.")
        yield _killed(step, chance) if word.endswith("!") else step


def _killed(step: Operation, chance: Random) -> Operation:
    return replace(step, kill=chance.randrange(100) / 100)


def apply(model: Deployment, step: Operation, observed: Sequence[int] = ()) -> Outcome:
    return step.apply(model, observed) or Outcome()
