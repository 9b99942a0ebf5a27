"""The result of the materialize operation, and the text that reports it."""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any

from commitlake.pipelines.errors import StoreError
from commitlake.pipelines.formatting import plural
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.result import OMIT_IF_NONE, PYTHON_ONLY, SUMMED, OperationResult

_FAILURES_LISTED = 10


@dataclass(frozen=True)
class FeedTable(OperationResult):
    """A table of a change feed after a refresh.

    Attributes:
        table: `DATABASE.TABLE` or `DATABASE.SCHEMA.TABLE`.
        uri: The location of its Delta table.
        status: `ok`, `inexact` if it is updated but may differ from its source, `stopped` if it is not updated, or
            `dropped` if the source no longer has it.
        written: Rows inserted or updated.
        deleted: Rows deleted one by one, rather than by a truncation.
        code: The error code of its first problem.
        problem: The causes, and what to do about them.
    """

    table: str
    uri: str
    status: str
    written: int = 0
    deleted: int = 0
    code: str | None = field(default=None, metadata=OMIT_IF_NONE)
    problem: str | None = field(default=None, metadata=OMIT_IF_NONE)


@dataclass(frozen=True)
class MaterializeResult(OperationResult):
    """The outcome of materializing, summed over the targets.

    Attributes:
        targets: Targets refreshed, or unregistered.
        written: Rows appended, or in an upsert target inserted or updated.
        deleted: Rows that `delete_where` removed.
        body_errors: Processed messages that have a `body_error`, because a value or the whole body does not fit.
        skipped: Rows not applied to an upsert target, because the key, order or deletion is unknown or they repeat an
            expired message.
        next_offset: The physical offset up to which all these targets are complete. None without targets.
        failed_targets: Targets that could not be refreshed. The result is then part of a `PartialFailureError`.
        errors: The error of each of those.
        tables: Each table of the change feeds, whether or not it changed. None without feeds. A feed counts as one target,
            and each of its stopped tables as a failed one.
        target_errors: By location, the `errors` of whole targets, as opposed to stopped tables.
        changed_uris: The tables of a change feed that had changes or statements to apply.
        total_body_errors: The sum of these targets' `body_errors` in `tables`, which includes those of earlier runs.
    """

    targets: int = 0
    written: int = field(default=0, metadata=SUMMED)
    deleted: int = field(default=0, metadata=SUMMED)
    body_errors: int = field(default=0, metadata=SUMMED)
    skipped: int = field(default=0, metadata=SUMMED)
    next_offset: int | None = field(default=None, metadata=OMIT_IF_NONE)
    failed_targets: int = 0
    errors: tuple[StoreError, ...] = field(default=(), metadata=PYTHON_ONLY, repr=False)
    tables: tuple[FeedTable, ...] | None = field(default=None, metadata=OMIT_IF_NONE)
    target_errors: Mapping[str, StoreError] = field(
        default_factory=dict, metadata=PYTHON_ONLY, repr=False, hash=False
    )
    changed_uris: frozenset[str] = field(default=frozenset(), metadata=PYTHON_ONLY, repr=False, compare=False)
    total_body_errors: int = 0

    def as_dict(self) -> dict[str, Any]:
        listed = {} if self.tables is None else {"tables": [each.as_dict() for each in self.tables]}
        return super().as_dict() | listed

    def followed_by(self, later: MaterializeResult) -> MaterializeResult:
        """Return the combined result of this run and a later one over the same targets."""
        tables = {
            each.uri: each for each in self.tables or () if not each.problem or each.written or each.deleted
        }
        for each in later.tables or ():
            earlier = tables.get(each.uri, replace(each, written=0, deleted=0))
            tables[each.uri] = replace(
                each, written=earlier.written + each.written, deleted=earlier.deleted + each.deleted
            )
        listed = None if later.tables is None else tuple(tables.values())
        return replace(super().followed_by(later), next_offset=later.next_offset, tables=listed)

    def expect_no_failure(self) -> None:
        """Raise an error that lists the failures, and has the code and remedy of the first."""
        if not self.errors:
            return
        lines = _failure_lines(self)
        if len(lines) > _FAILURES_LISTED:
            lines[_FAILURES_LISTED:] = [f"{len(lines) - _FAILURES_LISTED:,} more."]
        if self.target_errors or len(lines) > 1:
            lines.insert(0, f"{_failure_counts(self)}:")
        first, separator = self.errors[0], " " if len(self.errors) == 1 else "\n  "
        raise StoreError(separator.join(lines), code=first.code, remedy=first.remedy) from first


class FailureWarnings:
    """Warns of each failure of a run's refreshes when it begins, rather than in every round."""

    def __init__(self) -> None:
        self._ongoing: set[str] = set()

    def warn_of_new(self, context: JobContext, result: MaterializeResult) -> None:
        lines = _failure_lines(result)
        for line in lines:
            if line not in self._ongoing:
                context.warn(line)
        self._ongoing = {*lines}


def closing_error(result: MaterializeResult) -> StoreError:
    """Return the error that ends a run whose failures `FailureWarnings` has described."""
    first = result.errors[0]
    text = f"{_failure_counts(result)}; see the warnings above."
    error = StoreError(text, code=first.code, remedy=first.remedy)
    error.__cause__ = first  # so that a traceback names the table
    return error


def describe_rows(written: int, deleted: int) -> str:
    """Describe what a refresh has changed.

    >>> describe_rows(1, 0), describe_rows(0, 2)
    ('1 row written', '0 rows written and 2 deleted')
    """
    return f"{plural(written, 'row')} written" + (f" and {deleted:,} deleted" if deleted else "")


def _failure_lines(result: MaterializeResult) -> list[str]:
    stopped = (str(each) for each in result.errors if each not in result.target_errors.values())
    return [*(f"{uri} was not refreshed: {error}" for uri, error in result.target_errors.items()), *stopped]


def _failure_counts(result: MaterializeResult) -> str:
    """A feed with stopped tables is among the targets that were refreshed."""
    failed = len(result.target_errors)
    stopped = len(result.errors) - failed
    counts = [f"{failed:,} of {plural(failed + result.targets, 'target')} failed"] if failed else []
    if stopped:
        counts.append(f"{plural(stopped, 'feed table is', 'feed tables are')} stopped")
    return ", and ".join(counts)
