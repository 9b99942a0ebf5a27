"""The fuzzed parsers, their seed inputs and their invariants."""

import io
import json
import random
import struct
import tarfile
import zlib
from types import SimpleNamespace

import pyarrow as pa

from commitlake.pipelines.brokers.archive.staging import decode_chunk
from commitlake.pipelines.brokers.broker_files.broker_config import BrokerConfig
from commitlake.pipelines.brokers.broker_files.chain import RecordChain, RecordChecks
from commitlake.pipelines.brokers.broker_files.columns import LogColumns
from commitlake.pipelines.brokers.broker_files.due import DelaySettings, DueTimes
from commitlake.pipelines.brokers.broker_files.records import walk, wrong_crc
from commitlake.pipelines.brokers.broker_files.segments import Segment
from commitlake.pipelines.brokers.remoting.batches import batch_entry
from commitlake.pipelines.brokers.remoting.client import parse_pull
from commitlake.pipelines.brokers.remoting.errors import RemotingError
from commitlake.pipelines.brokers.remoting.frames import (
    PREFIX_BYTES,
    decode_frame,
    encode_reply,
    frame_lengths,
)
from commitlake.pipelines.brokers.remoting.pulled_records import parse_records
from commitlake.pipelines.brokers.remoting.routes import MAX_QUEUES, RemoteQueue, parse_route, parse_topics
from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.messaging.inputs.column_names import MESSAGE_COLUMNS, map_columns
from commitlake.pipelines.messaging.inputs.decoding import SAMPLE_SIZE, decode, to_bytes
from commitlake.pipelines.messaging.inputs.detection import detect_layout
from commitlake.pipelines.messaging.inputs.json_parser import json_records
from commitlake.pipelines.messaging.inputs.options import InputOptions
from commitlake.pipelines.reading.filter.sql92_parse import parse
from commitlake.pipelines.storage.rocketmq.settings import SETTINGS, Settings
from tests.brokers.remoting.fake_cluster import Stored
from tests.fuzz.engine import FuzzTarget
from tests.messaging.inputs.csv_rows import csv_records
from tests.paths import DATA


def inputs() -> FuzzTarget:
    """Format, encoding and dialect detection, then record splitting and column mapping."""
    choices = [
        {},
        {},
        {"format": "csv"},
        {"encoding": "gbk"},
        {"row_as_body": True},
        {"csv_escape": "backslash"},
    ]

    def run(name: str, data: bytes, rng: random.Random) -> None:
        options = InputOptions(**rng.choice(choices))
        vocabulary = MESSAGE_COLUMNS.vocabulary(options)
        layout = detect_layout(data[:SAMPLE_SIZE], name, options, vocabulary)
        texts = decode([data], name, options.encoding)
        if layout.dialect is None:
            for text in json_records(texts, name):
                to_bytes(text)
                if layout.is_document:
                    json.loads(text, parse_int=str)
            return
        header = layout.dialect.header
        for record in csv_records(texts, name, options, vocabulary, header):
            to_bytes(record.text)
            assert record.problem or len(record.fields) == len(header)
        map_columns(header, MESSAGE_COLUMNS, options)

    files = [path for path in sorted((DATA / "inputs").glob("?*.*")) if path.stat().st_size < 1_000]
    tokens = [
        *b'" "" \\" \\ , ; | [ ] { } {"a": topic \xef\xbb\xbf \xff\xfe'.split(),
        b" ",
        b"\t",
        b"\r",
        b"\n",
        b"\r\n",
    ]
    return FuzzTarget(run, [(path.name, path.read_bytes()) for path in files], tokens)


def sql92() -> FuzzTarget:
    """The SQL92 filter parser."""
    seeds = [
        b"a > 1 AND (b = 'it''s' OR NOT c) -- note\n",
        b"TAGS IS NOT NULL and TAGS NOT IN ('a', 'b') /* note */",
        b"-(-(a BETWEEN 1 AND 2L) NOT BETWEEN .5e3 AND 7) <= +3",
        b"a NOT CONTAINS 'x' = true OR b STARTSWITH '' <> false",
    ]
    words = b"NOT AND OR BETWEEN IN IS NULL TRUE ENDSWITH a 1.5e308".split()
    tokens = [*b"( ) ' - -- /* */ = <> > , . e".split(), *(b" %s " % word for word in words)]
    return FuzzTarget(
        lambda _, data, __: parse(data.decode(errors="replace")), [("filter", seed) for seed in seeds], tokens
    )


def broker_records() -> FuzzTarget:
    """Scanning and decoding plain and DLedger segments, with and without recovery from corruption."""
    no_queue_files = SimpleNamespace(entries=lambda _: [])
    columns = LogColumns(DueTimes(no_queue_files, DelaySettings((1_000, 5_000), 1_000, 6_000)))

    def run(name: str, data: bytes, rng: random.Random) -> None:
        segment = Segment(0, name, len(data), 1_000 if name == "dledger" else None)
        checks = RecordChecks(crc=rng.random() < 0.5, by_property=rng.random() < 0.2)
        chain = RecordChain(
            pa.BufferReader(data), segment, 0, len(data), rng.random() < 0.7, checks, rng.choice((512, 2**20))
        )
        end = 0
        for position, fields in chain.pieces():
            batch = columns.of(fields, 0, position)
            batch.validate(full=True)
            for offset, size in zip(
                batch["physical_offset"].to_pylist(), batch["size_bytes"].to_pylist(), strict=True
            ):
                assert end <= offset < offset + size <= len(data)
                end = offset + size

    seeds = []
    for _, data in _broker_files("commitlog"):
        starts = walk(memoryview(data), 0, len(data)).starts
        records = [data[start : start + int.from_bytes(data[start : start + 4])] for start in starts]
        for first in range(0, len(records), 5):
            seeds += [
                (name, _segment(records[first : first + 5], name == "dledger"))
                for name in ("plain", "dledger")
            ]
    tokens = [
        *map(bytes.fromhex, ("daa320a7", "daa320ab", "cbd43194", "00000030", "0000005b", "01", "02")),
        b"\x02__CRC32#\x01",
    ]
    return FuzzTarget(run, seeds, tokens)


