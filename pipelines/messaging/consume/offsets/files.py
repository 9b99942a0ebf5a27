"""Read and write a broadcasting client's `offsets.json` and its `.bak` (docs/rocketmq/consume-filter-ha.md 3.1).

The files are local to the client and interchangeable with those of RocketMQ's clients. They use objects as map keys, which
is a fastjson extension to JSON:

    {"offsetTable":{{"brokerName":"broker-a","queueId":0,"topic":"T"}:12}}
"""

import json
import os
import re
import tempfile
from collections.abc import Mapping
from pathlib import Path

from commitlake.pipelines.engine.runtime.file_modes import process_umask
from commitlake.pipelines.errors import BadInput, describe_parse_failure
from commitlake.pipelines.storage.rocketmq.fastjson import parse_fastjson

# (topic, broker name, queue id)
MessageQueue = tuple[str, str, int]

# Strings are matched first, so that braces inside them are ignored.
_STRING = r'"(?:[^"\\]|\\.)*"'
_STRING_OR_OBJECT_KEY = re.compile(rf'({_STRING})|(\{{(?:{_STRING}|[^"{{}}])*\}})(\s*:)', re.DOTALL)
_URI = re.compile(r"[A-Za-z][A-Za-z0-9+.-]*:/.*", re.DOTALL)
_FILE_URI = re.compile(r"file:(?://)?(/(?!/).*)", re.DOTALL)


def read_offsets(path: str | Path) -> dict[MessageQueue, int]:
    """Read the next offset of each queue from the file, falling back to its .bak. Empty if neither exists.

    As in RocketMQ, an empty file counts as missing. During a concurrent write this returns either the old or new offsets.

    Raises:
        BadInput: If a file exists but neither is readable, or if the path is not local.
    """
    file = _local_file(path)
    failures = []
    for candidate in (file, _backup(file)):
        try:
            content = candidate.read_bytes()
            if content:
                return _parse(content.decode())
        except FileNotFoundError:
            continue
        except (OSError, ValueError, KeyError, TypeError, AttributeError) as failure:
            failures.append(f"{candidate} ({describe_parse_failure(failure)})")
    if failures:
        raise BadInput(
            f"Cannot read {' or '.join(failures)}; expected the offsets of a RocketMQ client. Restore the file or its "
            ".bak, or remove both to start without offsets.",
            code="OFFSETS_FILE_UNREADABLE",
        )
    return {}


def write_offsets(path: str | Path, offsets: Mapping[MessageQueue, int]) -> None:
    """Set the offsets of these queues, forwards or backwards. Other queues keep theirs, as in RocketMQ 5.2 and later.

    The previous offsets are kept as .bak. The write is atomic, though a crash may leave a temporary file. Of two concurrent
    writers, one's update may be lost.

    Raises:
        BadInput: If the path is not local or the existing offsets are unreadable. Nothing is changed.
        OSError: If the write fails.
    """
    file = _local_file(path)
    before = read_offsets(file)
    file.parent.mkdir(parents=True, exist_ok=True)
    if before:
        # Write the parsed offsets instead of copying the file, so that a corrupt file cannot overwrite a good .bak.
        _replace(_backup(file), _text(before))
    _replace(file, _text({**before, **offsets}))


def read_broker_offsets(path: str, broker: str) -> dict[tuple[str, int], int]:
    """Read one broker's offsets, keyed by topic and queue id."""
    return {
        (topic, queue_id): offset
        for (topic, name, queue_id), offset in read_offsets(path).items()
        if name == broker
    }


def write_broker_offsets(path: str, broker: str, offsets: Mapping[tuple[str, int], int]) -> None:
    """Set one broker's offsets, keyed by topic and queue id."""
    write_offsets(path, {(topic, broker, queue_id): offset for (topic, queue_id), offset in offsets.items()})


def _backup(file: Path) -> Path:
    return file.with_name(f"{file.name}.bak")


def _local_file(path: str | Path) -> Path:
    text = str(path)
    if not _URI.fullmatch(text):
        return Path(text)
    found = _FILE_URI.fullmatch(text)
    if found is None:
        raise BadInput(
            f"The offsets file must be local; expected a path or file:/…, found {text!r}.",
            code="INVALID_PATH",
        )
    return Path(found[1])


def _parse(text: str) -> dict[MessageQueue, int]:
    def quoted(found: re.Match[str]) -> str:
        return found[1] if found[1] is not None else f"{json.dumps(found[2])}{found[3]}"

    table = parse_fastjson(_STRING_OR_OBJECT_KEY.sub(quoted, text))["offsetTable"]
    return dict(_entry(parse_fastjson(key), offset) for key, offset in table.items())


def _entry(queue: object, offset: object) -> tuple[MessageQueue, int]:
    match queue, offset:
        case {"topic": str(topic), "brokerName": str(broker_name), "queueId": int(queue_id)}, int(
            next_offset
        ):
            return (topic, broker_name, queue_id), next_offset
    raise ValueError(f"expected a queue and its offset, found {queue}: {offset}")


def _text(offsets: Mapping[MessageQueue, int]) -> str:
    entries = []
    for (topic, broker_name, queue_id), offset in sorted(offsets.items()):
        queue = {"brokerName": broker_name, "queueId": queue_id, "topic": topic}
        entries.append(f"{json.dumps(queue, ensure_ascii=False, separators=(',', ':'))}:{offset}")
    return f'{{"offsetTable":{{{",".join(entries)}}}}}'


def _replace(file: Path, text: str) -> None:
    """Replace a file atomically and durably."""
    with tempfile.NamedTemporaryFile(
        "w", encoding="utf-8", dir=file.parent, prefix=f"{file.name}.", suffix=".new", delete=False
    ) as out:
        try:
            out.write(text)
            out.flush()
            os.fsync(out.fileno())
            os.chmod(out.name, 0o666 & ~process_umask())  # temporary files are created with mode 0600
            os.replace(out.name, file)
        except BaseException:
            os.unlink(out.name)
            raise
    # The rename is durable only after the directory is synced.
    directory = os.open(file.parent, os.O_RDONLY)
    try:
        os.fsync(directory)
    finally:
        os.close(directory)
