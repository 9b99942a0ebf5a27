"""Translate the URL options of MySQL's Connector/J for MariaDB's driver, which ignores the options that it does not know."""

from collections.abc import Mapping

from commitlake.pipelines.errors import BadInput

# None stands for TLS if the server offers it.
_MODES = {
    "disabled": "disable", "preferred": None, "required": "trust",
    "verify_ca": "verify-ca", "verify_identity": "verify-full", "verify_full": "verify-full",
    **{each: each for each in ("disable", "trust", "verify-ca", "verify-full")},
    "false": "disable", "0": "disable", "true": "verify-full", "1": "verify-full",
}  # fmt: skip
_TLS = ("sslmode", "usessl", "requiressl", "verifyservercertificate")
# The session has its own time zone, and values are read as the server's text.
_UNUSED = ("servertimezone", "connectiontimezone", "timezone", "tinyint1isbit", "yearisdatetype", "maxrows")


def driver_options(given: Mapping[str, str], option: str) -> dict[str, str]:
    """Return the driver's options. They lack `sslMode` if TLS is to be used whenever the server offers it.

    Args:
        option: The option that gave the URL, for the error.
    """
    lower = {name.lower(): value.lower() for name, value in given.items()}
    options = {name: value for name, value in given.items() if name.lower() not in (*_TLS, *_UNUSED)}
    if (named := lower.get("sslmode")) is not None and named not in _MODES:
        raise BadInput(
            f"{option} has an unknown sslMode in its URL; expected DISABLED, PREFERRED, REQUIRED, VERIFY_CA or "
            "VERIFY_IDENTITY.",
            code="INVALID_OPTION",
        )
    mode = _MODES[named] if named is not None else _legacy_mode(lower)
    # Without TLS, MySQL 8's default accounts need the server's key. That trusts the server no more than unverified TLS does.
    key = {} if "allowpublickeyretrieval" in lower else {"allowPublicKeyRetrieval": "true"}
    return options | key | ({} if mode is None else {"sslMode": mode})


def _legacy_mode(lower: Mapping[str, str]) -> str | None:
    """Unlike Connector/J, MariaDB's driver verifies the certificate with `useSSL=true`, and users may rely on that."""
    is_on = {name: value in ("true", "yes", "1", "") for name, value in lower.items()}
    if not is_on.get("usessl", True):
        return "disable"
    if is_on.get("usessl"):
        is_trusted = is_on.get("trustservercertificate") or not is_on.get("verifyservercertificate", True)
        return "trust" if is_trusted else "verify-full"
    return (
        "verify-ca" if is_on.get("verifyservercertificate") else "trust" if is_on.get("requiressl") else None
    )
