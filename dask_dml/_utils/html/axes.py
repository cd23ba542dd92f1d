"""The geometry of charts. Positions are percentages, so that a chart fills any width."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Literal

import numpy as np

from dask_dml._utils.html.formats import format_date, format_number, format_percent, format_time

Scale = Literal["number", "whole", "percent", "date", "log"]

_MAX_INTERVALS = 5
# The labels under the narrowest chart have room for this many characters.
_MAX_CHARACTERS = 36
_MONTH_STEPS = (1, 2, 3, 6, 12, 24, 60, 120, 600, 1_200, 12_000, 120_000)
_MIN_DAYS_FOR_MONTHS = 90
_MINUTE_STEPS = (1, 2, 5, 10, 15, 30, 60, 120, 180, 360, 720)
_MAX_DAYS_FOR_HOURS = 2.0
_FORMATS: dict[Scale, Callable[[float], str]] = {
    "number": lambda value: format_number(value, 7),
    "whole": lambda value: format_number(value, 15),
    "percent": lambda value: format_percent(value, 5),
    "date": format_date,
    "log": "{:.0e}".format,
}
# A row of a beeswarm plot has this many slots across, and in each this many dots up and down.
_SWARM_SLOTS = 150
_SWARM_HEIGHT = 6


@dataclass(frozen=True)
class Axis:
    """A range of values. On a "log" scale, ``low`` and ``high`` are powers of ten."""

    scale: Scale
    low: float
    high: float

    @classmethod
    def around(cls, values: Iterable[float | None], scale: Scale = "number") -> Axis:
        """Return the axis that just covers the known values."""
        known = [_transform(value, scale) for value in values if value is not None] or [0.0]
        low = min(known)
        high = max(known)
        if high - low <= 1e-12 * abs(high):
            return cls(scale, low, high + max(1.0, abs(high)))
        return cls(scale, low, high)

    def locate(self, value: float) -> float:
        """Return how far along the axis a value is, in percent."""
        return round(100 * (_transform(value, self.scale) - self.low) / (self.high - self.low), 1)

    def format(self, value: float) -> str:
        """Return the label of a value."""
        if self._has_hours:
            return format_time(value, span_days=1.0).split()[-1]
        return _FORMATS[self.scale](value)

    @property
    def caption(self) -> str:
        """The dates of an axis whose labels tell only the time of day."""
        dates = dict.fromkeys(map(format_date, (self.low, self.high))) if self._has_hours else {}
        return " to ".join(dates)

    @property
    def ticks(self) -> list[float]:
        """A few round values."""
        if self.scale == "date" and self.high - self.low >= _MIN_DAYS_FOR_MONTHS:
            return self._list_month_starts()
        span = self.high - self.low
        unit = 10.0 ** math.floor(math.log10(span / _MAX_INTERVALS))
        step = next(n * unit for n in (1, 2, 5, 10) if span / (n * unit) <= _MAX_INTERVALS + 1e-9)
        if self._has_hours:
            step = next(n for n in _MINUTE_STEPS if 1_440 * span / n <= _MAX_INTERVALS) / 1_440
        elif self.scale in ("whole", "date", "log"):
            step = max(step, 1.0)
        multiples = range(
            math.ceil(self.low / step - 1e-9), math.floor(self.high / step + 1e-9) + 1
        )
        return [10.0 ** (k * step) if self.scale == "log" else k * step for k in multiples]

    @property
    def spaced_ticks(self) -> list[float]:
        """Those of the ticks whose labels fit side by side."""
        ticks = self.ticks
        stride = 1
        while any(self._overlap(*neighbors) for neighbors in pairwise(ticks[::stride])):
            stride += 1
        return ticks[::stride]

    def _overlap(self, left: float, right: float) -> bool:
        n_needed = (len(self.format(left)) + len(self.format(right))) / 2 + 1
        return n_needed > _MAX_CHARACTERS * (self.locate(right) - self.locate(left)) / 100

    @property
    def _has_hours(self) -> bool:
        return self.scale == "date" and self.high - self.low < _MAX_DAYS_FOR_HOURS

    def _list_month_starts(self) -> list[float]:
        first, last = np.array([self.low, self.high]).astype("M8[D]").astype("M8[M]").astype(int)
        step = next(n for n in _MONTH_STEPS if (last - first) / n <= _MAX_INTERVALS)
        months = np.arange(first + 1, last + 1)
        days = months[months % step == 0].astype("M8[M]").astype("M8[D]")
        return list(days.astype(float))


def _transform(value: float, scale: Scale) -> float:
    return math.log10(value) if scale == "log" else value


@dataclass(frozen=True)
class Line:
    """A curve of a chart. ``color`` is a class of `charts.css`."""

    name: str
    color: str
    points: Sequence[tuple[float, float]]
    is_dashed: bool = False
    outline: Sequence[tuple[float, float]] = ()  # of the band around the curve


def make_line(
    name: str,
    color: str,
    xs: Sequence[float],
    ys: Sequence[float | None],
    is_dashed: bool = False,
    band: tuple[Sequence[float | None], Sequence[float | None]] | None = None,
) -> Line:
    """Return a curve without the points that are unknown. ``band`` has its lows and its highs."""

    def pair(values: Sequence[float | None]) -> list[tuple[float, float]]:
        pairs = zip(xs, values, strict=True)
        return [(x, y) for x, y in pairs if y is not None and math.isfinite(y)]

    outline = pair(band[0]) + pair(band[1])[::-1] if band else []
    return Line(name, color, pair(ys), is_dashed, outline)


def trace(points: Iterable[tuple[float, float]], x_axis: Axis, y_axis: Axis) -> str:
    """Return the points of an SVG polyline in a square of 100 by 100."""
    return " ".join(f"{x_axis.locate(x):g},{100 - y_axis.locate(y):.3g}" for x, y in points)


def stack_dots(positions: Iterable[float]) -> list[int]:
    """Return the heights of dots in a beeswarm plot. Close ones go up and down in turn."""
    n_taken: Counter[int] = Counter()
    heights = []
    for position in positions:
        slot = round(position / 100 * _SWARM_SLOTS)
        n_taken[slot] += 1
        heights.append(min(n_taken[slot] // 2, _SWARM_HEIGHT) * (-1) ** n_taken[slot])
    return heights
