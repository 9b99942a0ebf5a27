"""Read JSON inputs. UTF-8 JSON Lines stay in the JVM; other layouts and encodings are first split by Python."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial

import pyarrow as pa
from pyspark.sql import Column, DataFrame, SparkSession
from pyspark.sql import functions as F
from pyspark.sql.types import ArrayType, DataType, MapType, StringType, StructField, StructType, VariantType

from commitlake.pipelines.engine.spark_internals.jvm import per_application_by
from commitlake.pipelines.messaging.inputs import json_text, limits
from commitlake.pipelines.messaging.inputs.column_names import (
    ColumnMapping,
    ColumnSpec,
    map_columns,
    unknown_column,
)
from commitlake.pipelines.messaging.inputs.decoding import NOT_UTF8, decode, to_bytes
from commitlake.pipelines.messaging.inputs.detection import FileLayout, compression_of
from commitlake.pipelines.messaging.inputs.files import InputFile
from commitlake.pipelines.messaging.inputs.json_parser import json_records
from commitlake.pipelines.messaging.inputs.json_survey import JsonSurvey, survey_json
from commitlake.pipelines.messaging.inputs.options import InputOptions
from commitlake.pipelines.messaging.inputs.scan import SPLIT_COLUMNS, FileScan, in_batches
from commitlake.pipelines.messaging.inputs.values import key_words, quoted, single_tag

# Other fields are read as strings and converted later, so that an error can name the field. Keys may be a list, and a
# sharding key's type determines its hash.
_FIELD_TYPES: dict[str, DataType] = {
    "keys": VariantType(),
    "sharding_key": VariantType(),
    "properties": MapType(StringType(), StringType()),
}
_IDS = ("keys", "unique_key", "cancel_unique_key")
_CORRUPT = "_corrupt_line"
_NAMES_WITH_ADVICE = 20
# Hadoop skips a longer line without buffering it.
_MAX_LINE_OPTION = "mapreduce.input.linerecordreader.line.maxlength"


@dataclass(frozen=True)
class JsonReader:
    """Reads JSON files, parsing only the fields that a preliminary scan (`survey`) found in them.

    Attributes:
        is_splittable: Whether every file is UTF-8 JSON Lines.
    """

    scan: FileScan
    spec: ColumnSpec
    mapping: ColumnMapping
    survey: JsonSurvey
    is_splittable: bool
    encoding: str | None

    def rows(self, spark: SparkSession, files: Sequence[InputFile]) -> DataFrame:
        """Read JSON files into message or request columns, plus each row's file split, original text and parse error."""
        has_text, parsed, columns = self._columns()
        lines = (
            self.scan.lines(spark, files)
            if self.is_splittable
            else _records(spark, self.scan, files, self.encoding)
        )
        return lines.where(has_text).withColumns(parsed).select(*columns)

    @per_application_by(
        lambda self: repr(
            (self.scan.partitions, self.spec, self.mapping, replace(self.survey, bytes_by_file={}))
        )
    )
    def _columns(self) -> tuple[Column, dict[str, Column], list[Column | str]]:
        """Build the test for a non-blank line, the parsed structs, and the columns that refer to those."""
        line, partitions = F.col("value"), self.scan.partition_values()
        fields, columns, problems = _FieldParser(), {}, list[Column]()
        for target, sources in self.mapping.sources.items():
            values = [partitions[name] for name in sources if name in partitions]
            values = values or [self._value(fields, target, name, problems) for name in sources]
            columns[target] = F.coalesce(*values)
            if len(values) > 1:
                is_repeated = F.size(F.array_compact(F.array(*values))) > 1
                problems.append(F.when(is_repeated, f"{target} is given twice, as {' and '.join(sources)}"))
        if self.mapping.body_fields is not None:
            columns["body"] = self._whole_row(line)
        return (
            json_text.has_text(line),
            fields.structs(line),
            [
                *SPLIT_COLUMNS,
                (F.make_valid_utf8(line) if self.survey.has_garbled else line).alias("raw"),
                F.coalesce(*self._line_problems(line, fields.is_corrupt()), *problems).alias("problem"),
                *[value.alias(name) for name, value in columns.items()],
            ],
        )

    def _value(self, fields: _FieldParser, target: str, name: str, problems: list[Column]) -> Column:
        """Build the column `target` from the JSON field `name`, and add its validation errors to `problems`."""
        if self._is_text(target):
            return fields.field(name, StringType(), is_protected=False)
        is_headers = target == "properties" and self.mapping.is_kafka
        kind = StringType() if is_headers else _FIELD_TYPES.get(target, StringType())
        is_protected = self.survey.has_decimals and target != "sharding_key"
        value = fields.field(name, kind, is_protected)
        if target == "keys":
            value = key_words(value, kind).value
        elif target == "tags":
            is_list = F.when(value.startswith("["), _is_nested(name))
            tag = single_tag(F.from_json(value, "array<string>"))
            value = F.when(is_list, tag.value).otherwise(value)
            problems.append(F.when(is_list, tag.problem))
        elif target == "body":
            is_escaped = F.when(value.contains("\\uD"), _is_nested(name))
            value = F.when(is_escaped, json_text.unescape_surrogates(value)).otherwise(value)
        if not is_protected:
            return value
        if isinstance(kind, MapType):
            return F.transform_values(value, lambda _, text: json_text.restore_decimals(text))
        return json_text.restore_decimals(value, is_id=target in _IDS)

    def _is_text(self, target: str) -> bool:
        """Return whether the survey has shown that a column's fields hold only strings, which need no further parsing."""
        names = self.mapping.sources[target]
        return (
            self.survey.is_flat and target != "properties" and set(names).isdisjoint(json_text.TYPED_FIELDS)
        )

    def _whole_row(self, line: Column) -> Column:
        """Build the body for `--row-as-body`: the JSON line, plus the values of its partition directories."""
        text = F.btrim(line, F.lit(" \t\r\n"))
        partitions = [
            value.alias(name)
            for name, value in self.scan.partition_values().items()
            if name not in self.survey.names
        ]
        if not partitions:
            return text
        extra = F.to_json(F.struct(*partitions), {"ignoreNullFields": "false"})
        merged = F.concat(F.left(text, F.length(text) - 1), F.lit(","), F.substr(extra, F.lit(2)))
        return F.when(text.rlike(r"\A\{\s*\}\z"), extra).otherwise(merged)

    def _line_problems(self, line: Column, is_corrupt: Column) -> Iterator[Column]:
        names = F.json_object_keys(line)
        if self.survey.has_garbled:
            yield self._garbled_problem(line)
        if self.survey.malformed_files:
            yield F.when(names.isNull(), _malformed_problem(line))
        yield F.when(
            is_corrupt,
            F.when(
                F.length(line) > limits.MAX_JSON_STRING_CHARS,
                f"a JSON string exceeds the limit of {limits.MAX_JSON_STRING_CHARS:,} characters",
            )
            .when(line.rlike(r"\t"), "not a JSON object, or a string has an unescaped tab")
            .otherwise(
                "properties: expected an object of strings"
                if "properties" in self.mapping.sources
                else "not a JSON object"
            ),
        )
        if self.survey.may_have_trailing_text:
            yield F.when(
                ~json_text.is_one_object(line), "text follows the JSON object; expected one object per line"
            )
        if self.survey.has_repeated_names:
            repeated = F.filter(names, lambda name, index: F.array_position(names, name) <= index)
            yield F.concat(F.lit("field "), quoted(F.get(repeated, 0)), F.lit(" is given twice"))
        if unknown := self.mapping.unknown:
            others = F.array_except(
                names, F.lit(sorted(set(self.survey.names).difference(unknown))).cast("array<string>")
            )
            advice = [
                F.when(F.get(others, 0) == name, self.spec.advice(name))
                for name in unknown[:_NAMES_WITH_ADVICE]
            ]
            message = F.format_string(
                "unknown column %s; %s",
                F.array_join(F.transform(others, quoted), ", "),
                F.coalesce(*advice, F.lit(self.spec.advice(""))),
            )
            yield F.when(F.size(others) > 0, message)

    def _garbled_problem(self, line: Column) -> Column:
        fields = F.from_json(json_text.with_replacement_characters(line), "map<string,string>")
        affected = F.filter(
            F.map_entries(fields), lambda entry: entry["value"].contains("\N{REPLACEMENT CHARACTER}")
        )
        names = F.coalesce(
            F.nullif(F.array_join(F.array_sort(affected["key"]), ", "), F.lit("")), F.lit("the line")
        )
        unpaired = F.format_string(
            "%s: %s is half of a surrogate pair, not a character", names, json_text.unpaired_surrogate(line)
        )
        return F.when(~F.is_valid_utf8(line), F.concat(names, F.lit(f": {NOT_UTF8}"))).when(
            json_text.is_garbled(line), unpaired
        )


