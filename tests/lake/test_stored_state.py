"""The JSON in the lake's table properties, without Spark."""

import json
import tarfile
from dataclasses import fields, is_dataclass
from functools import cache

import pytest

from commitlake import StoreError
from commitlake.pipelines.lake.feeds.model import table_json
from commitlake.pipelines.lake.feeds.model.feed_state import FeedState, TableEntry
from commitlake.pipelines.lake.feeds.model.source_table import SourceColumn, SourceTable
from commitlake.pipelines.lake.targets import stored_json
from commitlake.pipelines.lake.targets.definition import Definition
from tests.paths import DATA

pytestmark = [
    pytest.mark.quick,
    pytest.mark.parametrize(
        "release", ["8b6253d", "6c2f4db", "b16f8c4", "ba9074f", "6b3238d", "e2ac97d", "d1cda8d"]
    ),
]

FORMATS = {
    "commitlake.definition": (Definition.from_json, Definition.to_json),
    "commitlake.feed": (FeedState.from_json, FeedState.to_json),
    "commitlake.sourceTable": (table_json.from_json, table_json.to_json),
}


@cache
def released(name, release):
    """Return every value that a release gave a table property in its fixture, in each table's commit order."""
    with tarfile.open(DATA / "released" / f"store-{release}.tar.gz") as archive:
        commits = [each for each in archive if "_delta_log" in each.name and each.name.endswith(".json")]
        commits.sort(key=lambda each: each.name)
        actions = [json.loads(line) for each in commits for line in archive.extractfile(each)]
    properties = [each["metaData"]["configuration"] for each in actions if "metaData" in each]
    return [each[name] for each in properties if name in each]


def within(old, new):
    """Return the part of `new` that has the keys of `old`."""
    if isinstance(old, dict):
        return {key: within(value, new[key]) for key, value in old.items() if key in new}
    return [within(*pair) for pair in zip(old, new, strict=True)] if isinstance(old, list) else new


@pytest.mark.parametrize("name", FORMATS)
def test_released_properties_keep_their_keys_and_values(name, release):
    read, write = FORMATS[name]
    has_one_table = release == "e2ac97d"
    assert len(released(name, release)) > (0 if has_one_table else 2)
    for text in released(name, release):
        old, written = json.loads(text), write(read(text, "lake"))
        converted = ("version", "statement_digest", "restarts_ms")
        old = {key: value for key, value in old.items() if key not in converted}
        assert within(old, json.loads(written)) == old
        assert write(read(written, "lake")) == written


@pytest.mark.parametrize("name", FORMATS)
def test_newer_state_is_refused(name, release):
    newer = json.loads(released(name, release)[-1]) | {"version": stored_json.VERSION + 1}
    with pytest.raises(StoreError) as raised:
        FORMATS[name][0](json.dumps(newer), "lake")
    assert raised.value.code == "TARGET_FORMAT_TOO_NEW"


def test_released_feed_keeps_its_proofs_and_new_ones(release):
    state = FeedState.from_json(released("commitlake.feed", release)[-1], "lake")
    proofs = dict(state.proved_ms)
    assert len(proofs) == {"b16f8c4": 6, "ba9074f": 4}.get(release, 0)
    state.proved_ms["shop", "a.b"] = proofs["shop", "a.b"] = 1_700_000_000_000
    assert FeedState.from_json(state.to_json(), "lake").proved_ms == proofs


def test_every_attribute_is_stored(release):
    feed = json.loads(FeedState.from_json(released("commitlake.feed", release)[-1], "lake").to_json())
    table = json.loads(
        table_json.to_json(table_json.from_json(released("commitlake.sourceTable", release)[-1], "lake"))
    )
    stored = {
        FeedState: feed.keys() - {"version"},
        TableEntry: feed["tables"][0][1],
        SourceTable: table.keys() - {"version"},
        SourceColumn: table["columns"][0],
    }
    assert {cls: len(keys) for cls, keys in stored.items()} == {cls: attribute_count(cls) for cls in stored}


def attribute_count(cls):
    """The attributes of a table's parts are stored as its own."""
    return sum(
        len(fields(each.type)) if cls is SourceTable and is_dataclass(each.type) else 1
        for each in fields(cls)
    )
