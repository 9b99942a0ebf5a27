"""Scan listed files with Spark, and turn read failures that the files caused into BadInput."""

import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass
from functools import reduce
from itertools import groupby
from operator import itemgetter
from typing import Any
from urllib.parse import quote, unquote

import pyarrow as pa
from pyspark.sql import Column, DataFrame, DataFrameReader, SparkSession
from pyspark.sql import functions as F
from pyspark.sql.types import StringType, StructField, StructType

from commitlake.pipelines.engine.spark_internals.files import hadoop_path
from commitlake.pipelines.engine.spark_internals.jvm import innermost_text, per_application
from commitlake.pipelines.engine.spark_internals.sessions import cloned
from commitlake.pipelines.errors import BadInput, with_period
from commitlake.pipelines.messaging.inputs import limits
from commitlake.pipelines.messaging.inputs.decoding import SAMPLE_SIZE
from commitlake.pipelines.messaging.inputs.detection import PARQUET_MAGIC, compression_of
from commitlake.pipelines.messaging.inputs.files import InputFile
from commitlake.pipelines.messaging.inputs.splits import FEW_CORES, MIN_SPLIT_BYTES

# Overrides the session's settings, because either option would drop rows silently.
ALL_FILES = {"ignoreMissingFiles": "false", "ignoreCorruptFiles": "false"}
SPLIT_COLUMNS = ("file_hash", "block_start")

# Parses one file, given its bytes and name, into batches of binary columns that hold UTF-8.
FileParser = Callable[[Iterable[bytes], str], Iterable[list[pa.Array]]]

_BATCH_BYTES = 8 * 1024**2
_BATCH_ROWS = 10_000
_TASK_BYTES = 32 * 1024**2
_SAMPLE_LINES = 100
# Only the text of a worker's exception reaches the driver, so a BadInput travels percent-encoded inside it.
_WORKER_ERROR = re.compile(r"invalid input <([A-Z_]+) (\S+)>")
_FAILED_FILE = re.compile(r"while reading file (\S+?)\.?(?:\s|\Z)")
# The messages of Hadoop's decompressors. Other read failures, such as a lost connection, may be transient.
_CORRUPT_STREAM = re.compile(
    r"unexpected end of|gzip|bzip|crc error|incorrect (?:header|data|length) check|invalid (?:block|code|distance|literal|"
    r"stored|bit length)|too many length|block overrun|stream corrupted|truncated source",
    re.IGNORECASE,
)


@per_application
def split_columns() -> tuple[Column, Column]:
    """Identify the file split from which Spark read a row."""
    return (
        F.xxhash64("_metadata.file_path").alias("file_hash"),
        F.col("_metadata.file_block_start").alias("block_start"),
    )


@dataclass(frozen=True)
class FileScan:
    """The files of an input and the partition columns in their paths.

    Attributes:
        hashes: Maps a row's `file_hash` to the index of its file.
        partitions: Names of the `NAME=VALUE` directories to read. Values are strings, so `tags=007` keeps its zeros.
    """

    files: tuple[InputFile, ...]
    hashes: Mapping[int, int]
    partitions: tuple[str, ...] = ()

    def load(
        self,
        spark: SparkSession,
        files: Sequence[InputFile],
        schema: StructType,
        read: Callable[[DataFrameReader, list[str]], DataFrame],
    ) -> DataFrame:
        """Read files into one DataFrame, with their partition directory values as string columns.

        Spark accepts only one `basePath` per read, so `read` is called once per base directory and the results are unioned.
        """
        fields = [field for field in schema if field.name not in self.partitions]
        fields += [StructField(name, StringType()) for name in self.partitions]
        by_base: dict[str, list[str]] = {}
        for file in files:
            base = file.location.removesuffix(file.name) if self.partitions else ""
            by_base.setdefault(base, []).append(file.path)
        frames = []
        for base, paths in by_base.items():
            reader = spark.read.options(**ALL_FILES).schema(StructType(fields))
            frames.append(read(reader.option("basePath", base) if base else reader, paths))
        return reduce(DataFrame.unionByName, frames)

    def lines(self, spark: SparkSession, files: Sequence[InputFile], **options: str) -> DataFrame:
        """Read files as text: one row per line (`value`), with its file split and partition directory values."""
        partitions = F.array(*map(column_named, self.partitions)).cast("array<string>").alias("partitions")

        def read(reader: DataFrameReader, paths: list[str]) -> DataFrame:
            text = reader.options(lineSep="\n", **options).text(paths)
            return text.select(*split_columns(), partitions, F.col("_line").alias("value"))

        return self.load(spark, files, StructType([StructField("_line", StringType())]), read)

    def partition_values(self) -> dict[str, Column]:
        """Return a column for each `NAME=VALUE` partition directory, for use on rows that this scan has read."""
        return {name: F.col("partitions")[index] for index, name in enumerate(self.partitions)}

    def parsed(
        self, spark: SparkSession, files: Sequence[InputFile], parser: FileParser, names: Sequence[str]
    ) -> DataFrame:
        """Stream each file through a Python parser on the executors.

        Spark still opens and decompresses the files, so every Hadoop file system works. Returns SPLIT_COLUMNS,
        `partitions`, and the parser's values as the string columns `names`.
        """
        session = cloned(spark)
        task_bytes, cores = _TASK_BYTES, spark.sparkContext.defaultParallelism
        if cores > FEW_CORES:
            share_bytes = sum(file.size_bytes for file in files) // cores
            task_bytes = min(task_bytes, max(share_bytes, MIN_SPLIT_BYTES))
        # A record can span lines, so each file must be a single split.
        split_bytes = max(task_bytes, *(file.size_bytes for file in files))
        session.conf.set("spark.sql.files.maxPartitionBytes", str(split_bytes))
        session.conf.set("spark.sql.files.minPartitionNum", "1")
        session.conf.set("spark.sql.execution.arrow.maxBytesPerBatch", str(_BATCH_BYTES))
        line = F.when(F.octet_length("value") <= limits.MAX_DOCUMENT_BYTES, F.col("value").cast("binary"))
        file_names = {file_hash: self.files[index].name for file_hash, index in self.hashes.items()}
        schema = ", ".join(
            [
                "file_hash long, block_start long, partitions array<string>",
                *(f"{name} binary" for name in names),
            ]
        )
        rows = (
            self.lines(session, files)
            .withColumn("value", line)
            .mapInArrow(lambda batches: _parse_files(batches, parser, file_names, names), schema)
        )
        return rows.withColumns({name: F.col(name).cast("string") for name in names})


