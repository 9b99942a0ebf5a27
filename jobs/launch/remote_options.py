"""The options that `archive`, `sync` and `publish` share."""

from functools import partial
from typing import Annotated

import typer

_access = partial(typer.Option, rich_help_panel="Cluster access")
Namesrv = Annotated[
    str,
    _access(
        metavar="HOST:PORT",
        help="Name servers, separated by semicolons, or a remoting proxy. Keys are read from ROCKETMQ_ACCESS_KEY, "
        "ROCKETMQ_SECRET_KEY and ROCKETMQ_SECURITY_TOKEN.",
    ),
]
Namespace = Annotated[
    str | None, _access(metavar="NAME", help="Prefix the cluster's topics and groups with NAME%.")
]
NamespaceV2 = Annotated[
    str | None,
    _access("--namespace-v2", metavar="NAME", help="Send this namespace with each request instead."),
]
Tls = Annotated[bool, _access("--tls", help="Use TLS, trusting the system's certificate authorities.")]
TlsCa = Annotated[
    str | None, _access(metavar="FILE", help="Use TLS, trusting the authorities in this PEM file.")
]
TlsServerName = Annotated[
    str | None,
    _access(metavar="NAME", help="Use TLS, expecting this name in certificates instead of the address."),
]
PullGroup = Annotated[
    str | None, typer.Option(help="Pull as this group and commit its offsets, so that consoles show the lag.")
]
