"""Derive a new store's settings from a broker's broker.conf and its files."""

import ipaddress
from collections.abc import Mapping

from pyspark.sql import SparkSession

from commitlake.pipelines.brokers.broker_files.chain import RecordChecks
from commitlake.pipelines.brokers.broker_files.directory import BrokerDirectory
from commitlake.pipelines.brokers.broker_files.queue_bounds import names_of_kind
from commitlake.pipelines.brokers.broker_files.queue_files import CONSUME_QUEUE, queue_files
from commitlake.pipelines.brokers.broker_files.recovery import first_record
from commitlake.pipelines.brokers.broker_files.segments import read_segments
from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.storage.rocketmq.broker_conf import read_broker_conf, usable_settings
from commitlake.pipelines.storage.rocketmq.setting_names import OLD_SPELLINGS
from commitlake.pipelines.storage.rocketmq.settings import RECOVERY_SETTINGS, Settings


def read_conf_file(spark: SparkSession, path: str) -> dict[str, str]:
    """Read a broker.conf from a path or URI."""
    parent, _, name = path.rpartition("/")
    content = BrokerDirectory.of(spark, parent or ("/" if path.startswith("/") else ".")).read(name)
    if content is None:
        raise BadInput(f"There is no file {str(path)!r}; expected a broker.conf.", code="INVALID_BROKER_CONF")
    return read_broker_conf(spark, content, path)


def with_recorded_address(directory: BrokerDirectory, conf: Mapping[str, str]) -> dict[str, str]:
    """Replace a host name in brokerIP1 with the address that the broker wrote to its records. Never uses DNS."""
    try:
        ipaddress.ip_address(conf.get("brokerIP1", "127.0.0.1").strip())
    except ValueError:
        segments, _ = read_segments(directory, usable_settings(conf)[0])
        for segment in reversed(segments):
            if record := first_record(directory, segment, RecordChecks()):
                address = record.store_host.rpartition(":")[0].strip("[]")
                return {"storeHost": record.store_host, **conf, "brokerIP1": address}
    return dict(conf)


def settings_of(directory: BrokerDirectory, conf: Mapping[str, str]) -> dict[str, str]:
    """Return the settings for a new store: `conf`, completed with the sizes of the broker's files.

    The obsolete `mapedFileSize...` spellings are dropped, because brokers have ignored them since 4.5.2.

    Raises:
        BadInput: If a setting is invalid or a configured size does not match the files.
    """
    settings = {name: text for name, text in conf.items() if name not in OLD_SPELLINGS}
    checked = Settings.of(conf)
    segments, segment_bytes = read_segments(directory, conf)
    if segments and "mappedFileSizeCommitLog" not in conf:
        settings["mappedFileSizeCommitLog"] = str(segment_bytes)
    queue_bytes = _queue_file_bytes(directory)
    if queue_bytes is None:
        return settings
    if "mappedFileSizeConsumeQueue" not in conf:
        settings["mappedFileSizeConsumeQueue"] = str(queue_bytes)
    elif checked.queue_file_bytes != queue_bytes:
        raise BadInput(
            f"The broker's consume queue files have {queue_bytes} bytes, but mappedFileSizeConsumeQueue is "
            f"{checked.queue_file_bytes}. A broker would not start either. Correct or remove the setting.",
            code="SEGMENT_SIZE_MISMATCH",
        )
    return settings


def recovery_settings(settings: Settings) -> dict[str, str]:
    """Return the store's settings that control log recovery, for an import without a broker.conf."""
    return {name: settings.given[name] for name in RECOVERY_SETTINGS if name in settings.given}


def _queue_file_bytes(directory: BrokerDirectory) -> int | None:
    """Return the size of the first non-empty queue file, or None if there is none."""
    for topic, queue_id in names_of_kind(directory, CONSUME_QUEUE):
        for file in queue_files(directory, f"{CONSUME_QUEUE}/{topic}/{queue_id}"):
            if file.size_bytes:
                return file.size_bytes
    return None
