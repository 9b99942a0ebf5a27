"""The files in which a simulation keeps its state, so that it can be resumed and checked at any time."""

import json
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from tests.soak.workload import SoakOptions

DIRECTORY_VARIABLE = "SOAK_DIRECTORY"


@dataclass(frozen=True)
class Journal:
    """Append-only JSON Lines files: `options`, `attempts`, `steps` (completed ones), `crashes` and listener `calls`."""

    directory: Path

    @classmethod
    def create(cls, directory: Path, options: SoakOptions) -> Journal:
        """Start a journal. Raises FileExistsError if the directory already has one."""
        directory.mkdir(parents=True, exist_ok=True)
        with (directory / "options.jsonl").open("x") as file:
            json.dump(asdict(options), file)
        return cls(directory)

    @property
    def options(self) -> SoakOptions:
        return SoakOptions(**self.read("options")[0])

    def read(self, name: str) -> list[Any]:
        path = self.directory / f"{name}.jsonl"
        return [json.loads(line) for line in path.read_text().splitlines()] if path.exists() else []

    def append(self, name: str, **values: Any) -> None:
        with (self.directory / f"{name}.jsonl").open("a") as file:
            file.write(json.dumps(values) + "\n")
