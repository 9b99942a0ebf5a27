"""Vega-Lite chart specifications. Colours are CSS variables, so one chart serves the light and dark themes."""

from collections.abc import Mapping, Sequence
from typing import Any

import altair as alt

from commitlake.pipelines.formatting import moment

Rows = Sequence[Mapping[str, Any]]

# The time axis is padded to this many buckets, so that a single bar does not fill the chart.
MIN_BUCKETS = 30
BARS_SHOWN = 10
HEIGHT = 180
# Vega measures labels, so it needs the font's name rather than a CSS variable.
FONT = "system-ui, sans-serif"

MUTED, LINE, ACCENT, SECOND, BAD = (
    "var(--muted)",
    "var(--line)",
    "var(--accent)",
    "var(--second)",
    "var(--bad)",
)

# 24-hour labels. All times in the report are UTC.
TIME_AXIS = alt.Axis(
    tickCount=6,
    labelOverlap=True,
    format={
        "milliseconds": "%H:%M:%S.%L", "seconds": "%H:%M:%S", "minutes": "%H:%M", "hours": "%H:%M",
        "day": "%-d %b", "date": "%-d %b", "week": "%-d %b", "month": "%b %Y", "quarter": "%b %Y", "year": "%Y",
    },
)  # fmt: skip

# The style shared by all charts, embedded once.
CONFIG = {
    "background": "transparent",
    "font": FONT,
    "view": {"stroke": None},
    "mark": {"color": ACCENT},
    "bar": {"cornerRadiusEnd": 2},
    "axis": {
        "labelColor": MUTED, "titleColor": MUTED, "titleFontWeight": "normal", "labelFontSize": 12, "titleFontSize": 12,
        "gridColor": LINE, "domainColor": LINE, "tickColor": LINE, "labelFont": FONT, "titleFont": FONT,
    },
    "axisX": {"grid": False},
    "axisY": {"domain": False, "ticks": False},
    "legend": {"labelColor": MUTED, "title": None, "orient": "top", "labelFontSize": 12, "labelFont": FONT},
    "range": {"category": [ACCENT, SECOND, BAD]},
}  # fmt: skip


def over_time(rows: Rows, value: str, label: str, bucket_ms: int) -> dict[str, Any]:
    """Build a bar chart over time from rows with `start_ms` and a value. Missing buckets are left empty."""
    values = [_bucket(row["start_ms"], bucket_ms, value, row[value]) for row in rows]
    first = values[0]["start"]
    if values[-1]["end"] < first + MIN_BUCKETS * bucket_ms:
        values.append(_bucket(first + (MIN_BUCKETS - 1) * bucket_ms, bucket_ms, value, 0))
    time = alt.Scale(type="utc", nice=False)
    return _spec(
        alt.Chart(alt.Data(values=values))
        .mark_rect()
        .encode(
            x=alt.X("start:T", scale=time, title=None, axis=TIME_AXIS),
            x2="end:T",
            y=_amount(value, label),
            y2=alt.datum(0),
            tooltip=[alt.Tooltip("when:N", title="from (UTC)"), alt.Tooltip(f"{value}:Q", format=",")],
        ),
        HEIGHT,
    )


def by_name(rows: Rows, name: str, value: str, label: str, titles: Mapping[str, str]) -> dict[str, Any]:
    """Build a horizontal bar chart of the column `value` by the column `name`, for the first BARS_SHOWN rows.

    `titles` maps each tooltip column to its label.
    """
    values = [dict(row) for row in rows[:BARS_SHOWN]]
    return _spec(
        alt.Chart(alt.Data(values=values))
        .mark_bar()
        .encode(
            y=alt.Y(
                f"{name}:N",
                sort=None,
                title=None,
                scale=alt.Scale(paddingInner=0.35),
                axis=alt.Axis(labelLimit=180),
            ),
            x=alt.X(f"{value}:Q", title=label, axis=_count_axis("x", 5)),
            tooltip=[alt.Tooltip(f"{column}:N", title=title) for column, title in titles.items()],
        ),
        max(60, 26 * len(values) + 40),
    )


def by_step(
    rows: Rows, step: str, steps: Sequence[str], value: str, label: str, colour: str | None = None
) -> dict[str, Any]:
    """Build a chart with one bar per category in `steps`, which are the values of the column `step`.

    The column `value` sets the bar's height, and the optional column `colour` splits it into stacked parts.
    """
    encoding: dict[str, Any] = {
        "x": alt.X(
            f"{step}:N",
            sort=None,
            scale=alt.Scale(domain=list(steps)),
            title=None,
            axis=alt.Axis(labelAngle=0),
        ),
        "y": _amount(value, label),
        "tooltip": [
            alt.Tooltip(f"{one}:{kind}") for one, kind in ((step, "N"), (colour, "N"), (value, "Q")) if one
        ],
    }
    if colour is not None:
        encoding["color"] = alt.Color(f"{colour}:N")
    return _spec(
        alt.Chart(alt.Data(values=[dict(row) for row in rows])).mark_bar().encode(**encoding), HEIGHT
    )


def runs(rows: Rows) -> dict[str, Any]:
    """Build a scatter plot of job runs over time, sized by duration and coloured by status."""
    values = [
        {
            "started": row["started_ms"],
            "when": moment(row["started_ms"]),
            "job": row["job"],
            "seconds": row["seconds"],
            "status": row["status"],
        }
        for row in rows
    ]
    status = alt.Scale(domain=["ok", "failed"], range=[ACCENT, BAD])
    return _spec(
        alt.Chart(alt.Data(values=values))
        .mark_circle(opacity=0.75)
        .encode(
            x=alt.X("started:T", scale=alt.Scale(type="utc", padding=12), title=None, axis=TIME_AXIS),
            y=alt.Y("job:N", title=None, axis=alt.Axis(grid=True)),
            size=alt.Size("seconds:Q", scale=alt.Scale(range=[30, 400]), legend=None),
            color=alt.Color("status:N", scale=status),
            tooltip=[
                alt.Tooltip("job:N"),
                alt.Tooltip("when:N", title="started (UTC)"),
                alt.Tooltip("seconds:Q", format=",.1f"),
                alt.Tooltip("status:N"),
            ],
        ),
        max(80, 30 * len({row["job"] for row in rows}) + 40),
    )


def _bucket(start_ms: int, width_ms: int, value: str, amount: int) -> dict[str, Any]:
    return {"start": start_ms, "end": start_ms + width_ms, "when": moment(start_ms), value: amount}


def _amount(value: str, label: str) -> alt.Y:
    return alt.Y(
        f"{value}:Q",
        title=label,
        scale=alt.Scale(zero=True),
        axis=_count_axis("y", 4),
    )


def _count_axis(scale: str, ticks: int) -> alt.Axis:
    """Build an axis of whole numbers. Vega's `tickMinStep` still allows halves, so limit the number of ticks instead."""
    return alt.Axis(format="~s", tickCount=alt.ExprRef(f"clamp(domain('{scale}')[1], 1, {ticks})"))


def _spec(chart: Any, height: int) -> dict[str, Any]:
    fitted = chart.properties(
        width="container", height=height, autosize=alt.AutoSizeParams(type="fit", contains="padding")
    )
    # Drop Altair's default style, which would be merged with CONFIG.
    return {name: value for name, value in fitted.to_dict().items() if name != "config"}