def column_named(name: str) -> Column:
    """Reference a column by its literal name, which may contain dots or backticks."""
    return F.col("`" + name.replace("`", "``") + "`")


def read_range(spark: SparkSession, file: InputFile, start: int, length: int) -> bytes:
    """Read up to `length` bytes of a file on the driver."""
    path, system = hadoop_path(spark, file.location)
    try:
        with closing(system.open(path)) as stream:
            stream.seek(start)
            return bytes(stream.readNBytes(length))
    except Exception as failure:
        if not re.search(
            "FileNotFound|AccessControl|AccessDenied|Checksum", str(failure).partition("\tat ")[0]
        ):
            raise
        raise BadInput(
            f"Cannot read {file.name}: {with_period(innermost_text(failure))}", code="INPUT_UNREADABLE"
        ) from failure


def read_log_offsets(spark: SparkSession, file: InputFile) -> bytes:
    """Read the first decompressed bytes of a file."""
    head = read_range(spark, file, 0, SAMPLE_SIZE)
    if compression_of(file.name) is None or head.startswith(PARQUET_MAGIC):
        return head
    lines = spark.read.options(**ALL_FILES, lineSep="\n").text(file.path).coalesce(1)
    with translating_read_errors():
        sample = lines.select(F.substring(F.col("value").cast("binary"), 1, SAMPLE_SIZE)).take(_SAMPLE_LINES)
    return b"\n".join(row[0] for row in sample)[:SAMPLE_SIZE]


@contextmanager
def translating_read_errors() -> Iterator[None]:
    """Raise BadInput instead of Spark's error if a parser rejected a file or a compressed file is corrupt."""
    try:
        yield
    except BadInput:
        raise
    except Exception as failure:
        text = str(failure)
        if rejected := _WORKER_ERROR.search(text):
            raise BadInput(unquote(rejected[2]), code=rejected[1]) from failure
        failed = _FAILED_FILE.search(text)
        if (
            failed
            and (codec := compression_of(failed[1]))
            and _CORRUPT_STREAM.search(cause := innermost_text(failure))
        ):
            raise BadInput(
                f"{unquote(failed[1])} is a truncated or corrupt {codec} file ({cause}). Copy or export it again.",
                code="INPUT_MALFORMED",
            ) from failure
        raise


def _parse_files(
    batches: Iterable[pa.RecordBatch], parser: FileParser, file_names: Mapping[int, str], names: Sequence[str]
) -> Iterator[pa.RecordBatch]:
    try:
        for (file_hash, block_start, partitions), runs in groupby(_runs(batches), itemgetter(0)):
            name = file_names[file_hash]
            if block_start:
                raise BadInput(
                    f"{name} grew while it was being read. Wait until it is complete.", code="INPUT_CHANGED"
                )
            constants = (
                pa.scalar(file_hash, pa.int64()),
                pa.scalar(0),
                pa.scalar(partitions, pa.list_(pa.string())),
            )
            for parsed in parser(_rejoined((lines for _, lines in runs), name), name):
                columns = [*(pa.repeat(value, len(parsed[0])) for value in constants), *parsed]
                yield pa.record_batch(columns, [*SPLIT_COLUMNS, "partitions", *names])
    except BadInput as failure:
        raise ValueError(f"invalid input <{failure.code} {quote(str(failure), errors='replace')}>") from None


def _runs(batches: Iterable[pa.RecordBatch]) -> Iterator[tuple[tuple[Any, ...], pa.Array]]:
    """Group the lines in Arrow batches by source file. Yields each file's split and partition values with its lines."""
    for batch in batches:
        start = 0
        for _, run in groupby(batch.column("file_hash").to_numpy().tolist()):
            count = len(list(run))
            key = tuple(batch.column(name)[start].as_py() for name in (*SPLIT_COLUMNS, "partitions"))
            yield key, batch.column("value").slice(start, count)
            start += count


def _rejoined(runs: Iterable[pa.Array], name: str) -> Iterator[bytes]:
    """Join the lines that Spark read from a file back into chunks of bytes.

    Raises BadInput for a null line, which marks a line over the size limit.
    """
    for index, lines in enumerate(runs):
        if lines.null_count:
            raise limits.line_too_long(name)
        yield (b"\n" if index else b"") + b"\n".join(lines.to_pylist())


def in_batches(values: Iterable[bytes]) -> Iterator[list[pa.Array]]:
    """Turn the values of a parser with one column into batches of bounded size."""
    batch, size_bytes = [], 0
    for value in values:
        batch.append(value)
        size_bytes += len(value)
        if size_bytes >= _BATCH_BYTES or len(batch) >= _BATCH_ROWS:
            yield [pa.array(batch, pa.binary())]
            batch, size_bytes = [], 0
    if batch:
        yield [pa.array(batch, pa.binary())]