class _FieldParser:
    """Collects fields into as few `from_json` calls as possible, normally one.

    A further call is needed for names that differ only in case, or for one field that is read in two ways.
    """

    def __init__(self) -> None:
        self._calls: list[tuple[bool, dict[str, StructField]]] = []

    def field(self, name: str, kind: DataType, is_protected: bool) -> Column:
        wanted = StructField(name, kind)
        for index, (protects, fields) in enumerate(self._calls):
            if protects == is_protected and fields.setdefault(name.lower(), wanted) == wanted:
                return F.col(f"parsed_{index}")[name]
        self._calls.append((is_protected, {}))
        return self.field(name, kind, is_protected)

    def structs(self, line: Column) -> dict[str, Column]:
        return {
            f"parsed_{index}": F.from_json(
                json_text.protect_decimals(line) if protects else line,
                StructType([*fields.values(), StructField(_CORRUPT, StringType())]),
                {"columnNameOfCorruptRecord": _CORRUPT},
            )
            for index, (protects, fields) in enumerate(self._calls)
        }

    def is_corrupt(self) -> Column:
        corrupt = [F.col(f"parsed_{index}")[_CORRUPT] for index in range(len(self._calls))]
        return F.coalesce(*corrupt, F.lit(None)).isNotNull()


def open_json(
    spark: SparkSession,
    scan: FileScan,
    spec: ColumnSpec,
    options: InputOptions,
    layout_of: Callable[[InputFile], FileLayout],
) -> JsonReader:
    """Create a JSON reader by scanning the files for field names. Raises BadInput for a corrupt or oversized file."""
    survey = _survey_lines(spark, scan, layout_of) if layout_of(scan.files[0]).is_splittable else None
    is_splittable = survey is not None
    if survey is None:
        for file in scan.files:
            if file.size_bytes > limits.MAX_DOCUMENT_BYTES and layout_of(file).is_document:
                raise limits.document_too_large(file.name)
        survey = survey_json(_records(spark, scan, scan.files, options.encoding), scan)
        if survey.overlong_files:
            raise limits.line_too_long(scan.files[survey.overlong_files[0]].name)
    mapping = map_columns(list(dict.fromkeys([*survey.names, *scan.partitions])), spec, options, is_json=True)
    for name in scan.partitions:
        if name in mapping.unknown:
            raise unknown_column(name, spec)
    return JsonReader(scan, spec, mapping, survey, is_splittable, options.encoding)


