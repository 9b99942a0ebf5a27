"""The `check_failures` table: the open transactions whose checks are backing off."""

from commitlake.schemas.table import Table, columns

CHECK_FAILURES = Table(
    "check_failures",
    "One row per open transaction whose last check failed, which delays its next check.",
    columns(
        ("origin_offset", "long", "physical offset of the half message's first record"),
        ("failures", "int", "number of consecutive failed checks"),
        ("failed_ms", "long", "time of the last failed check, epoch milliseconds"),
    ),
    key=("origin_offset",),
    optional=True,
)
