"""What values that do not fit the schema have done to a table of orders."""

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from tests.model.deployment import Change, Record, Schema


@dataclass
class BadValues:
    """A table's traces of bad values, as of its last refresh. Messages are given by their positions in the log.

    Attributes:
        schemas: By position, the schema with which an order was last read. An expired one keeps its NULLs.
        errors: The retained messages that have a bad value.
        former_errors: How many others it has read, which have since expired or been erased.
        skipped: The messages of an upsert whose deletions are unknown, and that make it `inexact`.
        has_erased_skip: Whether such a message has been erased, after which the table may remain `inexact`.
    """

    schemas: dict[int, Schema] = field(default_factory=dict)
    errors: set[int] = field(default_factory=set)
    former_errors: int = 0
    skipped: set[int] = field(default_factory=set)
    has_erased_skip: bool = False

    def read(self, orders: dict[int, Record], start: int, schema: Schema, is_upsert: bool) -> None:
        """Read again the retained orders, which are those from `start` on."""
        whole = {index: each.changes for index, each in orders.items() if each.has_content}
        erased = orders.keys() - whole.keys()
        self.former_errors += sum(index < start or index in erased for index in self.errors)
        self.errors = {index for index, changes in whole.items() if not schema.fits(changes)}
        self.has_erased_skip |= bool(self.skipped & erased)
        self.skipped = {index for index in self.skipped if index < start}
        self.skipped |= {index for index in self.errors if is_upsert and not schema.decides(whole[index])}
        self.schemas |= dict.fromkeys(orders, schema)

    def null_fields(self, index: int, change: Change) -> set[str]:
        return self.schemas[index].unfit_fields(change)

    @property
    def counts(self) -> range:
        """The numbers that the table may report as its `body_errors`."""
        return range(len(self.errors), len(self.errors) + self.former_errors + 1)
