"""The names in the last release's reference still exist, or the changelog names them."""

import inspect
import re

import pytest

import commitlake
from commitlake.pipelines.storage.store.result import OperationResult
from scripts.list_surface import last_word, surface
from tests.paths import DATA, PROJECT

pytestmark = pytest.mark.quick


def test_released_names_exist_or_are_in_the_changelog():
    (listing,) = (DATA / "released").glob("surface-*.txt")
    released = set(listing.read_text().splitlines())
    newest_changes = (PROJECT / "CHANGELOG.md").read_text(encoding="utf-8").split("\n## ")[1]
    named = set(re.findall(r"[\w-]+", " ".join(re.findall(r"`([^`]+)`", newest_changes))))
    assert {entry.split()[0] for entry in released} == {"cli", "error", "python"}
    assert sorted(entry for entry in released - {*surface()} if last_word(entry) not in named) == []


def test_every_result_class_is_exported():
    methods = [getattr(commitlake.Store, name) for name in vars(commitlake.Store) if not name.startswith("_")]
    returned = [inspect.signature(method).return_annotation for method in methods if callable(method)]
    results = [cls for cls in returned if isinstance(cls, type) and issubclass(cls, OperationResult)]
    assert len(results) > 30
    assert [cls for cls in results if getattr(commitlake, cls.__name__, None) is not cls] == []
