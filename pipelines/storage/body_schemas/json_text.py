"""Generate SQL that turns the bytes of a JSON body into text that `from_json` parses without changing a value.

`from_json` passes numbers through a double, rounds and wraps them. Every number and boolean is therefore rewritten as a
string that starts with `MARK`, so that its exact text survives parsing and can still be told from a quoted value.
"""

from commitlake.pipelines.storage.body_schemas.conversion import shortened
from commitlake.pipelines.storage.body_schemas.options import BodyOptions
from commitlake.pipelines.storage.store.sql_text import text_literal

MARK = "~#n#~"
# Replaces the backslash of an escape that is half of a surrogate pair. Spark would read the escape as a question mark.
HALF_PAIR = f"?{MARK}"
# Precedes the bracket or brace with which a string starts, while its quotes are removed.
STRING_SIGN = f"<{MARK}"

# Java's regular expressions recurse on long input unless every repetition is possessive. \G makes each match continue where
# the previous one ended, so that the inside of a string is never mistaken for a token.
_STRING = r'"(?:[^"\\]++|\\.)*+"'
_NUMBER = r"-?(?:0|[1-9]\d*+)(?:\.\d++)?(?:[eE][-+]?\d++)?"
_LITERAL = rf"(?>{_NUMBER}|true|false|NaN|[-+]?Infinity|[-+]INF)"
_NEXT_LITERAL = rf"\G((?:{_STRING}|[{{}}\[\],: \t\r\n]++|null)*+)({_LITERAL})(?!\s*+:)"
# fastjson does not quote the keys of a map if they are numbers, booleans or null.
_KEY = rf"(?>{_LITERAL}|null)(?=\s*+:)"
_NEXT_UNQUOTED_KEY = rf'\G((?:{_STRING}|[^"{{,]++|[{{,](?!\s*+{_KEY}))*+[{{,]\s*+)({_KEY})'
_NEXT_HALF_PAIR = (
    r"(?i)\G((?:[^\\]++|\\ud[89ab]..\\ud[c-f]..|\\(?!ud[89a-f]).)*+)\\(?=(?-i:u)d[89a-f]\p{XDigit}{2})"
)
# Emoji, and any other character beyond U+FFFF.
_EMOJI = r"[\x{10000}-\x{10FFFF}]|\\u[dD][89abAB]"
# Backslashes that are a string's own text, before what could be taken for the rest of an escape.
_LITERAL_BACKSLASHES = r"(?<!\\)(?:\\\\)*+(?:\\u005[cC]|(?<=\\))(?=uD|u?\\u00)"
_TWICE_ESCAPED_PAIR = r"\\(\\uD[89AB]..)\\(\\uD[C-F]..)"
_SEPARATOR = f"{MARK}!"

# For each character set, Java's name and the bytes that it maps. Spark fails the whole query on any other byte sequence.
# GB18030 includes GBK and GB2312.
_GB18030 = (
    r"[\x00-\x7f]++|[\x81-\xfe][\x40-\x7e\x80-\xfe]|[\x81-\x83\x90-\xe2]\d[\x81-\xfe]\d"
    r"|\x84(?:0[\x81-\xfe]\d|1[\x81-\xa3]\d|1\xa4[0-6])|\xe3(?:[01][\x81-\xfe]\d|2[\x81-\x99]\d|2\x9a[0-5])"
)
JAVA_CHARSETS = {
    "gbk": ("GB18030", _GB18030),
    "iso-8859-1": ("ISO-8859-1", r"[\x00-\xff]++"),
    "windows-1252": ("windows-1252", r"[^\x81\x8d\x8f\x90\x9d]++"),
}
_UTF8_BOM = "X'EFBBBF'"
_NON_ASCII = r"[\x80-\xff]+"


def session_settings(options: BodyOptions) -> dict[str, str]:
    """Return the Spark settings that the SQL of `text_sql` needs. A catalog view keeps those it was created with."""
    # This only lengthens the list of names that `decode` accepts.
    return {"spark.sql.legacy.javaCharsets": "true"} if options.charset in ("gbk", "windows-1252") else {}


def matches(text: str, pattern: str) -> str:
    """Return SQL that tests whether the string expression `text` contains a match of a regular expression."""
    return f"{text} RLIKE {text_literal(pattern)}"


def replaced(text: str, pattern: str, replacement: str) -> str:
    """Return SQL that replaces every match of a regular expression in the string expression `text`."""
    return f"regexp_replace({text}, {text_literal(pattern)}, {text_literal(replacement)})"


def text_sql(body: str, charset: str) -> str:
    """Return SQL for the text of `body`, or NULL if it is not in this character set. A byte order mark means UTF-8."""
    text = _as_utf8(body)
    if charset in JAVA_CHARSETS:
        name, characters = JAVA_CHARSETS[charset]
        is_valid = f"{_consists_of(body, characters)} AND NOT ({_is_utf8_instead(body, charset)})"
        text = f"IF({is_valid}, decode({body}, '{name}'), NULL)"
    return f"IF(substring({body}, 1, 3) = {_UTF8_BOM}, {_as_utf8(f'substring({body}, 4)')}, {text})"


