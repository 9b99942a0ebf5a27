"""The result of the materialize operation."""

from dataclasses import dataclass, field, replace
from typing import Any

from commitlake.pipelines.errors import StoreError
from commitlake.pipelines.formatting import plural
from commitlake.pipelines.storage.store.result import OMIT_IF_NONE, PYTHON_ONLY, OperationResult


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
        body_errors: Processed messages whose body could not be decoded.
        skipped: Rows not applied to an upsert target, because the key or order is NULL or they repeat an expired message.
        next_offset: The physical offset up to which all these targets are complete. None without targets.
        failed_targets: Targets that could not be refreshed. Only `run_cycle` returns this instead of raising.
        errors: The error of each of those.
        tables: The tables of change feeds that changed or have a problem. None without feeds. A feed counts as one target,
            and each of its stopped tables as a failed one.
    """

    targets: int = 0
    written: int = 0
    deleted: int = 0
    body_errors: int = 0
    skipped: int = 0
    next_offset: int | None = field(default=None, metadata=OMIT_IF_NONE)
    failed_targets: int = 0
    errors: tuple[StoreError, ...] = field(default=(), metadata=PYTHON_ONLY, repr=False)
    tables: tuple[FeedTable, ...] | None = field(default=None, metadata=OMIT_IF_NONE)

    def as_dict(self) -> dict[str, Any]:
        listed = {} if self.tables is None else {"tables": [each.as_dict() for each in self.tables]}
        return super().as_dict() | listed

    def followed_by(self, later: "MaterializeResult") -> "MaterializeResult":
        """Return the combined result of this run and a later one over the same targets."""
        counts = ("written", "deleted", "body_errors", "skipped")
        tables = {
            each.uri: each for each in self.tables or () if not each.problem or each.written or each.deleted
        }
        for each in later.tables or ():
            earlier = tables.get(each.uri, replace(each, written=0, deleted=0))
            tables[each.uri] = replace(
                each, written=earlier.written + each.written, deleted=earlier.deleted + each.deleted
            )
        totals = {name: getattr(self, name) + getattr(later, name) for name in counts}
        return replace(later, **totals, tables=None if later.tables is None else tuple(tables.values()))

    def expect_no_failure(self) -> None:
        """Raise the error of the first target that failed."""
        if self.errors:
            first = self.errors[0]
            raise StoreError(
                f"{self.failed_targets} of {plural(self.failed_targets + self.targets, 'target')} failed: {first}",
                code=first.code,
                remedy=first.remedy,
            ) from first
