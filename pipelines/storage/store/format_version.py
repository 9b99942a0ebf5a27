"""The storage format version, which keeps a release from misreading a store that a later release wrote."""

from commitlake.pipelines.errors import StoreError

# Table property of store_settings.
FORMAT_PROPERTY = "commitlake.formatVersion"
# The format of every store that this release has created or written to. Reading leaves an earlier format as it is.
FORMAT_VERSION = 6
# Formats 1 and 2 recorded no version. They are handled alike.
UNVERSIONED_FORMAT = 2


def supported_format(uri: str, recorded: str | None) -> int:
    """Return a store's format version, given the value of its format property.

    Raises:
        StoreError: If this release does not support the version.
    """
    if recorded is None:
        return UNVERSIONED_FORMAT
    if not recorded.isdecimal() or int(recorded) > FORMAT_VERSION:
        raise StoreError(
            f"The store at {uri} has format version {recorded}, but this release of commitlake supports versions up to "
            f"{FORMAT_VERSION}. Upgrade commitlake to use this store.",
            code="STORE_FORMAT_UNSUPPORTED",
        )
    return int(recorded)
