"""Exceptions raised by commitlake. Messages may change between releases; classes and codes do not."""

import re
import shlex
from dataclasses import dataclass

# The first lines of these exceptions say only where they came from.
_PY4J_CALL, _PYTHON_WORKER = "An error occurred while calling", "thrown from the Python worker"
_JAVA_CAUSE = re.compile("Caused by: (.+)")
_JAVA_PACKAGE = re.compile(r"\b(?:[a-z]\w*\.)+(?=[A-Z][\w$]*(?:Exception|Error)\b)")


@dataclass(frozen=True)
class Command:
    """A complete command that resolves a problem. Its text is for a message, in backticks and quoted for a shell."""

    arguments: tuple[str, ...]

    @classmethod
    def of(cls, name: str, store_uri: str, *options: str) -> Command:
        return cls((name, "--store", store_uri, *options))

    def __str__(self) -> str:
        return f"`{shlex.join(('commitlake', *self.arguments))}`"


class StoreError(Exception):
    """An operation failed. Commits made before the failure remain. The CLI exits with status 1.

    Attributes:
        code: Stable identifier of the cause, such as `COMMIT_CONFLICT`.
        remedy: For some errors of `archive`, `materialize` and `sync`, the command that the message advises. Its
            `arguments` are the words after `commitlake`.
    """

    code = "STORE_ERROR"

    def __init__(self, *args: object, code: str | None = None, remedy: Command | None = None) -> None:
        super().__init__(*args)
        self.remedy = remedy
        if code is not None:
            self.code = code


class CommitConflictError(StoreError):
    """A concurrent writer committed first. Reaches the caller only if every retry conflicted; safe to retry."""

    code = "COMMIT_CONFLICT"


class TableMissingError(StoreError):
    """A table of the store was deleted or never created. The message names the command that creates it."""

    code = "TABLE_MISSING"


class EmptyCommitError(StoreError):
    """A commit file of one of the store's tables is empty. The message names the command that repairs it."""

    code = "DELTA_COMMIT_EMPTY"


class DamagedTableError(StoreError):
    """A table has lost a commit, or another tool has changed its rows. The message names the command that repairs it."""

    code = "TABLE_MODIFIED"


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
    """Describe any exception in one line that includes its cause, also if that was raised in the JVM or a Python worker."""
    kind = type(failure).__name__
    try:
        text = str(failure).strip()
    except Exception:  # the text of a Java exception is fetched from the JVM
        return f"{kind}, after which the JVM could not be reached"
    if not text:
        return kind
    if isinstance(failure, LookupError | AttributeError | TypeError | AssertionError):
        text = f"{kind}: {text}"  # such as "KeyError: 'id'"
    lines = text.splitlines()
    if _PYTHON_WORKER in lines[0]:
        return lines[-1]
    if lines[0].startswith(_PY4J_CALL) and len(lines) > 1:
        lines = [lines[1].removeprefix(": "), *lines[2:]]
    first, root = lines[0], next(filter(None, map(_JAVA_CAUSE.match, reversed(lines))), None)
    if root is not None and root[1] not in first:
        first = f"{first.rstrip('.: ')}; caused by {root[1]}"
    return _JAVA_PACKAGE.sub("", first)


def as_store_error(failure: Exception, code: str) -> StoreError:
    """Return a StoreError as it is, and describe any other exception in one that has `code`."""
    if isinstance(failure, StoreError):
        return failure
    error = StoreError(with_period(describe_failure(failure)), code=code)
    error.__cause__ = failure
    return error


def is_missing_file(failure: BaseException) -> bool:
    """Return whether the driver or a Spark task has failed to open a file that does not exist."""
    return isinstance(failure, FileNotFoundError) or "FILE_NOT_EXIST" in str(failure)


def describe_parse_failure(failure: BaseException) -> str:
    """Turn an exception from reading or parsing one of RocketMQ's files into a short phrase for an error message.

    Exceptions whose own text would not help a user are reworded: `KeyError('x')` becomes "field 'x' is missing".
    """
    if isinstance(failure, KeyError):
        return f"field {failure} is missing"
    if isinstance(failure, AttributeError | TypeError):
        return "a value has a different type than RocketMQ writes"
    return describe_failure(failure)