def open_plain_json(
    scan: FileScan, spec: ColumnSpec, options: InputOptions, names: Iterable[str]
) -> JsonReader:
    """Create a JSON reader without a scan, for lines in which `plain_json_fields` has found these names."""
    survey = JsonSurvey(
        tuple(sorted(names)),
        (),
        {},
        (),
        has_garbled=False,
        has_decimals=False,
        has_repeated_names=False,
        may_have_trailing_text=False,
        is_flat=False,
    )
    mapping = map_columns(list(survey.names), spec, options, is_json=True)
    return JsonReader(scan, spec, mapping, survey, is_splittable=True, encoding=None)


def _survey_lines(
    spark: SparkSession, scan: FileScan, layout_of: Callable[[InputFile], FileLayout]
) -> JsonSurvey | None:
    """Scan the files as UTF-8 JSON Lines. Returns None if one needs the Python parser, as a JSON array does."""
    # A skipped line shows as missing bytes, but only if the file's size is that of its text.
    may_skip = not any(compression_of(file.name) for file in scan.files)
    skipping = {_MAX_LINE_OPTION: str(limits.MAX_LINE_BYTES + 2)} if may_skip else {}
    survey = survey_json(scan.lines(spark, scan.files, **skipping), scan)
    overlong = [
        file
        for index, file in enumerate(scan.files)
        if index in survey.overlong_files
        or file.size_bytes - survey.bytes_by_file.get(index, 0) >= limits.MAX_LINE_BYTES
    ]
    suspects = [*overlong, *(scan.files[index] for index in survey.malformed_files)]
    if not all(layout_of(file).is_splittable for file in suspects):
        return None
    if overlong:
        raise limits.line_too_long(overlong[0].name)
    return survey


def _records(
    spark: SparkSession, scan: FileScan, files: Sequence[InputFile], encoding: str | None
) -> DataFrame:
    return scan.parsed(spark, files, partial(_parse_file, encoding), ["value"])


def _parse_file(encoding: str | None, chunks: Iterable[bytes], name: str) -> Iterator[list[pa.Array]]:
    return in_batches(map(to_bytes, json_records(decode(chunks, name, encoding), name)))


def _is_nested(name: str) -> Column:
    """Test whether the JSON field `name` holds a real object or array, rather than a string that contains JSON text."""
    kinds = (MapType(StringType(), StringType()), ArrayType(StringType()))
    as_object, as_array = (
        F.from_json("value", StructType([StructField(name, kind)]))[name] for kind in kinds
    )
    return as_object.isNotNull() | as_array.isNotNull()


def _malformed_problem(line: Column) -> Column:
    """Explain a line that Jackson rejects. Spark does not expose Jackson's reason."""
    opening_brackets = F.length(line) - F.length(F.translate(line, "[{", ""))
    return (
        F.when(
            opening_brackets > limits.MAX_JSON_DEPTH,
            f"not a JSON object, or nested deeper than the limit of {limits.MAX_JSON_DEPTH:,} levels",
        )
        .when(
            line.rlike(r":\s*(?:NaN|-?Infinity)\s*[,}]"),
            "not a JSON object: write null instead of NaN or Infinity",
        )
        .otherwise("not a JSON object")
    )