def broker_config() -> FuzzTarget:
    """A broker's JSON config files, and the value of each broker.conf setting."""
    defaults = Settings.of({})

    def run(name: str, data: bytes, _: random.Random) -> None:
        if name in SETTINGS:
            Settings.of({name: data.decode(errors="replace")})
            return
        config = BrokerConfig.read(SimpleNamespace(uri="broker", read={name: data}.get))
        config.with_valid_names(defaults)[0].expect_queue_counts_allowed(defaults)

    files = [(name, data) for name, data in _broker_files("config") if name.endswith(".json")]
    values = [(name, defaults.text(name).encode()) for name in SETTINGS]
    tokens = [*b'{ } [ ] " \\" : , ; = @ / . null true {} [] "x" 1.5 1e999 NaN "\\ud800" 1d'.split(), b" "]
    return FuzzTarget(run, files * 10 + values, tokens)


def remoting_frames() -> FuzzTarget:
    """A server's frames, and the routes, topic lists and records in them."""
    queue = RemoteQueue("T", "broker-a", 0)

    def run(name: str, data: bytes, rng: random.Random) -> None:
        prefix = data[:PREFIX_BYTES].ljust(PREFIX_BYTES)
        try:
            header_bytes, _ = frame_lengths(prefix)
            # The declared body length is ignored, so that insertions and deletions reach the inner parsers.
            header, body = data[PREFIX_BYTES:][:header_bytes], data[PREFIX_BYTES + header_bytes :]
            reply = decode_frame(prefix, header, body)
            if name == "route":
                route = parse_route("T", reply.body)
                assert len(route.read_queues) + len(route.write_queues) <= 2 * MAX_QUEUES * len(route.brokers)
            elif name == "topics":
                parse_topics(reply.body)
            elif len((records := parse_records(parse_pull(reply).records)).starts):
                wrong_crc(records, by_property=False)
                decode_chunk(records, queue, rng.random() < 0.5).validate(full=True)
        except RemotingError as failure:
            raise BadInput(str(failure)) from failure

    batch = batch_entry(1, b"first", b"TAGS\x01a\x02") + batch_entry(2, b"second", b"")
    stored = [
        Stored(b"body", "UNIQ_KEY\x01U\x02TAGS\x01\u6b27\x02"),
        Stored(b"ipv6", sys_flag=0x30),
        Stored(batch, sys_flag=0xC0),
        Stored(zlib.compress(batch), sys_flag=0x3C1),
    ]
    offsets = {"nextBeginOffset": "2", "minOffset": "0", "maxOffset": "9"}
    pulls = [first.record("T", 0, 0) + second.record("T", 0, 1) for first in stored for second in stored[:2]]
    pairs = b"".join(
        len(name).to_bytes(2) + name.encode() + len(value).to_bytes(4) + value.encode()
        for name, value in offsets.items()
    )
    binary = struct.pack(">hBhiiI", 0, 0, 479, 1, 1, 5) + b"FOUND" + len(pairs).to_bytes(4) + pairs
    route = {
        "brokerDatas": [
            {"brokerName": "a", "cluster": "c", "brokerAddrs": {"0": "127.0.0.1:1", "1": "127.0.0.1:2"}}
        ],
        "queueDatas": [{"brokerName": "a", "readQueueNums": 4, "writeQueueNums": 4, "perm": 6}],
    }
    seeds = [
        *(("pull", encode_reply(0, 1, offsets, records, "FOUND")) for records in pulls),
        (
            "pull",
            struct.pack(">II", 4 + len(binary) + len(pulls[0]), 1 << 24 | len(binary)) + binary + pulls[0],
        ),
        *[("route", encode_reply(0, 1, body=json.dumps(route).encode()))] * 3,
        ("topics", encode_reply(0, 1, body=b'{"topicList": ["T", "%DLQ%g"]}')),
    ]
    tokens = [
        *b'{ } [ ] " : , null true {} [] 1.5 1e999 NaN "\\ud800" \x01 \x02'.split(),
        bytes.fromhex("daa320ab"),
    ]
    return FuzzTarget(run, seeds, tokens)


def _broker_files(directory: str) -> list[tuple[str, bytes]]:
    with tarfile.open(DATA / "store-a.tar.gz") as archive:
        members = [each for each in archive if each.isfile() and each.name.startswith(f"store/{directory}/")]
        return sorted(
            (each.name.removeprefix("store/"), archive.extractfile(each).read()) for each in members
        )


def _segment(records: list[bytes], is_dledger: bool) -> bytes:
    """Lay records out from offset 0, correcting the physical offset that each stores."""
    out = io.BytesIO()
    for index, record in enumerate(records):
        if is_dledger:
            out.write(struct.pack(">iiqqq12xi", 1, len(record) + 48, index, 1, out.tell(), len(record)))
        out.write(record[:28] + out.tell().to_bytes(8) + record[36:])
    return out.getvalue() + bytes(16)


TARGETS = {
    target.__name__: target for target in (inputs, sql92, broker_records, broker_config, remoting_frames)
}
