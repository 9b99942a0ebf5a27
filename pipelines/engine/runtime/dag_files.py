"""Copy the bundled DAGs into an Airflow DAG folder."""

import hashlib
import json
import sys
from pathlib import Path

from commitlake.pipelines.engine.runtime.resources import DAGS, HOME
from commitlake.pipelines.errors import BadInput

# Tells the DAGs where commitlake is installed, and records the checksums of the copied files.
MANIFEST = "commitlake_install.json"


def copy_dags(directory: Path, *, force: bool = False) -> list[str]:
    """Install or upgrade the DAG files and return their names.

    Raises:
        BadInput: If a file that the user wrote or edited would be overwritten, and `force` is not set.
    """
    contents = {path.name: path.read_bytes() for path in sorted(DAGS.iterdir()) if path.is_file()}
    checksums = {name: _checksum(content) for name, content in contents.items()}
    installed = _installed_checksums(directory)
    conflicts = [
        name
        for name in contents
        if (directory / name).exists()
        and _checksum((directory / name).read_bytes()) not in (checksums[name], installed.get(name))
    ]
    if conflicts and not force:
        raise BadInput(
            f"These files in {directory} were edited or are not commitlake's: {', '.join(conflicts)}. "
            "Nothing was written. Move them, or pass --force to overwrite them.",
            code="DAG_FILE_EXISTS",
        )
    directory.mkdir(parents=True, exist_ok=True)
    for name, content in contents.items():
        (directory / name).write_bytes(content)
    manifest = {"python": sys.executable, "home": str(HOME), "files": checksums}
    (directory / MANIFEST).write_text(json.dumps(manifest, indent=2) + "\n")
    return list(contents)


def _installed_checksums(directory: Path) -> dict[str, str]:
    """Read the checksums recorded when the DAGs were last installed, to detect files that the user has edited.

    If that record is missing or invalid, every file that differs from the bundled one counts as edited.
    """
    try:
        return dict(json.loads((directory / MANIFEST).read_text())["files"])
    except FileNotFoundError, ValueError, KeyError, TypeError:
        return {}


def _checksum(content: bytes) -> str:
    return hashlib.sha256(content).hexdigest()
