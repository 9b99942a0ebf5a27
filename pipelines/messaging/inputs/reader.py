"""Choose and open the reader for a listed input. Message and request files both come through here."""

from collections.abc import Sequence
from functools import cache
from urllib.parse import unquote

from pyspark.sql import SparkSession

from commitlake.pipelines.engine.runtime.query_size import SMALL_INPUT_BYTES, note_large_read
from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.messaging.inputs.arrow_reader import ArrowReader, open_arrow
from commitlake.pipelines.messaging.inputs.column_names import ColumnSpec, normalized
from commitlake.pipelines.messaging.inputs.csv_reader import CsvReader, open_csv
from commitlake.pipelines.messaging.inputs.detection import FileLayout, detect_layout, extension_of
from commitlake.pipelines.messaging.inputs.file_names import is_hidden
from commitlake.pipelines.messaging.inputs.files import InputFile, InputListing, uri_hashes
from commitlake.pipelines.messaging.inputs.json_reader import JsonReader, open_json, open_plain_json
from commitlake.pipelines.messaging.inputs.options import InputOptions
from commitlake.pipelines.messaging.inputs.scan import FileScan, read_log_offsets
from commitlake.pipelines.messaging.inputs.table_reader import (
    DeltaReader,
    ParquetReader,
    open_delta,
    open_parquet,
)

InputReader = JsonReader | CsvReader | ParquetReader | DeltaReader | ArrowReader

# The driver samples one file per extension, up to this many. The readers detect any other file that does not fit.
_SAMPLED_EXTENSIONS = 8


def open_reader(
    spark: SparkSession, listing: InputListing, spec: ColumnSpec, options: InputOptions
) -> tuple[str, InputReader]:
    """Detect the format of a non-empty listing and map its columns. Returns the format and the reader.

    Raises:
        BadInput: If the files are unreadable, mix formats, or have columns that cannot be mapped.
    """
    # A Delta table's files are listed without their sizes.
    if listing.version is not None or sum(file.size_bytes for file in listing.files) > SMALL_INPUT_BYTES:
        note_large_read(spark)
    if listing.rows is not None:
        return "arrow", open_arrow(listing.files, listing.rows, spec, options)
    files, hashes = listing.files, uri_hashes(spark, listing.files)
    if listing.version is not None:
        return "delta", open_delta(spark, FileScan(files, hashes), spec, options, listing)
    if listing.plain_fields is not None:
        return "jsonl", open_plain_json(FileScan(files, hashes), spec, options, listing.plain_fields)
    for file in files:
        if is_hidden(file.name):
            raise BadInput(
                f"Spark does not read {file.name}: a name that begins with _ or . marks a file as hidden or incomplete. "
                "Rename the file, or pipe it to --input -.",
                code="INPUT_NAME_UNSUPPORTED",
            )
    scan = FileScan(files, hashes, _partition_names(files, spec, options))

    @cache
    def detected(file: InputFile) -> FileLayout:
        return detect_layout(read_log_offsets(spark, file), file.name, options, spec.vocabulary(options))

    first = next((file for file in files if detected(file).format), files[0])
    format_ = (
        options.format
        or detected(first).format
        or ("parquet" if extension_of(first.name) == "parquet" else "jsonl")
    )

    def layout_of(file: InputFile) -> FileLayout:
        layout = detected(file)
        if layout.format not in (None, format_):
            remedy = (
                "Omit --format"
                if options.format
                else f"{first.name} is {format_}; select one format with a glob, such as 'DIRECTORY/*.csv'"
            )
            raise BadInput(
                f"{file.name} cannot be read as {format_}: its content is {layout.format}. {remedy}.",
                code="INPUT_FORMAT_MISMATCH",
            )
        return layout

    for file in list({extension_of(file.name): file for file in reversed(files)}.values())[
        :_SAMPLED_EXTENSIONS
    ]:
        layout_of(file)
    if format_ == "parquet":
        return format_, open_parquet(spark, scan, spec, options)
    if (dialect := layout_of(first).dialect) is not None:
        return format_, open_csv(scan, spec, options, first.name, dialect)
    # CSV files that hold only whitespace also end up here, and yield no rows.
    return format_, open_json(spark, scan, spec, options, layout_of)


def _partition_names(files: Sequence[InputFile], spec: ColumnSpec, options: InputOptions) -> tuple[str, ...]:
    """Return the partition column names in the files' paths, such as `tags` for a directory `tags=a/`.

    The result is empty if none of them is needed and the options say to ignore extra columns.
    """
    examples: dict[tuple[str, ...], str] = {}
    for file in files:
        *directories, _ = file.name.split("/")
        examples.setdefault(
            tuple(unquote(name.partition("=")[0]) for name in directories if "=" in name), file.name
        )
    found = {normalized(name) for names in examples for name in names}
    # `partition` is a column of Kafka records.
    if (
        options.ignore_extra_columns
        and not options.row_as_body
        and found.isdisjoint({*spec.vocabulary(options), "partition"})
    ):
        return ()
    names = next(iter(examples))
    if len(examples) > 1 or len(found) < len(names):
        raise BadInput(
            f"The partition directories are inconsistent: {' and '.join(list(examples.values())[:2])}. Every file needs "
            "the same NAME=VALUE levels, each name once. Pass the directories separately.",
            code="INPUT_SCHEMA_MISMATCH",
        )
    return names
