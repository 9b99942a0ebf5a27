"""SQL that applies a group's stored filters to a message with `tags`, and its record `latest`."""

# The characters that Java's trim() removes from a tag.
_BLANKS = "concat_ws('', transform(sequence(0, 32), it -> chr(it)))"


def selection_sql(prefix: str = "") -> str:
    """Parse the filter whose columns have a prefix into its `type`, `text` and `tags`."""
    kind, text = f"{prefix}expression_type", f"{prefix}expression"
    return f"""struct({kind} AS type, {text} AS text, IF({kind} = 'TAG' AND {text} NOT IN ('', '*'),
        transform(split({text}, '[|][|]'), tag -> btrim(tag, {_BLANKS})), NULL) AS tags)"""


def rejects_sql(selection: str) -> str:
    """Return true if a filter is known to leave the message out, and otherwise false or NULL."""
    return f"""({selection}.type = 'SQL92' AND array_contains(latest.rejected_by, {selection}.text)
        OR NOT nvl(array_contains({selection}.tags, tags), {selection}.tags IS NULL))"""
