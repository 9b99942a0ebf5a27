"""Warn about input files that a put skips, or whose messages it may duplicate."""

from collections.abc import Mapping, Sequence
from functools import lru_cache

from commitlake.pipelines.formatting import plural
from commitlake.pipelines.messaging.inputs.files import InputListing
from commitlake.pipelines.storage.store.context import JobContext

_FILES_NAMED = 5


def describe_files(names: Sequence[str]) -> str:
    """Name the first few files, and count the rest."""
    more = len(names) - _FILES_NAMED
    return ", ".join(names[:_FILES_NAMED]) + (f" and {more:,} more" if more > 0 else "")


def warn_of_skipped(context: JobContext, listing: InputListing) -> None:
    """Name the hidden files and unfinished transfers that were left out. A repeating job names each only once."""
    reported = _reported(context.run_id, listing.path)
    if new := [name for name in listing.skipped if name not in reported]:
        context.warn(
            f"Skipped {plural(len(new), 'file')} with a hidden or temporary name: {describe_files(new)}. "
            "Each is put once it has its final name."
        )
    reported.clear()
    reported.update(listing.skipped)


@lru_cache(maxsize=16)
def _reported(_run_id: str, _path: str) -> set[str]:
    return set()


def warn_of_copies(context: JobContext, copies: Mapping[str, str]) -> None:
    """Warn about new files that have the content of an ingested file, given as the result of `Twins.copies`.

    They are put all the same, because equal files can be separate deliveries.
    """
    if copies:
        new, earlier = next(iter(copies.items()))
        context.warn(
            f"Put {plural(len(copies), 'file')} with the same content as an ingested file (first: {new}, like "
            f"{earlier}). Equal files count as separate deliveries."
        )
