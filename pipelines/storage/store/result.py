"""Base class of operation results, and their JSON form in the result line and `job_runs`."""

from dataclasses import dataclass, fields
from typing import Any

# Field metadata: `field(default=None, metadata=OMIT_IF_NONE)` for a key that only some runs report.
OMIT_IF_NONE = {"omit": "if_none"}
# Field metadata for values meant for Python callers only, such as a DataFrame.
PYTHON_ONLY = {"omit": "always"}


@dataclass(frozen=True)
class OperationResult:
    """The outcome of an operation. Its fields are the keys of the JSON line that the command prints."""

    def as_dict(self) -> dict[str, Any]:
        """Return the fields as they appear in the JSON line that the command prints."""
        values = {}
        for field in fields(self):
            value = getattr(self, field.name)
            if field.metadata == PYTHON_ONLY or (value is None and field.metadata == OMIT_IF_NONE):
                continue
            values[field.name] = value.as_dict() if isinstance(value, OperationResult) else value
        return values
