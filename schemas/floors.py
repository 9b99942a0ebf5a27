"""The `floors` table: watermarks of the work that an imported RocketMQ broker had finished, so that it is not repeated."""

from commitlake.schemas.table import Table, columns

FLOORS = Table(
    "floors",
    "One row per watermark of an imported broker: delivery, transaction check and dispatch positions, and deleted topics.",
    columns(
        ("follower", "string", "name of the watermark, such as schedule:LEVEL, half or deleted:TOPIC"),
        ("position", "long", "offset or time below which the broker had finished"),
    ),
    key=("follower",),
)
