"""Print validation findings as a table or as JSON Lines."""

import json
from collections.abc import Sequence
from typing import Any

from rich import box
from rich.table import Table
from rich.text import Text

from commitlake.jobs.launch.output import Output, terminal
from commitlake.jobs.launch.printable import printable
from commitlake.pipelines.maintenance.validate.expectations import Finding

# Violations printed per invariant. The `validations` table stores more.
VIOLATIONS_SHOWN = 5


def show_findings(findings: Sequence[Finding], output: Output, quiet: bool) -> None:
    """Print one JSON object per invariant to stdout, or (unless quiet) a table to stderr."""
    if output == Output.json:
        for finding in findings:
            print(json.dumps(_as_object(finding), ensure_ascii=False))
    elif not quiet:
        _print(findings)


def _as_object(finding: Finding) -> dict[str, Any]:
    return {
        "suite": finding.suite,
        "expectation": finding.invariant.description,
        "severity": finding.invariant.severity,
        "checked": finding.checked,
        "broken": finding.broken,
        "complaints": list(finding.violations),
    }


def _print(findings: Sequence[Finding]) -> None:
    """Print one row per invariant, followed by its first violations."""
    console = terminal()
    table = Table(box=box.SIMPLE_HEAD, pad_edge=False, show_edge=False, header_style="bold")
    for name in ("suite", "invariant", "severity"):
        table.add_column(name, no_wrap=name != "invariant")
    for name in ("checked", "broken"):
        table.add_column(name, justify="right", no_wrap=True)
    for finding in findings:
        invariant = finding.invariant
        style = "bold red" if finding.broken else ""
        counts = (f"{finding.checked:,}", f"{finding.broken:,}" if finding.broken else "")
        table.add_row(finding.suite, invariant.description, invariant.severity, *counts, style=style)
        shown = finding.violations[:VIOLATIONS_SHOWN]
        left = finding.broken - len(shown)
        for line in (*shown, *([f"… and {left:,} more"] if finding.broken and left else [])):
            table.add_row("", Text(f"  {printable(line)}"), "", "", "")
    console.print(table)
