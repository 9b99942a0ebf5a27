"""Parsing a broker's config files, intact and after a crash."""

import re
from pathlib import Path

import pytest

from commitlake.pipelines.brokers.broker_files.broker_config import BrokerConfig
from commitlake.pipelines.brokers.broker_files.directory import BrokerDirectory
from commitlake.pipelines.brokers.broker_files.export_note import NOTE
from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.storage.rocketmq.fastjson import parse_fastjson
from commitlake.pipelines.storage.rocketmq.settings import Settings


@pytest.fixture
def config(tmp_path: Path) -> Path:
    (tmp_path / "config").mkdir()
    return tmp_path / "config"


def read(config: Path) -> BrokerConfig:
    return BrokerConfig.read(BrokerDirectory(str(config.parent)))


@pytest.mark.parametrize(
    ("text", "value"),
    [
        ("{1:14,2:10}", {"1": 14, "2": 10}),
        ('{"1":14}', {"1": 14}),
        ('{\n\t"t":{0:1 , -1 : 2\n\t}}', {"t": {"0": 1, "-1": 2}}),
        ('{"a{1:2":"{3:4,5:6}","b":[1,2,3]}', {"a{1:2": "{3:4,5:6}", "b": [1, 2, 3]}),
        ('{"quoted \\",1:":{7:8}}', {'quoted ",1:': {"7": 8}}),
    ],
)
def test_unquoted_integer_keys_are_parsed(text: str, value: object):
    assert parse_fastjson(text) == value


def test_missing_config_is_empty(config: Path):
    found = read(config)
    assert (found.topics, found.groups, found.consumer_offsets, found.subscriptions, found.floors) == (
        None,
        None,
        {},
        [],
        {},
    )


@pytest.mark.parametrize("damaged", ["", '{"offsetTable":{1:', "{}"])
def test_damaged_file_falls_back_to_its_backup(config: Path, damaged: str):
    (config / "delayOffset.json").write_text(damaged)
    (config / "delayOffset.json.bak").write_text('{"offsetTable":{3:7}}')
    assert read(config).floors == {"schedule:3": 7}


def test_backup_is_read_without_the_main_file(config: Path):
    (config / "topics.json.bak").write_text(
        '{"topicConfigTable":{"T":{"topicName":"T","perm":4,"readQueueNums":2}}}'
    )
    topics = read(config).topics
    assert topics is not None
    assert (topics["T"].perm, topics["T"].read_queue_nums, topics["T"].write_queue_nums) == (4, 2, 16)


def test_damaged_file_and_backup_are_rejected(config: Path):
    (config / "topics.json").write_text("{")
    (config / "topics.json.bak").write_text("[]")
    with pytest.raises(BadInput, match=r"Cannot read config/topics.json \(.*nor config/topics.json.bak"):
        read(config)


def test_offsets_of_groups_and_of_light_queues(config: Path):
    (config / "consumerOffset.json").write_text('{"offsetTable":{"T@G":{0:5,1:6},"%RETRY%G@G":{0:1}}}')
    (config / "lmqConsumerOffset.json").write_text('{"lmqOffsetTable":{"%LMQ%q@G":9},"offsetTable":{}}')
    assert read(config).consumer_offsets == {
        ("G", "T", 0): 5,
        ("G", "T", 1): 6,
        ("G", "%RETRY%G", 0): 1,
        ("G", "%LMQ%q", 0): 9,
    }


def test_short_timer_checkpoint_is_rejected(config: Path):
    (config / "timercheck").write_bytes(b"\0" * 10)
    with pytest.raises(BadInput, match="timercheck has 10 bytes"):
        read(config)


@pytest.mark.parametrize(
    ("file", "content"),
    [
        ("topics.json", '{"topicConfigTable":{"T":{"readQueueNums":4294967296}}}'),
        ("topics.json", '{"topicConfigTable":{"T":{"writeQueueNums":"four"}}}'),
        ("topics.json", '{"topicConfigTable":{"T":{"attributes":{"a":1}}}}'),
        ("subscriptionGroup.json", '{"subscriptionGroupTable":{"G":{"retryMaxTimes":1.5}}}'),
        ("subscriptionGroup.json", '{"subscriptionGroupTable":{"G":{"consumeEnable":1}}}'),
        ("consumerOffset.json", '{"offsetTable":{"T@G":{0:9223372036854775808}}}'),
        ("consumerOffset.json", '{"offsetTable":{"T@G":{2147483648:1}}}'),
        ("consumerFilter.json", '{"filterDataByTopic":{"T":{"groupFilterData":{"G":{"expression":[1]}}}}}'),
        ("delayOffset.json", '{"offsetTable":{1:true}}'),
        ("topics.json", '{"topicConfigTable":' + "[" * 100_000),
    ],
)
def test_impossible_values_are_rejected_with_the_file_name(config: Path, file: str, content: str):
    (config / file).write_text(content)
    with pytest.raises(BadInput, match=rf"Cannot read config/{file} \("):
        read(config)


@pytest.mark.parametrize(
    ("content", "complaint"),
    [
        ("", "is not JSON"),
        ("[]", r"holds \[\], expected a JSON object"),
        ('{"end_offset":null}', "has end_offset null, expected a whole number of at least 0"),
        ('{"end_offset":9223372036854775808}', "has end_offset 9223372036854775808, expected"),
        (
            '{"end_offset":5,"under_way_to":"6"}',
            'has under_way_to "6", expected a whole number of at least 0',
        ),
        ('{"timer":["a",2]}', "has timer .*, expected a list of whole numbers"),
        ('{"subscriptions":[1]}', r"has subscriptions \[1\], expected lists of group, topic and tags"),
        ('{"subscriptions":[["g","t"]]}', "has subscriptions .*, expected lists of group, topic and tags"),
    ],
)
def test_invalid_export_manifest_is_rejected(config: Path, content: str, complaint: str):
    (config.parent / NOTE).write_text(content)
    with pytest.raises(BadInput, match=f"/{NOTE} {complaint}.*. Restore the file"):
        read(config)


@pytest.mark.parametrize(
    ("file", "content", "sentence"),
    [
        (
            "topics.json",
            '{"topicConfigTable":{"T":{"readQueueNums":2147483647}}}',
            "Topic T (topics.json) has 2147483647",
        ),
        (
            "topics.json",
            '{"topicConfigTable":{"T":{"writeQueueNums":1025}}}',
            "Topic T (topics.json) has 1025 queues",
        ),
        (
            "subscriptionGroup.json",
            '{"subscriptionGroupTable":{"G":{"retryQueueNums":1025}}}',
            "of group G (subscr",
        ),
    ],
)
def test_excessive_queue_count_is_rejected(config: Path, file: str, content: str, sentence: str):
    (config / file).write_text(content)
    found = read(config)
    with pytest.raises(BadInput, match=re.escape(sentence)):
        found.expect_queue_counts_allowed(Settings())
    if "1025" in content:
        found.expect_queue_counts_allowed(Settings.of({"maxTopicQueueNums": "1025"}))
