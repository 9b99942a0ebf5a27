"""How to reach a RocketMQ cluster: addresses, namespace, TLS and keys."""

import base64
import hmac
import os
import re
import ssl
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path

from commitlake.pipelines.errors import BadInput, describe_failure
from commitlake.pipelines.storage.rocketmq.names import DEAD_LETTER_PREFIX, RETRY_PREFIX

ACCESS_KEY, SECRET_KEY, SECURITY_TOKEN = (
    "ROCKETMQ_ACCESS_KEY",
    "ROCKETMQ_SECRET_KEY",
    "ROCKETMQ_SECURITY_TOKEN",
)

_ADDRESS = re.compile(r"(?:\[([0-9A-Fa-f:.]+)\]|([\w.-]+|[0-9A-Fa-f:]+)):([0-9]{1,5})", re.ASCII)


@dataclass(frozen=True, repr=False)
class Keys:
    """The credentials for ACL 1.0 and 2.0. They have no text form, so that they cannot reach a log."""

    access_key: str
    secret_key: str
    security_token: str = ""

    @classmethod
    def from_environment(cls, environment: Mapping[str, str] = os.environ) -> Keys | None:
        """Read the keys, or return None if none is set. Mounted secrets often end in a newline, which is dropped."""
        values = [environment.get(name, "").strip() for name in (ACCESS_KEY, SECRET_KEY, SECURITY_TOKEN)]
        if not any(values):
            return None
        if not (values[0] and values[1]):
            raise BadInput(
                f"{SECRET_KEY if values[0] else ACCESS_KEY} is not set; expected both {ACCESS_KEY} and {SECRET_KEY}, "
                "or neither.",
                code="ROCKETMQ_KEYS_INCOMPLETE",
            )
        return cls(*values)

    def signed(self, fields: Mapping[str, str], body: bytes) -> dict[str, str]:
        """Add the access key and the signature to a request's fields."""
        signed = {**fields, "AccessKey": self.access_key}
        if self.security_token:
            signed["SecurityToken"] = self.security_token
        signed["Signature"] = self._signature(signed, body).decode()
        return signed

    def has_signed(self, fields: Mapping[str, str], body: bytes) -> bool:
        """Return whether a request has this access key, and a signature by its secret key."""
        expected = self._signature(fields, body)
        is_valid = hmac.compare_digest(fields.get("Signature", "").encode(), expected)
        return is_valid and fields.get("AccessKey") == self.access_key

    def _signature(self, fields: Mapping[str, str], body: bytes) -> bytes:
        content = "".join([fields[name] for name in sorted(fields) if name != "Signature"]).encode() + body
        return base64.b64encode(hmac.digest(self.secret_key.encode(), content, "sha1"))

    def redacted(self, text: str) -> str:
        """Mask the keys in a server's message, which may quote them."""
        for key in sorted(filter(None, vars(self).values()), key=len, reverse=True):
            text = text.replace(key, "***")
        return text


@dataclass(frozen=True)
class Access:
    """The validated connection options. Executors receive them with their tasks, so they need no files or variables.

    Attributes:
        namespace: The prefix of topic and group names.
        namespace_v2: The namespace that is sent as a request field.
        tls_ca: Trusted certificates as PEM text; empty for the system's, None without TLS.
        options: The command-line options that give this access, apart from the keys.
    """

    name_servers: tuple[str, ...]
    namespace: str = ""
    namespace_v2: str = ""
    tls_ca: str | None = field(default=None, repr=False)
    tls_server_name: str | None = None
    keys: Keys | None = None
    options: tuple[str, ...] = field(default=(), compare=False, repr=False)

    def qualified(self, name: str) -> str:
        """Return the name that brokers use for a topic or group.

        >>> Access((), "shop").qualified("Orders"), Access((), "shop").qualified("%DLQ%billing")
        ('shop%Orders', '%DLQ%shop%billing')
        """
        prefix, rest = _split_prefix(name)
        is_done = not self.namespace or rest.startswith(f"{self.namespace}%")
        return name if is_done else f"{prefix}{self.namespace}%{rest}"

    def unqualified(self, name: str) -> str | None:
        """Remove the namespace from a broker's name for a topic. Return None if the topic is outside the namespace."""
        if not self.namespace:
            return name
        prefix, rest = _split_prefix(name)
        namespace, separator, own = rest.partition("%")
        return prefix + own if separator and namespace == self.namespace else None