def charset_error_sql(body: str, charset: str) -> str:
    """Return SQL that explains why `text_sql` is NULL."""
    runs = f"regexp_extract_all({_as_latin1(body)}, {text_literal(_NON_ASCII)}, 0)"
    invalid = f"filter({runs}, run -> {_as_utf8(_as_bytes('run'))} IS NULL)"
    shown = _as_bytes(f"left(coalesce(get({invalid}, 0), get({runs}, 0)), 12)")
    causes = {f"hex(substring({body}, 1, 2)) IN ('FFFE', 'FEFF')": "it has a UTF-16 byte order mark"}
    if charset == "utf-8":
        causes[_consists_of(body, _GB18030)] = "it may be GBK, which needs --charset gbk"
    else:
        causes[_is_utf8_instead(body, charset)] = "it is UTF-8"
    branches = " ".join(f"WHEN {test} THEN '{cause}'" for test, cause in causes.items())
    cause = f"CASE {branches} ELSE 'check --charset' END"
    return (
        f"concat('the body is not a JSON object in {charset.upper()} (bytes ', hex({shown}), '); ', {cause})"
    )


def marked_sql(text: str, options: BodyOptions) -> str:
    """Return SQL that rewrites each number and boolean of a JSON text as a marked string. Invalid JSON stays invalid."""
    # C programs often send a string's terminator too. TRIM alone would index every character of every body.
    text = f"IF(endswith({text}, chr(0)), TRIM(TRAILING chr(0) FROM {text}), {text})"
    if options.unquoted_keys:
        text = replaced(text, _NEXT_UNQUOTED_KEY, '$1"$2"')
    return replaced(text, _NEXT_LITERAL, f'$1"{MARK}$2"')


def unmarked_sql(value: str) -> str:
    """Return SQL that restores the original text of a marked value, or of those inside an object or array."""
    return replaced(value, f'"{MARK}([^"]*)"|^{MARK}', "$1")


def has_emoji_sql(text: str) -> str:
    """Return SQL that tests a JSON text for characters which `from_json` escapes in an object that it reads as a STRING."""
    return matches(text, _EMOJI)


def separated_sql(text: str) -> str:
    """Return SQL that splits the text in a JSON text's strings which only looks like the escape of an emoji."""
    return replaced(text, _LITERAL_BACKSLASHES, f"$0{_SEPARATOR}")


def unescaped_sql(parsed: str) -> str:
    """Return SQL that turns the parsed result of `separated_sql` back into JSON, whose strings have no escaped emoji."""
    text = replaced(f"to_json({parsed}, map('ignoreNullFields', 'true'))", _TWICE_ESCAPED_PAIR, "$1$2")
    return f"replace({text}, '{_SEPARATOR}')"


def shown_sql(value: str) -> str:
    """Return SQL that displays a parsed value as the body has it: a string in quotes, and anything else without."""
    is_unquoted = f"startswith({value}, '{MARK}') OR left({value}, 1) IN ('{{', '[')"
    shown = f"IF({is_unquoted}, {unmarked_sql(value)}, concat('\"', {value}, '\"'))"
    return f"replace(replace({shown}, '{STRING_SIGN}'), '{HALF_PAIR}', chr(92))"


def syntax_error_sql(text: str, options: BodyOptions) -> str:
    """Return SQL that explains why `text` is not a JSON object."""
    error = f"concat('the body is not a JSON object: ', IF({text} = '', 'it is empty', {shortened(text)}))"
    if options.unquoted_keys:
        return error
    key = f"regexp_extract({text}, {text_literal(_NEXT_UNQUOTED_KEY)}, 2)"
    unquoted = f"concat('the body has the unquoted key ', {key}, ', as fastjson writes it, which needs --unquoted-keys')"
    return f"IF(startswith({text}, '{{') AND {key} != '', {unquoted}, {error})"


def with_half_pairs_sql(text: str) -> str:
    """Return SQL that puts HALF_PAIR into each escape that is half of a surrogate pair in the variable `text`."""
    replaced_text = replaced(text, _NEXT_HALF_PAIR, f"$1{HALF_PAIR}")
    return f"IF(contains({text}, concat(chr(92), 'u')), {replaced_text}, {text})"


def utf8_sign(charset: str) -> str:
    """Return a pattern for the bytes which show that a body that is valid UTF-8 is not meant in this character set."""
    # One Chinese character in GBK is often also a 2-byte UTF-8 sequence, so only longer sequences count for it.
    return r"[\xe0-\xf4]" if charset == "gbk" else _NON_ASCII


def _is_utf8_instead(body: str, charset: str) -> str:
    """Return SQL that recognizes UTF-8, which other character sets would decode to the wrong characters."""
    return f"{_as_utf8(body)} IS NOT NULL AND {matches(_as_latin1(body), utf8_sign(charset))}"


def _consists_of(body: str, characters: str) -> str:
    return matches(_as_latin1(body), rf"\A(?:{characters})*+\z")


def _as_utf8(body: str) -> str:
    return f"try_validate_utf8(CAST({body} AS STRING))"


def _as_latin1(body: str) -> str:
    return f"decode({body}, 'ISO-8859-1')"


def _as_bytes(latin1: str) -> str:
    return f"encode({latin1}, 'ISO-8859-1')"
