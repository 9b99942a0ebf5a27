"""Unpack the sample data: a RocketMQ 5.3.3 broker's store directory and a file of messages."""

import shutil
import tarfile
from pathlib import Path

from commitlake.pipelines.engine.runtime.resources import SAMPLE
from commitlake.pipelines.errors import BadInput

_MARKER = ".commitlake-demo"


def prepare_demo_directory(directory: Path) -> None:
    """Write broker/ and messages.jsonl into a directory, and delete the store of an earlier demo there.

    Raises:
        BadInput: If the directory is not empty and was not created by the demo.
    """
    directory.mkdir(parents=True, exist_ok=True)
    if any(directory.iterdir()) and not (directory / _MARKER).exists():
        raise BadInput(
            f"{directory} is not empty and was not created by the demo. Choose another directory with --dir.",
            code="DIRECTORY_NOT_EMPTY",
        )
    (directory / _MARKER).touch()
    for name in ("broker", "store"):
        if (directory / name).exists():
            shutil.rmtree(directory / name)
    with tarfile.open(SAMPLE / "broker.tar.gz") as archive:
        archive.extraction_filter = getattr(tarfile, "data_filter", None)  # New in Python 3.11.4.
        archive.extractall(directory / "broker")
    shutil.copyfile(SAMPLE / "messages.jsonl", directory / "messages.jsonl")
