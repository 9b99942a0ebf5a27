"""Unpack the demo's sample data: the store directory of a shop's RocketMQ 5.3.3 broker, input files and body schemas."""

import shutil
from pathlib import Path

from commitlake.pipelines.engine.runtime.resources import SAMPLE
from commitlake.pipelines.errors import BadInput

# Marks a directory as the demo's, and lists the names that the next run may replace.
_MARKER = ".commitlake-demo"
_DIRECTORIES = ("broker", "store", "payments", "archive", "lake")
_FILES = ("messages.jsonl", "ends.jsonl", "failures.jsonl", "orders.ddl", "payments.ddl")
# Release 0.2.0 wrote these, and left its marker empty.
_UNLISTED = ("broker", "store", "messages.jsonl", "orders.ddl")


def prepare_demo_directory(directory: Path) -> None:
    """Write broker/ and the sample files into a directory, and delete the tables of an earlier demo there.

    Raises:
        BadInput: If the directory is not empty and was not created by the demo, or the user's files are in the way.
    """
    directory.mkdir(parents=True, exist_ok=True)
    marker = directory / _MARKER
    if any(directory.iterdir()) and not marker.exists():
        raise BadInput(
            f"{directory} is not empty and was not created by the demo. Choose another directory with --dir.",
            code="DIRECTORY_NOT_EMPTY",
        )
    owned = {*_UNLISTED, *(marker.read_text(encoding="utf-8").split() if marker.exists() else ())}
    for name in (*_DIRECTORIES, *_FILES):
        if name not in owned and (directory / name).exists():
            raise BadInput(
                f"{directory / name} was not created by the demo. Move it, or choose another directory with --dir.",
                code="DIRECTORY_NOT_EMPTY",
            )
    marker.write_text("".join(f"{name}\n" for name in (*_DIRECTORIES, *_FILES)), encoding="utf-8")
    for name in _DIRECTORIES:
        if (directory / name).exists():
            shutil.rmtree(directory / name)
    shutil.unpack_archive(SAMPLE / "broker.tar.gz", directory / "broker")
    for name in _FILES:
        shutil.copyfile(SAMPLE / name, directory / name)
