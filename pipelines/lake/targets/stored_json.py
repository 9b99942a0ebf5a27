"""The version of the JSON that the lake keeps in table properties.

Each class that is stored names its keys in `to_json` and `from_json`, so renaming an attribute does not change the format.
Raise VERSION when a key is added or changes its meaning, and keep reading every earlier version.
"""

import json
from typing import Any

from commitlake.pipelines.errors import StoreError

# Release 0.4.0 wrote version 1, which has no key for the version.
# 0.5.0 wrote 2, 0.6.0 wrote 3, 0.7.0 wrote 4 and 0.9.0 wrote 5.
VERSION = 6


def dump(stored: dict[str, Any]) -> str:
    return json.dumps({"version": VERSION, **stored}, separators=(",", ":"))


def load(text: str, uri: str) -> dict[str, Any]:
    """Parse a property of the table at `uri`. The result has the key `version`.

    Raises:
        StoreError: If a newer release wrote it.
    """
    stored: dict[str, Any] = {"version": 1} | json.loads(text)
    if stored["version"] > VERSION:
        raise written_by_newer_release(uri, f"state version {stored['version']}; expected at most {VERSION}")
    return stored


def written_by_newer_release(uri: str, found: str) -> StoreError:
    return StoreError(
        f"A newer release of commitlake has written {uri}, which has {found}. Upgrade commitlake.",
        code="TARGET_FORMAT_TOO_NEW",
    )
