"""The result type of a health check, and a runner that isolates failing checks."""

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from enum import StrEnum

from commitlake.pipelines.errors import describe_failure


class Verdict(StrEnum):
    """The severity of a result. With `warn`, jobs still run; with `bad`, jobs fail or a guarantee is at risk."""

    ok = "ok"
    warn = "warn"
    bad = "bad"


@dataclass(frozen=True)
class Check:
    """The result of one health check: the observation (`found`) and, for a problem, the suggested fix."""

    name: str
    verdict: Verdict
    found: str
    remedy: str = ""


CheckFunction = Callable[[], Check]


def ok(name: str, found: str) -> Check:
    return Check(name, Verdict.ok, found)


def warn(name: str, found: str, remedy: str) -> Check:
    return Check(name, Verdict.warn, found, remedy)


def bad(name: str, found: str, remedy: str) -> Check:
    return Check(name, Verdict.bad, found, remedy)


def run_checks(checks: Iterable[tuple[str, CheckFunction]]) -> Iterator[Check]:
    """Run named checks lazily. An exception becomes a `bad` result and does not stop the remaining checks."""
    for name, check in checks:
        try:
            yield check()
        except Exception as failure:
            cause = describe_failure(failure)
            yield bad(name, f"the check failed: {cause}", "fix this error, then run doctor again")
