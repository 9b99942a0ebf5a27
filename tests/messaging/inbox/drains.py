"""Drain an inbox without the other steps of a cycle, and look at what it holds."""

import json
import os
from pathlib import Path

import pytest

from commitlake import Store
from commitlake.api.method import OperationMethod
from commitlake.pipelines.messaging.inbox.directory import GATEWAY_RECORDS
from commitlake.pipelines.messaging.inbox.listing import ready_files
from commitlake.pipelines.messaging.inbox.operation import drain_inbox
from commitlake.pipelines.messaging.produce import put_input
from commitlake.pipelines.storage.store.store import StoreTables
from tests.soak.crashes import JobAborted
from tests.stored import log_records


class DrainingStore(Store):
    drain = OperationMethod(drain_inbox, "run_cycle")


def ready_names(inbox: Path) -> list[str]:
    return [file.name for file in ready_files(inbox, os.listdir(inbox), lambda *_: None)]


def waiting_rows(inbox: Path) -> list[dict]:
    """Return the rows that a drain would put, in its order."""
    return [
        json.loads(line) for name in ready_names(inbox) for line in (inbox / name).read_bytes().splitlines()
    ]


def left_in(inbox: Path) -> list[str]:
    """List everything in an inbox but the drain's and the gateway's own files."""
    own = (".drain.lock", ".drain.owner", ".drain.rules", ".gateway.lock", *GATEWAY_RECORDS)
    return sorted(path.name for path in inbox.iterdir() if path.name not in own)


def drop(inbox: Path, name: str, content: str | bytes | dict, modified_ms: int | None = None) -> Path:
    """Leave a file as a program in another language does. A dict is one message, by default to the topic T."""
    if isinstance(content, dict):
        content = json.dumps({"topic": "T", **content}) + "\n"
    inbox.mkdir(exist_ok=True)
    temporary = inbox / ".writing"
    temporary.write_bytes(content.encode() if isinstance(content, str) else content)
    if modified_ms is not None:
        os.utime(temporary, ns=(modified_ms * 1_000_000,) * 2)
    return temporary.rename(inbox / name)


def bodies(store):
    return [bytes(row.body).decode() for row in log_records(store)]


def kill_drain(store, inbox, owner, step, *, after=False, **options):
    """Run a drain that dies before or after a step, without tidying up."""
    original = getattr(owner, step)

    def die(*arguments, **named):
        if after:
            original(*arguments, **named)
        raise JobAborted

    with pytest.MonkeyPatch.context() as patch, pytest.raises(JobAborted):  # noqa: PT012
        if owner is put_input:
            patch.setattr(StoreTables, "remove", lambda *_: None)
        patch.setattr(owner, step, die)
        store.drain(inbox, **options)