@dataclass(frozen=True)
class Endpoint:
    """A RocketMQ cluster that needs more than an address. Keys are read from the environment.

    Attributes:
        namesrv: HOST:PORT of the name servers or of a remoting proxy, as a list or separated by `;` or `,`.
        namespace: Prefix topics and groups with `NAMESPACE%`, as the Java client's `setNamespace` does.
        namespace_v2: Send this namespace with each request, as `setNamespaceV2` does.
        tls: Use TLS, and verify certificates against the system's authorities.
        tls_ca: Use TLS, and verify certificates against this PEM file instead.
        tls_server_name: Use TLS, and expect this name in certificates instead of each server's address.
    """

    namesrv: str | Sequence[str]
    namespace: str | None = None
    namespace_v2: str | None = None
    tls: bool = False
    tls_ca: str | os.PathLike[str] | None = None
    tls_server_name: str | None = None


def resolve_access(endpoint: str | Sequence[str] | Endpoint) -> Access:
    """Validate connection options, and read the keys and certificates. Raises BadInput."""
    if not isinstance(endpoint, Endpoint):
        endpoint = Endpoint(endpoint)
    listed = endpoint.namesrv if isinstance(endpoint.namesrv, str) else ";".join(endpoint.namesrv or ())
    addresses = tuple(filter(None, re.split(r"[;,\s]+", listed)))
    if not addresses or not all(map(host_and_port, addresses)):
        shown = "a value with credentials" if "@" in listed else repr(listed)
        raise BadInput(
            f"namesrv is {shown}; expected HOST:PORT, or several separated by semicolons.",
            code="INVALID_OPTION",
        )
    if not re.fullmatch(r"[|\w-]*", endpoint.namespace or "", re.ASCII):
        raise BadInput(
            f"The namespace is {endpoint.namespace!r}; expected letters, digits and | - _.",
            code="INVALID_OPTION",
        )
    has_tls = endpoint.tls or endpoint.tls_server_name
    tls_ca = _read_certificates(endpoint.tls_ca) if endpoint.tls_ca else "" if has_tls else None
    return Access(
        addresses,
        endpoint.namespace or "",
        endpoint.namespace_v2 or "",
        tls_ca,
        endpoint.tls_server_name,
        Keys.from_environment(),
        _as_options(endpoint, addresses),
    )


def _as_options(endpoint: Endpoint, addresses: Sequence[str]) -> tuple[str, ...]:
    values = {
        "--namesrv": ";".join(addresses),
        "--namespace": endpoint.namespace,
        "--namespace-v2": endpoint.namespace_v2,
        "--tls-ca": endpoint.tls_ca and os.path.abspath(endpoint.tls_ca),
        "--tls-server-name": endpoint.tls_server_name,
    }
    pairs = (word for name, value in values.items() if value for word in (name, str(value)))
    return (*pairs, *["--tls"] * endpoint.tls)


def host_and_port(address: str) -> tuple[str, int] | None:
    """Split an address, or return None if it is malformed.

    >>> host_and_port("mq.example:9876"), host_and_port("[::1]:9876"), host_and_port("mq.example")
    (('mq.example', 9876), ('::1', 9876), None)
    """
    found = _ADDRESS.fullmatch(address)
    return (found[1] or found[2], int(found[3])) if found and 0 < int(found[3]) < 2**16 else None


@cache
def tls_context(certificates: str) -> ssl.SSLContext:
    """Return a context that verifies servers against PEM text, or against the system's authorities if it is empty."""
    context = ssl.create_default_context(cadata=certificates or None)
    # Strict mode rejects an authority without a keyUsage extension, which is what `openssl req -x509` creates and
    # RocketMQ's own clients accept. The chain, the expiry and the name are still verified.
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    return context


def _read_certificates(path: str | os.PathLike[str]) -> str:
    try:
        # Only certificates are kept, because the file may also hold a private key.
        text = Path(path).read_text("latin-1")
        found = "\n".join(re.findall(r"(?s)-----BEGIN CERTIFICATE-----.*?-----END CERTIFICATE-----", text))
        if not found:
            raise ValueError("it has no certificate")
        tls_context(found)
    except (OSError, ValueError, TypeError) as failure:
        raise BadInput(
            f"The TLS authority file {str(path)!r} cannot be used: {describe_failure(failure)}; expected a PEM file.",
            code="INVALID_OPTION",
        ) from failure
    return found


def _split_prefix(name: str) -> tuple[str, str]:
    prefix = next((each for each in (RETRY_PREFIX, DEAD_LETTER_PREFIX) if name.startswith(each)), "")
    return prefix, name.removeprefix(prefix)
