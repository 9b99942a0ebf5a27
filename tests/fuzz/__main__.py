"""Fuzz one parser for a fixed time. Reproduce a finding with `--first-case N --seconds 0`."""

import argparse
import itertools
import time

from tests.fuzz.engine import Campaign
from tests.fuzz.targets import TARGETS

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("target", choices=TARGETS)
parser.add_argument("--seconds", type=float, default=600)
parser.add_argument("--first-case", type=int, default=0)
arguments = parser.parse_args()

campaign, started, printed = Campaign(TARGETS[arguments.target]()), time.monotonic(), 0
for case in itertools.count(arguments.first_case):
    campaign.run(case)
    for location, example in list(campaign.findings.items())[printed:]:
        print(f"{location}\n  {example}", flush=True)
        printed += 1
    if time.monotonic() - started >= arguments.seconds:
        break
print(
    f"{arguments.target}: {campaign.executions:,} executions ({campaign.rejected:,} rejected), {printed} findings, "
    f"{time.monotonic() - started:.0f} s wall time, {time.process_time():.0f} s CPU time"
)
raise SystemExit(bool(printed))
