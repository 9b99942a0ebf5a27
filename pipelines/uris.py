"""Parse, compare, redact and escape URIs and paths."""

import posixpath
import re
from urllib.parse import urlsplit

from commitlake.pipelines.errors import BadInput

# Matches a URI's user information. In abfss://CONTAINER@ACCOUNT and hdfs://USER@HOST it is not a secret.
_USER = re.compile(r"\A([A-Za-z][A-Za-z0-9+.-]*://)[^/@]*@")
S3_SCHEMES = ("s3", "s3a", "s3n")
_KEYS_IN_PLACE_OF_USERS = (*S3_SCHEMES, "gs")
# Default NameNode port.
HDFS_PORT = 8020
# A scheme has at least two characters, to distinguish it from a drive letter.
_SCHEME = re.compile(r"(?:([A-Za-z][A-Za-z0-9+.-]+):)?(.*)", re.DOTALL)


def scheme_of(uri: str) -> str:
    """Return a URI's scheme in lower case, or `file` for a plain path."""
    return uri.partition(":")[0].lower() if local_path(uri) is None else "file"


def local_path(uri: str) -> str | None:
    """Return the local file system path of a URI, or None if it is remote.

    Follows Hadoop's parsing rules: %, # and ? are ordinary characters.
    """
    scheme, rest = _SCHEME.fullmatch(uri).groups()  # type: ignore[union-attr]
    if scheme is None:
        return uri
    if scheme.lower() != "file":
        return None
    return re.sub(r"\A//[^/]*", "", rest)


def without_user(uri: str) -> str:
    """Redact a password or access key in a URI, for display.

    >>> without_user("s3a://KEY:SECRET@bucket/a"), without_user("abfss://box@account/a"), without_user("a:b@c")
    ('s3a://***@bucket/a', 'abfss://box@account/a', 'a:b@c')
    """
    return _USER.sub(r"\1***@", uri) if _has_secret(uri) else uri


def expect_no_secret(uri: str) -> str:
    """Return the URI unchanged, or raise BadInput if it contains a password or access key."""
    if _has_secret(uri):
        raise BadInput(
            f"{without_user(uri)} contains a password or a key, which would be recorded in tables and logs. Remove it "
            "from the URI, and use Spark's spark.hadoop.fs.* settings or a credentials provider",
            code="CREDENTIALS_IN_URI",
        )
    return uri


def _has_secret(uri: str) -> bool:
    found = _USER.match(uri)
    if found is None:
        return False
    user = found[0][len(found[1]) : -1]
    return ":" in user or urlsplit(uri).scheme.lower() in _KEYS_IN_PLACE_OF_USERS


def one_spelling(uri: str) -> tuple[str, str, str]:
    """Normalize a remote URI to (scheme, authority, path), so that equivalent spellings compare equal.

    >>> one_spelling("s3a://Box/a/./b/") == one_spelling("S3://box/a//b"), one_spelling("hdfs://N:8020/a")[1]
    (True, 'n')
    """
    scheme, _, rest = uri.partition("://")
    authority, _, path = rest.partition("/")
    scheme, authority = scheme.lower(), authority.lower()
    if scheme in S3_SCHEMES:
        scheme = "s3a"
    if scheme == "hdfs":
        authority = authority.removesuffix(f":{HDFS_PORT}")
    return scheme, authority, posixpath.normpath("/" + path.lstrip("/"))


def literal_path(path: str) -> str:
    """Escape glob characters, so that Spark reads the path literally.

    >>> print(literal_path("/stores/orders [1]"))
    /stores/orders \\[1\\]
    """
    return re.sub(r"([\[\]{}*?\\])", r"\\\1", path)
