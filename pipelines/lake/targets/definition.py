"""The options that determine a target's contents."""

import json
from collections.abc import Sequence
from dataclasses import dataclass, fields, replace

from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.lake.targets.columns import DATE
from commitlake.pipelines.lake.targets.stored_json import written_by_newer_release

NO_PARTITIONS = "none"


@dataclass(frozen=True)
class Definition:
    """How a target is derived from a topic. `materialize` documents the fields.

    Attributes:
        topic: For a change feed, its topics, separated by commas.
        partition_by: None for the default.
        omit_bodies: None if it was never on, so that every row has its body.
    """

    topic: str
    select: str = ""
    upsert_key: tuple[str, ...] = ()
    delete_where: str = ""
    partition_by: tuple[str, ...] | None = None
    order_by: tuple[str, ...] = ()
    changes: str = ""
    time_zone: str = ""
    tables: tuple[str, ...] = ()
    source: tuple[str, ...] = ()
    deletion_vectors: bool = False
    omit_bodies: bool | None = None

    @property
    def is_keyed(self) -> bool:
        """Whether a message can replace rows, as with an upsert key or in a change feed."""
        return bool(self.upsert_key or self.changes)

    @property
    def may_omit_bodies(self) -> bool:
        """Whether each message has one row with all its fields."""
        return not (self.select or self.is_keyed)

    @property
    def topics(self) -> tuple[str, ...]:
        return tuple(filter(None, self.topic.split(",")))

    @property
    def partition_columns(self) -> tuple[str, ...]:
        """The chosen partition columns, or by default the day. Updates would move a key between days."""
        if self.partition_by is not None:
            return self.partition_by
        return () if self.upsert_key else (DATE,)

    def to_json(self) -> str:
        stored: dict[str, object] = {
            "topic": self.topic,
            "select": self.select,
            "upsert_key": self.upsert_key,
            "delete_where": self.delete_where,
            "partition_by": self.partition_by,
        }
        # Without these keys, a release that predates an option can still read the definition.
        later = {
            "order_by": self.order_by,
            "changes": self.changes,
            "time_zone": self.time_zone,
            "tables": self.tables,
            "source": self.source,
            "deletion_vectors": self.deletion_vectors,
        }
        stored |= {} if self.omit_bodies is None else {"omit_bodies": self.omit_bodies}
        return json.dumps(stored | {name: value for name, value in later.items() if value})

    @classmethod
    def from_json(cls, text: str, uri: str = "the table") -> Definition:
        """Read a definition. Raises StoreError if it has an option of a newer release."""
        stored = json.loads(text)
        partition_by = stored.pop("partition_by")
        definition = cls(
            topic=stored.pop("topic"),
            select=stored.pop("select"),
            upsert_key=tuple(stored.pop("upsert_key")),
            delete_where=stored.pop("delete_where"),
            partition_by=None if partition_by is None else tuple(partition_by),
            order_by=tuple(stored.pop("order_by", ())),
            changes=stored.pop("changes", ""),
            time_zone=stored.pop("time_zone", ""),
            tables=tuple(stored.pop("tables", ())),
            source=tuple(stored.pop("source", ())),
            deletion_vectors=stored.pop("deletion_vectors", False),
            omit_bodies=stored.pop("omit_bodies", None),
        )
        if stored:
            raise written_by_newer_release(uri, f"the unknown option {next(iter(stored))!r}")
        return definition

    def with_options(
        self,
        select: str | None = None,
        upsert_key: str | Sequence[str] | None = None,
        delete_where: str | None = None,
        partition_by: str | Sequence[str] | None = None,
        order_by: str | Sequence[str] | None = None,
        deletion_vectors: bool | None = None,
        omit_bodies: bool | None = None,
    ) -> Definition:
        """Apply the options that are not None. Empty text clears an option.

        Raises:
            BadInput: If the result has an option that needs a key without one, or names a column twice.
        """
        changed = self
        if select is not None:
            changed = replace(changed, select=select.strip())
        if upsert_key is not None:
            changed = replace(changed, upsert_key=_names("--upsert-key", upsert_key))
        if delete_where is not None:
            changed = replace(changed, delete_where=delete_where.strip())
        if partition_by is not None:
            names = _names("--partition-by", partition_by)
            changed = replace(changed, partition_by=() if names == (NO_PARTITIONS,) else names)
        if order_by is not None:
            changed = replace(changed, order_by=_names("--order-by", order_by))
        if changed.order_by and not changed.upsert_key:
            raise BadInput(
                "--order-by needs --upsert-key, because it orders the changes to a key.",
                code="CONFLICTING_OPTIONS",
            )
        if changed.delete_where and not changed.upsert_key:
            raise BadInput(
                "--delete-where needs --upsert-key, which identifies the row to delete. To leave out messages, use "
                "a WHERE clause in --select.",
                code="CONFLICTING_OPTIONS",
            )
        if deletion_vectors and not changed.is_keyed:
            raise BadInput(
                "--deletion-vectors needs --upsert-key or --changes, because other tables replace no rows.",
                code="CONFLICTING_OPTIONS",
            )
        is_wanted = self.deletion_vectors if deletion_vectors is None else deletion_vectors
        return replace(changed, deletion_vectors=is_wanted and changed.is_keyed)._with_omit_bodies(
            omit_bodies
        )

    def _with_omit_bodies(self, given: bool | None) -> Definition:
        if given and not self.may_omit_bodies:
            raise BadInput(
                "--omit-bodies needs one row with all fields per message, so it does not combine with --select or "
                "--upsert-key. To save that space here, leave out the column `message` with --select.",
                code="CONFLICTING_OPTIONS",
            )
        if self.omit_bodies is None and not given:
            return self
        return replace(
            self, omit_bodies=self.may_omit_bodies and (self.omit_bodies if given is None else given)
        )

    def changed_options(self, other: Definition) -> list[str]:
        """Return the command-line options whose effect on the rows differs between two definitions."""
        one, two = (
            replace(each, partition_by=each.partition_columns, deletion_vectors=False, omit_bodies=None)
            for each in (self, other)
        )
        return [
            f"--{field.name.replace('_', '-')}"
            for field in fields(self)
            if getattr(one, field.name) != getattr(two, field.name)
        ]


def _names(option: str, given: str | Sequence[str]) -> tuple[str, ...]:
    """Split comma-separated column names. They are case-insensitive, as in SQL."""
    texts = [given] if isinstance(given, str) else given
    names = tuple(name.strip().lower() for text in texts for name in text.split(",") if name.strip())
    if len(set(names)) < len(names):
        raise BadInput(f"{option} names a column twice: {', '.join(names)}.", code="INVALID_OPTION")
    return names
