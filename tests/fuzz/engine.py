"""A seeded mutation fuzzer. Any exception other than BadInput is a finding, and so is a hang."""

import random
import re
import signal
import traceback
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from commitlake.pipelines.errors import BadInput

# CPU time, so that a busy machine does not cause findings.
HANG_SECONDS = 5
MAX_INPUT_BYTES = 100_000
_EXTREMES = (
    b"\0",
    b"\xff" * 4,
    b"\x7f\xff\xff\xff",
    b"\x80\0\0\0",
    b"-1",
    b"9" * 20,
    b"9" * 5_000,
    "²٣🚀".encode(),
)


class HangError(BaseException):
    """Not an Exception, so that the code under test does not catch it."""


@dataclass(frozen=True)
class FuzzTarget:
    """A parser, called with a seed's name and mutated content, and the tokens of its syntax."""

    parse: Callable[[str, bytes, random.Random], object]
    seeds: Sequence[tuple[str, bytes]]
    tokens: Sequence[bytes]


@dataclass
class Campaign:
    """The outcomes so far. `findings` has one description per failing source line."""

    target: FuzzTarget
    executions: int = 0
    rejected: int = 0
    findings: dict[str, str] = field(default_factory=dict)

    def run(self, case: int) -> None:
        """Run one case. Its number alone determines the input."""
        rng = random.Random(case)
        name, data = rng.choice(self.target.seeds)
        for _ in range(rng.choice((1, 1, 2, 3, 8))):
            data = self._mutated(data, rng)[:MAX_INPUT_BYTES]
        self.executions += 1
        previous = signal.signal(signal.SIGVTALRM, _raise_hang)
        signal.setitimer(signal.ITIMER_VIRTUAL, HANG_SECONDS)
        try:
            self.target.parse(name, data, rng)
        except BadInput:
            self.rejected += 1
        except (Exception, HangError) as failure:
            frames = traceback.extract_tb(failure.__traceback__)
            frame = next((each for each in reversed(frames) if "pipelines" in each.filename), frames[-1])
            self.findings.setdefault(
                f"{type(failure).__name__} at {frame.filename}:{frame.lineno}",
                f"case {case}, {name}, {len(data)} bytes: {str(failure)[:200]!r} on {data[:120]!r}",
            )
        finally:
            signal.setitimer(signal.ITIMER_VIRTUAL, 0)
            signal.signal(signal.SIGVTALRM, previous)

    def _mutated(self, data: bytes, rng: random.Random) -> bytes:
        start = rng.randint(0, len(data))
        end = start + rng.choice((1, 2, 4, 16, 100))
        token = rng.choice(self.target.tokens if rng.random() < 0.7 else _EXTREMES)
        repeats = rng.choices((1, 3, 40, 2_000, MAX_INPUT_BYTES // len(token)), (400, 50, 40, 4, 1))[0]
        match rng.randrange(8):
            case 0:
                return data[:start] + rng.randbytes(1) + data[start + 1 :]
            case 1:
                return data[:start] + token + data[start + len(token) :]
            case 2:
                return data[:start] + token * repeats + data[start:]
            case 3:
                return data[:start] + data[start:end] * (repeats + 1) + data[end:]
            case 4:
                return data[:start] + rng.choice((b"", data[end:]))
            case 5:
                other = rng.choice(self.target.seeds)[1]
                return data[:start] + other[rng.randint(0, len(other)) :]
        # Replacing a whole value usually keeps the syntax valid, and so reaches the code behind the parser.
        return data[:start] + re.sub(rb'"\w*"|\b\d+|true|false', lambda _: token, data[start:], count=1)


def _raise_hang(*_: object) -> None:
    raise HangError
