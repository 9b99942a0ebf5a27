"""Print the options, Python names and error codes of the reference. Run it at a release's commit, for its fixture."""

import dataclasses
import inspect
import re
from collections.abc import Iterator
from enum import Enum
from pathlib import Path

import commitlake
from commitlake.jobs.launch.cli import COMMAND_GROUPS, load_command

REFERENCE = Path(__file__).resolve().parent.parent / "docs" / "reference"


def options() -> Iterator[str]:
    for name in (name for names in COMMAND_GROUPS.values() for name in names):
        for param in load_command(name).params:
            yield from (f"{name} {each}" for each in (*param.opts, *param.secondary_opts) if each[0] == "-")


def with_parameters(path: str, value: object) -> Iterator[str]:
    yield path
    if (
        inspect.isfunction(value)
        or inspect.ismethod(value)
        or value in (commitlake.Store, commitlake.Cluster, commitlake.Producer)
    ):
        yield from (f"{path}({each})" for each in inspect.signature(value).parameters)


def python_names() -> Iterator[str]:
    for name in commitlake.__all__:
        value = getattr(commitlake, name)
        yield from with_parameters(name, value)
        if dataclasses.is_dataclass(value):
            yield from (f"{name}.{field.name}" for field in dataclasses.fields(value))
        if isinstance(value, type):
            members = value.__members__ if issubclass(value, Enum) else dir(value)
            for member in (each for each in members if each[0] != "_" and not hasattr(Exception, each)):
                yield from with_parameters(f"{name}.{member}", getattr(value, member))


def error_codes() -> list[str]:
    return re.findall(r"(?m)^\| `([A-Z][A-Z0-9_]+)`", (REFERENCE / "errors.md").read_text(encoding="utf-8"))


def last_word(entry: str) -> str:
    """Return the name that an entry adds to its command, class or method."""
    return re.findall(r"[\w-]+", entry)[-1]


def surface() -> list[str]:
    """Return all entries, also the members of public classes that the reference leaves out."""
    kinds = {"cli": options(), "error": error_codes(), "python": python_names()}
    return sorted({f"{kind} {name}" for kind, names in kinds.items() for name in names})


if __name__ == "__main__":
    pages = " ".join(page.read_text(encoding="utf-8") for page in REFERENCE.glob("*.md"))
    documented = set(re.findall(r"\w+", pages)) - {"self"}
    for entry in surface():
        if not entry.startswith("python ") or set(re.findall(r"\w+", entry)[1:]) <= documented:
            print(entry)
