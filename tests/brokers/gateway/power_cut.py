"""Run `commitlake gateway --inbox INBOX ...` until SIGUSR1, and then imitate a power cut just before its next flush.

The inbox is left with the names that were last flushed, each with its flushed content.
"""

import os
import signal
import stat
import sys
from pathlib import Path

from commitlake.jobs.launch.cli import main


class Disk:
    def __init__(self, inbox):
        self.inbox, self.is_failing = inbox, False
        self.contents = {self.identity(path): path.read_bytes() for path in inbox.iterdir()}
        self.names = self.listing()

    @staticmethod
    def identity(path):
        status = path.stat()
        return status.st_ino, status.st_size

    def listing(self):
        return {
            path.name: (self.contents.get(self.identity(path), b""), path.stat().st_mtime_ns)
            for path in self.inbox.iterdir()
        }

    def flush(self, descriptor):
        if self.is_failing:
            self.cut()
        if stat.S_ISDIR(os.fstat(descriptor).st_mode):
            self.names = self.listing()
        else:
            path = Path(f"/proc/self/fd/{descriptor}")
            self.contents[self.identity(path)] = path.read_bytes()

    def cut(self):
        for path in self.inbox.iterdir():
            path.unlink()
        for name, (content, modified_ns) in self.names.items():
            (self.inbox / name).write_bytes(content)
            os.utime(self.inbox / name, ns=(modified_ns, modified_ns))
        os.kill(os.getpid(), signal.SIGKILL)


if __name__ == "__main__":
    disk = Disk(Path(sys.argv[sys.argv.index("--inbox") + 1]))
    os.fsync = disk.flush
    signal.signal(signal.SIGUSR1, lambda *_: setattr(disk, "is_failing", True))
    main()
