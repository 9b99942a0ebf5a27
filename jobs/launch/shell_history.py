"""The shell's history file, which only its owner can read and which keeps no erasure's predicate."""

import os
import re
from pathlib import Path

from prompt_toolkit.history import FileHistory, History, InMemoryHistory

# A line of an entry that mentions `erase`. In the file, a `+` precedes each line.
_ERASE_LINE = re.compile(rb"^\+.*\berase\b.*\n", re.MULTILINE)


class _HistoryWithoutErasures(FileHistory):
    def store_string(self, string: str) -> None:
        if not re.search(r"\berase\b", string):
            super().store_string(string)


def open_history() -> History:
    """Open the history file and remove any erasure from it. Keep history in memory if the file is not writable."""
    try:
        state = Path(os.environ.get("XDG_STATE_HOME") or Path.home() / ".local" / "state")
        file = state / "commitlake" / "history"
        file.parent.mkdir(parents=True, exist_ok=True)
        file.touch(mode=0o600)
        file.chmod(0o600)
        kept, removed = _ERASE_LINE.subn(b"", file.read_bytes())
        if removed:
            file.write_bytes(kept)
    except OSError, RuntimeError:
        return InMemoryHistory()
    return _HistoryWithoutErasures(str(file))
