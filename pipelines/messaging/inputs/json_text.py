"""Column expressions that guard against the ways in which Spark's JSON parser changes or drops text."""

import secrets

from pyspark.sql import Column
from pyspark.sql import functions as F

# Everything up to the next number that a round trip through a double could change. Spark also accepts single quotes.
# Possessive groups keep Java's matcher from recursing on long lines.
_STRING = r'"[^"\\]*(?:\\.[^"\\]*)*+(?:"|\z)'
_BEFORE_DECIMAL = (
    "(?:" + "|".join([_STRING, r"[^\"'\d-]+", r"(?!-0)-?\d++(?![.eE])", _STRING.replace('"', "'")]) + ")*+"
)
_NUMBER = r"-?(?:0|[1-9]\d*+)(?:\.\d++)?(?:[eE][+-]?\d++)?"
# A value that is such a number, or an array of anything but simple strings.
_MAY_HOLD_DECIMAL = r'\A\s*+(?:-0|-?\d++[.eE]|\[(?!(?:[\s,]|"[^"\\]*+")*+\]))'
# Random, so that no input can contain them. They never reach the output.
_OPEN, _CLOSE, _BACKSLASH = (f"<{secrets.token_hex(8)}>" for _ in range(3))

# The fields that a flat object may have with an integer, a boolean or an object of strings. Its others are strings.
TYPED_FIELDS = (
    "queue_id", "flag", "sys_flag", "delay_level", "born_timestamp", "arrival", "delay_ms", "deliver_at_ms", "batch",
    "transaction", "properties", "priority",
)  # fmt: skip
_CLOSED_STRING = r'(?>"[^"\\]*(?:\\.[^"\\]*)*+")'
_FLAT_FIELD = (
    rf"\s*+(?:{_CLOSED_STRING}\s*+:\s*+(?:{_CLOSED_STRING}|null)"
    rf'|"(?:{"|".join(TYPED_FIELDS)})"\s*+:\s*+(?:(?!-0)-?\d++|true|false|\{{(?:{_CLOSED_STRING}|[\s:,])*+\}}))'
    r"\s*+(?:,|(?=\}))"
)
_MATCHED_DEPTH = 8

_ESCAPED_BACKSLASH = r"\\\\"
_SURROGATE_PAIR = r"\\u[dD][89abAB][0-9a-fA-F]{2}\\u[dD][c-fC-F][0-9a-fA-F]{2}"
_SURROGATE = r"\\u[dD][89a-fA-F][0-9a-fA-F]{2}"


def has_text(line: Column) -> Column:
    """Test whether a line contains anything but whitespace."""
    # Nearly every line starts with a brace, which is cheaper to test than the pattern.
    return F.trim(line).startswith("{") | line.rlike(r"\S")


def after_flat_fields(line: Column) -> Column:
    """Extract the rest of a JSON object, from its first field that is not flat (`TYPED_FIELDS`) to its closing brace.

    The result is `}` for a flat object. It is empty if text may follow the object, which takes `is_one_object` to decide.
    """
    token = rf"{_CLOSED_STRING}|[^\"'\[\]{{}}]++"
    balanced = f"(?:{token})*+"
    for _ in range(_MATCHED_DEPTH):
        balanced = rf"(?:{token}|[\[{{]{balanced}[\]}}])*+"
    return F.regexp_extract(line, rf"\A\s*+\{{(?:{_FLAT_FIELD})*+({balanced}\}})[ \t\r\n]*+\z", 1)


def is_one_object(line: Column) -> Column:
    """Test that nothing follows a line's JSON object, because Spark would ignore it. True if the line is not an object.

    If the first closing brace is the last character, nothing can follow. Any other line is parsed inside brackets and
    inside braces: trailing text cannot be valid in both.
    """
    ends_at_first_brace = F.instr(line, "}") == F.length(line)
    in_brackets = F.json_array_length(F.concat(F.lit("["), line, F.lit("]"))) == 1
    in_braces = F.json_object_keys(F.concat(F.lit('{"":'), line, F.lit("}"))).isNotNull()
    is_one = F.coalesce(in_brackets & in_braces, F.lit(False))
    is_object = F.json_object_keys(line).isNotNull()
    return F.when(ends_at_first_brace, True).otherwise(is_one | ~is_object)


def has_decimals(json: Column) -> Column:
    """Test whether a JSON object has a number with a fraction or an exponent, or a negative zero."""
    # The exact pattern costs several times as much as parsing the line, so first look only at what follows each colon.
    # A colon after \" is inside a string, unless that backslash is itself escaped.
    has_embedded_json = json.contains(r"\":") & ~json.contains(r'\\":')
    values = F.split(F.when(has_embedded_json, F.replace(json, F.lit(r"\":"))).otherwise(json), ":")
    is_candidate = F.exists(values, lambda value: value.rlike(_MAY_HOLD_DECIMAL))
    return F.when(is_candidate, json.rlike(rf"(?s)\A{_BEFORE_DECIMAL}[-\d]")).otherwise(False)


def protect_decimals(json: Column) -> Column:
    """Quote and mark the decimals in JSON text, so that `from_json` does not turn `12345678.90` into `1.23456789E7`."""
    return F.regexp_replace(json, rf"(?s)\G({_BEFORE_DECIMAL})({_NUMBER})", f'$1"{_OPEN}$2{_CLOSE}"')


def restore_decimals(value: Column, *, is_id: bool = False) -> Column:
    """Undo `protect_decimals` in a parsed string. An id also loses the `.0` that pandas appends to integers."""
    suffix = r"(?:\.0)?" if is_id else ""
    return F.regexp_replace(value, f'"?{_OPEN}|{suffix}{_CLOSE}"?', "")


def unescape_surrogates(json: Column) -> Column:
    """Restore emoji and similar characters, which Spark escapes when it converts a nested JSON value to a string."""
    # Quote the text as a JSON string in which only those escapes stay active, then parse it.
    masked = F.replace(json, F.lit("\\" * 2), F.lit(_BACKSLASH))
    quoted = F.replace(F.regexp_replace(masked, r'\\(?!uD)|"', r"\\$0"), F.lit(_BACKSLASH), F.lit("\\" * 4))
    return F.from_json(F.concat(F.lit('["'), quoted, F.lit('"]')), "array<string>")[0]


def is_garbled(line: Column) -> Column:
    """Test for invalid UTF-8 or an unpaired surrogate escape, both of which Spark would silently replace."""
    # Few lines have such an escape, so the substring tests spare most of them the patterns.
    may_have_surrogate = line.contains("\\u") & (line.contains("\\ud") | line.contains("\\uD"))
    return ~F.is_valid_utf8(line) | (may_have_surrogate & (unpaired_surrogate(line) != ""))


def unpaired_surrogate(line: Column) -> Column:
    """Extract the first unpaired surrogate escape; empty if there is none."""
    return F.regexp_extract(_without_pairs(line), _SURROGATE, 0)


def with_replacement_characters(line: Column) -> Column:
    """Replace invalid UTF-8 and unpaired surrogates with U+FFFD, so that parsing reveals the affected fields."""
    return F.regexp_replace(_without_pairs(F.make_valid_utf8(line)), _SURROGATE, r"\\uFFFD")


def _without_pairs(line: Column) -> Column:
    return F.regexp_replace(F.regexp_replace(line, _ESCAPED_BACKSLASH, "__"), _SURROGATE_PAIR, "__")
