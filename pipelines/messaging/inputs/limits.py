"""Size limits of text inputs."""

from commitlake.pipelines.errors import BadInput

# One line of JSON Lines, or one CSV record.
MAX_LINE_BYTES = 64 * 1024**2
# A JSON array or pretty-printed JSON file, decompressed. One task holds it in memory.
MAX_DOCUMENT_BYTES = 128 * 1024**2
# Distinct top-level field names in a JSON input. They are collected on the driver.
MAX_FIELD_NAMES = 10_000
# Both are enforced by Jackson, Spark's JSON parser.
MAX_JSON_DEPTH = 1_000
MAX_JSON_STRING_CHARS = 20_000_000
# Python's parser recurses once per level, and must stay below the interpreter's recursion limit.
MAX_DOCUMENT_DEPTH = 500


def line_too_long(name: str) -> BadInput:
    """Build the error for a line or CSV record over MAX_LINE_BYTES."""
    return BadInput(
        f"{name} has a line or record longer than the limit of {MAX_LINE_BYTES // 1024**2} MiB. "
        "Check its line endings and quotes, or use Parquet for very large messages.",
        code="INPUT_LIMIT_EXCEEDED",
    )


def document_too_large(name: str) -> BadInput:
    """Build the error for a whole-file JSON document over MAX_DOCUMENT_BYTES."""
    return BadInput(
        f"{name} exceeds the limit of {MAX_DOCUMENT_BYTES // 1024**2} MiB for a JSON array or pretty-printed JSON. "
        "Convert it to JSON Lines (one object per line), which has no file size limit.",
        code="INPUT_LIMIT_EXCEEDED",
    )
