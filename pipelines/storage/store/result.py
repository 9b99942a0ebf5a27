"""Base class of operation results: their JSON form in the result line and `job_runs`, and their sums over rounds."""

from dataclasses import dataclass, fields, replace
from operator import add
from typing import Any, Self

# Field metadata: `field(default=None, metadata=OMIT_IF_NONE)` for a key that only some runs report.
OMIT_IF_NONE = {"omit": "if_none"}
# Field metadata for values meant for Python callers only, such as a DataFrame.
PYTHON_ONLY = {"omit": "always"}
# Field metadata for `followed_by`. Each names a function of the earlier and the later value, of which neither is None.
COMBINE = "combine"
SUMMED: dict[str, Any] = {COMBINE: add}
KEEP_FIRST: dict[str, Any] = {COMBINE: lambda earlier, later: earlier}
KEEP_LOWEST: dict[str, Any] = {COMBINE: min}
NESTED: dict[str, Any] = {COMBINE: lambda earlier, later: earlier.followed_by(later)}


@dataclass(frozen=True)
class OperationResult:
    """The outcome of an operation. Its fields are the keys of the JSON line that the command prints."""

    def as_dict(self) -> dict[str, Any]:
        """Return the fields as they appear in the JSON line that the command prints."""
        values = {}
        for field in fields(self):
            value, omit = getattr(self, field.name), field.metadata.get("omit")
            if omit == "always" or (value is None and omit == "if_none"):
                continue
            values[field.name] = value.as_dict() if isinstance(value, OperationResult) else value
        return values

    def followed_by(self, later: Self) -> Self:
        """Return the combined result of this run and a later one. Counts add up, and states are those of the later run."""
        values = {}
        for field in fields(self):
            before, after = getattr(self, field.name), getattr(later, field.name)
            combine = field.metadata.get(COMBINE)
            if after is None and (combine or field.metadata.get("omit") == "if_none"):
                values[field.name] = before
            elif combine and before is not None:
                values[field.name] = combine(before, after)
        return replace(later, **values)
