"""Recognize file names that are not input: hidden files, and the temporary names of unfinished transfers."""

import re

_UNFINISHED_SUFFIXES = (
    "filepart",  # WinSCP
    "part",  # Firefox, FileZilla, Nextcloud
    "partial",  # rclone
    "crdownload", "opdownload", "download",  # Chrome and Edge, Opera, Safari
    "_COPYING_",  # hadoop fs -put
    "gstmp",  # gsutil
    "writing", "inprogress",  # Spring Integration, Camel
    "tmp", "temp", "uploading", "incomplete",
)  # fmt: skip
_DATA_EXTENSION = r"\.(?:jsonl?|ndjson|csv|tsv|txt|parquet)"
_UNFINISHED = re.compile(
    rf"""\.(?:{"|".join(_UNFINISHED_SUFFIXES)})\Z
    | {_DATA_EXTENSION}(?:\.gz|\.bz2)?
      (?:\.(?!\d{{8}})[0-9a-f]{{8}}                # the AWS CLI; eight digits are more likely a date
        |-[0-9a-f]{{8}}(?:-[0-9a-f]{{4}}){{3}}-[0-9a-f]{{12}}  # Cyberduck
        |~)\Z                                      # an editor's backup
    | \A~\$                                        # the lock file of an open Office document
    """,
    re.IGNORECASE | re.VERBOSE,
)
# Excludes Hadoop's checksum files and macOS's resource forks. rsync appends six random characters.
_HIDDEN_DATA = re.compile(rf"(?!\._)(?!.*\.crc\Z).*{_DATA_EXTENSION}(?:\.|\Z)", re.IGNORECASE)


def is_hidden(name: str) -> bool:
    """Return whether Spark cannot read a file or directory with this name."""
    return name.startswith(("_", ".")) or name.endswith("._COPYING_")


def is_hidden_data(name: str) -> bool:
    """Return whether a hidden file seems to hold messages, unlike a marker such as `_SUCCESS`."""
    return is_hidden(name) and _HIDDEN_DATA.match(name) is not None


def is_unfinished(path: str) -> bool:
    """Return whether a relative path has a component that a transfer tool will rename or remove when it is done."""
    *directories, last = path.split("/")
    # A partition directory's value is data.
    return any(map(_UNFINISHED.search, [*(name for name in directories if "=" not in name), last]))
