"""Translate the URL options of MySQL's Connector/J for MariaDB's driver, which ignores the options that it does not know."""

import re
from collections.abc import Iterable, Mapping

from commitlake.pipelines.errors import BadInput

# The driver's modes, from the weakest. `preferred` is TLS if the server offers it, which `connected` implements.
_STRENGTHS = ("disable", "preferred", "trust", "verify-ca", "verify-full")
_MODES = {
    "disabled": "disable", "required": "trust",
    "verify_ca": "verify-ca", "verify_identity": "verify-full", "verify_full": "verify-full",
    **{each: each for each in _STRENGTHS},
    "false": "disable", "0": "disable", "true": "verify-full", "1": "verify-full",
}  # fmt: skip
_BOOLEANS = dict.fromkeys(("true", "yes", "1", ""), True) | dict.fromkeys(("false", "no", "0"), False)
# The options that only choose a mode, and the weakest mode that each allows if it is true.
_SWITCHES = {
    "usessl": "trust",
    "requiressl": "trust",
    "verifyservercertificate": "verify-ca",
    "trustservercertificate": "disable",
    "disablesslhostnameverification": "disable",
}
# The driver's other TLS options: the weakest mode in which each has an effect, and its names in Connector/J.
_SETTINGS = {
    "serverSslCert": ("verify-ca",),
    "trustStore": ("verify-ca", "trustCertificateKeyStoreUrl"),
    "trustStoreType": ("verify-ca", "trustCertificateKeyStoreType"),
    "fallbackToSystemTrustStore": ("verify-ca",),
    "keyStore": ("trust", "clientCertificateKeyStoreUrl"),
    "keyStoreType": ("trust", "clientCertificateKeyStoreType"),
    "fallbackToSystemKeyStore": ("trust",),
    "enabledSslProtocolSuites": ("trust", "tlsVersions", "enabledTLSProtocols"),
    "enabledSslCipherSuites": ("trust", "tlsCiphersuites"),
    "tlsSocketType": ("trust",),
}
_DRIVER_NAMES = {each.lower(): name for name, (_, *others) in _SETTINGS.items() for each in (name, *others)}
_ABOUT_TLS = re.compile("(?i)ssl|tls|cert|trust|keystore|cipher|fips")
# The session has its own time zone, and values are read as the server's text.
_UNUSED = (
    "servertimezone", "connectiontimezone", "timezone", "tinyint1isbit", "yearisdatetype", "maxrows",
    "useserverprepstmts",
)  # fmt: skip


def last_values(pairs: Iterable[tuple[str, str]], option: str) -> dict[str, str]:
    """Return each option's last value. Raises BadInput if a TLS option has two, because one would be ignored."""
    given: dict[str, str] = {}
    known: dict[str, str] = {}
    for name, value in pairs:
        given[name] = value
        key = _DRIVER_NAMES.get(name.lower(), name.lower())
        if _ABOUT_TLS.search(name) and known.setdefault(key, value) != value:
            raise BadInput(
                f"{option} has two values of {name} in its URL; expected one.", code="CONFLICTING_OPTIONS"
            )
    return given


def driver_options(given: Mapping[str, str], option: str) -> dict[str, str]:
    """Return the driver's options. They lack `sslMode` if TLS is to be used whenever the server offers it.

    Args:
        option: The option that gave the URL, for the errors.

    Raises:
        BadInput: If a TLS option is unknown, or another one would keep it from having an effect.
    """
    options = {
        _DRIVER_NAMES.get(name.lower(), name): value
        for name, value in given.items()
        if name.lower() not in ("sslmode", *_SWITCHES, *_UNUSED)
    }
    if unknown := [name for name in options if _ABOUT_TLS.search(name) and name not in _SETTINGS]:
        raise BadInput(
            f"{option} has the TLS option {unknown[0]!r} in its URL, which the driver would ignore; expected sslMode, "
            "serverSslCert, trustStore, keyStore, tlsVersions or tlsCiphersuites.",
            code="INVALID_OPTION",
        )
    if {"serverSslCert", "trustStore"} <= options.keys():
        raise BadInput(
            f"{option} has both serverSslCert and a trust store in its URL; expected one of them.",
            code="CONFLICTING_OPTIONS",
        )
    mode = _mode(given, option)
    # Without TLS, MySQL 8's default accounts need the server's key. That trusts the server no more than unverified TLS does.
    if all(name.lower() != "allowpublickeyretrieval" for name in options):
        options["allowPublicKeyRetrieval"] = "true"
    return options | ({} if mode == "preferred" else {"sslMode": mode})


def _mode(given: Mapping[str, str], option: str) -> str:
    """Return the weakest mode in which every option has its effect. As in MySQL's client, a CA implies verification."""
    is_on = _switches(given, option)
    named = next((value.lower() for name, value in given.items() if name.lower() == "sslmode"), None)
    if named is not None and named not in _MODES:
        raise BadInput(
            f"{option} has an unknown sslMode in its URL; expected DISABLED, PREFERRED, REQUIRED, VERIFY_CA or "
            "VERIFY_IDENTITY.",
            code="INVALID_OPTION",
        )
    is_unverified = is_on.get("trustservercertificate", False) or not is_on.get(
        "verifyservercertificate", True
    )
    mode = _legacy_mode(is_on, is_unverified) if named is None else _MODES[named]
    limit = "disable" if mode == "disable" else "trust" if is_unverified else "verify-full"
    for name in given:
        lower = name.lower()
        needed = _SETTINGS[_DRIVER_NAMES[lower]][0] if lower in _DRIVER_NAMES else "disable"
        needed = _SWITCHES[lower] if is_on.get(lower) else needed
        if _STRENGTHS.index(needed) > max(map(_STRENGTHS.index, (mode, limit))):
            raise BadInput(
                f"{option} has {name} in its URL, but also turns off "
                f"{'TLS' if limit == 'disable' else 'the check of the certificate'}; expected only one of the two.",
                code="CONFLICTING_OPTIONS",
            )
        mode = max(mode, needed, key=_STRENGTHS.index)
    return mode


def _switches(given: Mapping[str, str], option: str) -> dict[str, bool]:
    found = {name: value.lower() for name, value in given.items() if name.lower() in _SWITCHES}
    if invalid := [name for name, value in found.items() if value not in _BOOLEANS]:
        raise BadInput(
            f"{option} has an unknown value of {invalid[0]} in its URL; expected true or false.",
            code="INVALID_OPTION",
        )
    return {name.lower(): _BOOLEANS[value] for name, value in found.items()}


def _legacy_mode(is_on: Mapping[str, bool], is_unverified: bool) -> str:
    """Unlike Connector/J, MariaDB's driver verifies the certificate with `useSSL=true`, and users may rely on that."""
    if "usessl" not in is_on:
        return "preferred"
    if not is_on["usessl"]:
        return "disable"
    if is_unverified:
        return "trust"
    return "verify-ca" if is_on.get("disablesslhostnameverification") else "verify-full"
