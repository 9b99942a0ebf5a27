"""Import watermarks: the progress of an imported broker's internal services."""

from commitlake.schemas.table import Table, columns

FLOORS = Table(
    "floors",
    "Import watermarks: how far an imported broker had delivered, checked and dispatched, and which topics it had deleted.",
    columns(
        ("follower", "string", "name of the watermark, such as schedule:LEVEL, half or deleted:TOPIC"),
        ("position", "long", "offset or time below which the broker had finished"),
    ),
    key=("follower",),
)
