"""The properties of a feed's format that matter outside parsing and ordering."""

from dataclasses import dataclass


@dataclass(frozen=True)
class FormatTraits:
    """The behaviour of the tool that writes a format.

    Attributes:
        reload: The advice for getting a table's rows again.
        sends_snapshots: Whether it can send a table's existing rows. Otherwise `sync --snapshot` loads them.
        sends_uncaptured_ddl: Whether it also sends the statements on tables whose rows it leaves out.
        names_its_server: Whether its messages identify their source. Otherwise the topic does.
        needs_time_zone: Whether it writes TIMESTAMP columns in a time zone that it does not name.
        batches_rows: Whether a message can have several rows.
    """

    reload: str
    sends_snapshots: bool = False
    sends_uncaptured_ddl: bool = False
    names_its_server: bool = False
    needs_time_zone: bool = False
    batches_rows: bool = False


TRAITS = {
    "canal": FormatTraits(
        "keep `sync` running with --snapshot, which reloads such a table by itself",
        needs_time_zone=True,
        batches_rows=True,
    ),
    "debezium": FormatTraits(
        "take a blocking snapshot of the table with Debezium",
        sends_snapshots=True,
        sends_uncaptured_ddl=True,
        names_its_server=True,
    ),
}
