"""Spool standard input and pipes to files, because an input is read more than once and by executors."""

import os
import shutil
import sys
import tempfile
import uuid
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from pathlib import Path

from commitlake.pipelines.engine.spark_internals.files import copy_file
from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.messaging.inputs.files import InputPaths, path_list
from commitlake.pipelines.storage.store.context import JobContext

_STDIN = ("-", "/dev/stdin")


def is_stream(path: str) -> bool:
    """Return whether a path is standard input or a pipe, which can be read only once."""
    return path in _STDIN or (os.path.exists(path) and Path(path).is_fifo())


@contextmanager
def spooled(context: JobContext, paths: InputPaths) -> Iterator[list[str]]:
    """Yield the paths with each stream replaced by a temporary file in the store's staging directory."""
    names = path_list(paths)
    if not any(map(is_stream, names)):
        yield names
        return
    directory = f"{context.store.path_of('_staging')}/{uuid.uuid4().hex}"
    try:
        yield [
            _spool(context, name, f"{directory}/{index}") if is_stream(name) else name
            for index, name in enumerate(names)
        ]
    finally:
        context.store.remove(directory)


def _spool(context: JobContext, path: str, directory: str) -> str:
    if path in _STDIN and sys.stdin.isatty():
        raise BadInput(
            "The input is -, but stdin is a terminal. Pipe the data in, or name a file.",
            code="INVALID_OPTION",
        )
    with (
        nullcontext(sys.stdin.buffer) if path in _STDIN else open(path, "rb") as stream,
        tempfile.NamedTemporaryFile() as local,
    ):
        shutil.copyfileobj(stream, local)
        local.seek(0)
        # Spark selects the decompressor by file extension.
        target = f"{directory}/stdin" + (".gz" if local.read(2) == b"\x1f\x8b" else "")
        local.flush()
        copy_file(context.spark, f"file:{local.name}", target)
    return target
