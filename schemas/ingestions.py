"""The `ingestions` table, which records the files, Delta versions and DataFrames already loaded, to load each once."""

from commitlake.schemas.table import Table, columns

INGESTIONS = Table(
    "ingestions",
    "Append-only journal of put inputs and their batches. The row with the highest seq per kind and name is current.",
    columns(
        ("seq", "long", "sequence number of the journal commit"),
        (
            "kind",
            "string",
            "an input (file, delta, dataframe), a batch, or a legacy batch that predates the journal",
        ),
        (
            "name",
            "string",
            "URI of the file or Delta table, plus #topic=NAME if --topic was given; otherwise the batch id",
        ),
        (
            "batch_id",
            "string",
            "input: the batch that appends it; empty if it has no rows or was skipped, null if abandoned",
        ),
        ("size_bytes", "long", "file: its size; dataframe: size of the staged files"),
        ("modified_ms", "long", "file: its modification time; legacy: its first store timestamp"),
        ("fingerprint", "string", "file: content checksum; delta: table id; dataframe: staging directory"),
        (
            "position",
            "long",
            "file: index in its batch; delta: first version in the batch, null for a full snapshot",
        ),
        (
            "version",
            "long",
            "delta: last version in the batch; local file: its inode; dataframe: checksum of its rows",
        ),
        ("messages", "long", "input: number of valid rows"),
        ("rejected", "long", "input: number of quarantined rows"),
        ("end_row", "long", "batch: it is complete when its appends reach this input row"),
        (
            "appends",
            "string",
            "batch: JSON list of its appends as (first row, end row, messages, end offset)",
        ),
        ("verified_offset", "long", "batch: log end offset when `appends` was read from the log"),
    ),
    key=("seq", "kind", "name"),
    statistics=("seq", "kind", "name"),
    optional=True,
)
