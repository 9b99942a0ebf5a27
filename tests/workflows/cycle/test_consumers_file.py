"""The consumers file takes the options of `consume`, and its errors name the group and the key."""

import inspect
import sys
from dataclasses import MISSING, fields

import pytest

from commitlake import BadInput
from commitlake.pipelines.engine.plugins.loading import load_driver_function
from commitlake.pipelines.messaging.consume.arguments import ConsumerArguments
from commitlake.pipelines.messaging.consume.operation import consume
from commitlake.pipelines.workflows.cycle.consumers_file import KEYS, ConsumersFile, ListedConsumer

GROUP = '[groups.shipping]\ntopic = "orders"\nlistener = "shipping:listen"\n'


def read(tmp_path, text, encoding="utf-8"):
    (tmp_path / "consumers.toml").write_bytes(text.encode(encoding))
    return ConsumersFile.read(str(tmp_path / "consumers.toml")).consumers


def test_keys_and_defaults_are_those_of_consume():
    _, *parameters = inspect.signature(consume).parameters.values()
    defaults = {each.name: MISSING if each.default is each.empty else each.default for each in parameters}
    assert {field.name: field.default for field in fields(ConsumerArguments)} == defaults
    assert {*KEYS} == {name.rstrip("_") for name in defaults} - {"group"}


def test_keys_are_spelled_as_options_or_as_arguments(tmp_path):
    text = (
        GROUP + 'from = "last"\nbatch-size = 5\nconsume_timeout = 1\norderly = true\nconfig = "queues.json"\n'
    )
    assert read(tmp_path, text.replace("\n", "\r\n"), "utf-8-sig") == (
        ListedConsumer(
            group="shipping",
            topic="orders",
            listener="shipping:listen",
            from_="last",
            batch_size=5,
            consume_timeout=1,
            orderly=True,
            config=tmp_path / "queues.json",
        ),
    )


def test_group_has_a_listener_per_topic(tmp_path):
    text = "".join(f'[[groups.shop]]\ntopic = "{topic}"\nlistener = "shop:{topic}"\n' for topic in ("a", "b"))
    assert [(each.group, each.topic, each.listener) for each in read(tmp_path, text)] == [
        ("shop", "a", "shop:a"),
        ("shop", "b", "shop:b"),
    ]


@pytest.mark.parametrize(
    ("text", "named"),
    [
        (GROUP + "batchsize = 5", ["group shipping", "batchsize", "batch_size"]),
        (GROUP + 'batch_size = "5"', ["group shipping", "batch_size", "an integer"]),
        (GROUP + "batch_size = true", ["group shipping", "batch_size"]),
        (GROUP + 'orderly = "no"', ["group shipping", "orderly", "true or false"]),
        (GROUP + "clients = [1, 2]", ["group shipping", "clients"]),
        (GROUP + "batch_size = 1\nbatch-size = 2", ["group shipping", "batch_size", "twice"]),
        ('[groups.shipping]\ntopic = "orders"', ["group shipping", "listener"]),
        ('[groups]\nlistener = "shipping:listen"', ["group listener", "[groups.shipping]"]),
        (GROUP.replace("groups", "group"), ["'group'", "[groups.shipping]"]),
        (GROUP + GROUP, ["[[groups.NAME]]"]),
        ((GROUP + GROUP).replace("[", "[[").replace("]", "]]"), ["group shipping", "same topic"]),
        ("", ["no groups"]),
        ("topic = orders", ["line 1"]),
    ],
)
def test_invalid_file_is_explained(tmp_path, text, named):
    with pytest.raises(BadInput) as failure:
        read(tmp_path, text)
    assert failure.value.code == "INVALID_CONSUMERS_FILE"
    assert [each for each in ("consumers.toml", *named) if each not in str(failure.value)] == []


def test_missing_file_and_other_encodings_are_bad_input(tmp_path):
    with pytest.raises(BadInput, match="UTF-8"):
        read(tmp_path, GROUP, "utf-16")
    with pytest.raises(BadInput, match="No such file"):
        ConsumersFile.read(str(tmp_path / "missing.toml"))


def test_module_beside_the_file_comes_before_one_in_the_current_directory(tmp_path, monkeypatch):
    for place in ("beside", "current"):
        (tmp_path / place).mkdir()
        (tmp_path / place / "twice_listed.py").write_text(f"def listen(): return {place!r}")
    (tmp_path / "beside" / "consumers.toml").write_text(GROUP)
    monkeypatch.chdir(tmp_path / "current")
    search_path = list(sys.path)
    with ConsumersFile.read("../beside/consumers.toml").checking("shipping"):
        assert load_driver_function("--listener", "twice_listed:listen")() == "beside"
    del sys.modules["twice_listed"]
    assert sys.path == search_path
