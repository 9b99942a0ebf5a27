"""Describe what failed in a round, and name the commands that resolve it."""

import shlex
from collections.abc import Sequence

from commitlake.pipelines.brokers.archive.survey import ArchiveRequest
from commitlake.pipelines.uris import redact_uri

_CAUSES_LISTED = 10


def describe_failures(causes: Sequence[str], store_uri: str, request: ArchiveRequest) -> str:
    """List the causes. If they advise an option that `sync` lacks, add the command that has it."""
    lines = [*causes[:_CAUSES_LISTED]]
    if len(causes) > _CAUSES_LISTED:
        lines.append(f"{len(causes) - _CAUSES_LISTED:,} more")
    text, store = " ".join(lines), ("--store", redact_uri(store_uri))
    if "--rebuild" in text:
        command = ["commitlake", "materialize", *store, "--to", "DIRECTORY", "--rebuild"]
        lines.append(f"To rebuild a table or feed, run `{shlex.join(command)}`.")
    if "--recover" in text:
        namesrv = ";".join(request.access.name_servers)
        topics = ["--topic", ",".join(request.topics)] if request.topics else ["--all-topics"]
        command = ["commitlake", "archive", *store, "--namesrv", namesrv, *topics, "--recover"]
        lines.append(
            f"To recover, run `{shlex.join(command)}`, with any options for TLS and namespaces. `sync` can keep running."
        )
    return "\n  ".join(["Several things failed:", *lines] if len(causes) > 1 else lines)
