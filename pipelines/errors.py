"""Exceptions raised by commitlake. Messages may change between releases; classes and codes do not."""


class StoreError(Exception):
    """An operation failed. Commits made before the failure remain. The CLI exits with status 1.

    Attributes:
        code: Stable identifier of the cause, such as `COMMIT_CONFLICT`.
    """

    code = "STORE_ERROR"

    def __init__(self, *args: object, code: str | None = None) -> None:
        super().__init__(*args)
        if code is not None:
            self.code = code


class CommitConflictError(StoreError):
    """A concurrent writer committed first. Reaches the caller only if every retry conflicted; safe to retry."""

    code = "COMMIT_CONFLICT"


class TableMissingError(StoreError):
    """A table of the store was deleted or never created. The message names the command that creates it."""

    code = "TABLE_MISSING"


class BadInput(StoreError):
    """An argument or the input is invalid, and nothing was written. The CLI exits with status 2.

    `run_cycle` raises it after running the steps that do not need that input.
    """

    code = "BAD_INPUT"


def capitalized(text: str) -> str:
    """Upper-case the first letter of a phrase that starts an error message. Unlike `str.capitalize`, keep the rest."""
    return text[:1].upper() + text[1:]


def with_period(text: object) -> str:
    """End text with a period unless it already ends a sentence, as another program's error text may or may not."""
    stripped = str(text).rstrip()
    return stripped if stripped.endswith((".", "?", "!")) else f"{stripped}."


def as_sentence(phrase: str) -> str:
    """Turn a phrase into an error message. It must not start with a case-sensitive name."""
    return with_period(capitalized(phrase))


def describe_failure(failure: BaseException) -> str:
    """Turn an exception from reading or parsing a file into a short phrase for an error message.

    Exceptions whose own text would not help a user are reworded: `KeyError('x')` becomes "field 'x' is missing".
    """
    if isinstance(failure, KeyError):
        return f"field {failure} is missing"
    if isinstance(failure, AttributeError | TypeError):
        return "a value has a different type than RocketMQ writes"
    return str(failure).strip().partition("\n")[0] or "it cannot be read"
