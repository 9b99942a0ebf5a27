"""The `floors` table: how far an imported RocketMQ broker had got with deliveries and checks, so none is repeated."""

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
