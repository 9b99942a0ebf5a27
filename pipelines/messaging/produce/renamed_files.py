"""Recognize ingested files under a new name. Equal content alone is not enough, because two deliveries can be equal."""

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from enum import Enum, auto
from urllib.parse import urlsplit

from commitlake.pipelines.engine.spark_internals.files import sizes_and_times
from commitlake.pipelines.messaging.inputs.files import InputFile
from commitlake.pipelines.messaging.produce.fingerprints import file_entries
from commitlake.pipelines.messaging.produce.journaled_put import is_empty
from commitlake.pipelines.storage.log.ingestions import FILE, JournalInput, files_of_sizes, read_journal
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.snapshot import Snapshot

# On an object store, a rename is a copy with a new modification time.
_KEEP_TIMES = ("file", "hdfs", "viewfs")


class Kinship(Enum):
    """How a new file relates to an ingested file of the same size that has disappeared."""

    UNRELATED = auto()
    RENAMED = auto()
    UNCERTAIN = auto()


@dataclass(frozen=True)
class Twins:
    """The new files of a put that have the content of an ingested file.

    Attributes:
        renamed: Journal entries that give ingested files their new names.
        uncertain: Files that may be renamed ones or new deliveries, each with the URI of the file that has disappeared.
        same_size: The ingested files that had rows, and have the size of a new one.
    """

    renamed: Sequence[JournalInput]
    uncertain: Mapping[InputFile, str]
    same_size: Sequence[JournalInput]

    def copies(self, entries: Iterable[JournalInput]) -> dict[str, str]:
        """Map the URIs of new files to the URI of an ingested file with the same content."""
        earlier = {(old.size_bytes, old.fingerprint): old.uri for old in self.same_size if old.fingerprint}
        found = {new.uri: earlier.get((new.size_bytes, new.fingerprint or "")) for new in entries}
        return {uri: like for uri, like in found.items() if like and like != uri}


def kinship(file: InputFile, new: JournalInput, old: JournalInput) -> Kinship:
    """Decide whether `file`, which `new` describes, is the ingested file `old` under another name."""
    if not _may_be(file, old) or new.fingerprint != old.fingerprint:
        return Kinship.UNRELATED
    if urlsplit(file.uri).scheme not in _KEEP_TIMES:
        return Kinship.UNCERTAIN if new.fingerprint else Kinship.UNRELATED
    # Another inode means a move to another disk, or an equal file that was written at the same instant.
    return Kinship.RENAMED if old.version in (None, new.version) else Kinship.UNCERTAIN


def _may_be(file: InputFile, old: JournalInput) -> bool:
    """Compare what a listing shows: the file system, the size and, if a rename keeps it, the modification time."""
    location = urlsplit(file.uri)
    modified_ms = old.modified_ms if location.scheme in _KEEP_TIMES else file.modified_ms
    return file.has_status(old.size_bytes or 0, modified_ms or 0) and location[:2] == urlsplit(old.uri)[:2]


def find_twins(
    context: JobContext, snapshot: Snapshot, new: Sequence[InputFile], listed: Collection[str], identity: str
) -> Twins:
    """Compare new files with the ingested files that have disappeared. Each of those explains at most one new file.

    Args:
        listed: The journal names of all files of the input.
    """
    sizes = {file.size_bytes for file in new}
    same_size = [old for old in files_of_sizes(snapshot, sizes, identity) if not is_empty(old)]
    unlisted = defaultdict(list)
    for old in reversed(same_size):
        if old.name not in listed:
            unlisted[old.size_bytes].append(old)
    candidates = {
        file: olds
        for file in new
        if (olds := [old for old in unlisted[file.size_bytes] if _may_be(file, old)])
    }
    if not candidates:
        return Twins((), {}, same_size)
    current = read_journal(
        snapshot, FILE, {old.name for olds in candidates.values() for old in olds}
    ).current()
    entries = dict(zip(candidates, file_entries(context.spark, list(candidates), identity), strict=True))

    def take(file: InputFile, wanted: Kinship) -> JournalInput | None:
        for old in candidates[file]:
            is_match = current.get(old.name) == old and kinship(file, entries[file], old) is wanted
            if is_match and next(sizes_and_times(context.spark, [old.uri])) is None:
                return current.pop(old.name)
        return None

    renamed = {file: found for file in candidates if (found := take(file, Kinship.RENAMED))}
    others = [file for file in candidates if file not in renamed]
    return Twins(
        [replace(old, name=entries[file].name) for file, old in renamed.items()],
        {file: found.uri for file in others if (found := take(file, Kinship.UNCERTAIN))},
        same_size,
    )
