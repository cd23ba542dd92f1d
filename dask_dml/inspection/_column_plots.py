"""Small plots of the distributions of columns, for one profile or for an old and a new one."""

from __future__ import annotations

import math
import textwrap
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, Protocol

import numpy as np
import pandas as pd

from dask_dml._utils.html.formats import format_percent, shorten_names
from dask_dml._utils.objects import shorten_list
from dask_dml._utils.typing import Array
from dask_dml.inspection._effects import STABILITY, stability_index
from dask_dml.metrics._plot import FAULT, LINE, require_matplotlib

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

    from dask_dml._data.block_statistics import Columns
    from dask_dml.inspection._raw_columns import RawColumn

_PER_ROW = 3
_N_BINS = 16
_N_CATEGORIES = 8
_LABEL_LENGTH = 24
_TITLE_LENGTH = 90
_TITLE_WIDTH = 32
_COLORS = LINE, FAULT


class ProfiledTable(Protocol):
    """The parts of a `Profile` that are drawn."""

    n_rows: int
    columns: pd.DataFrame
    features: Columns

    def get_raw_column(self, name: str) -> RawColumn: ...


def plot_columns(profiles: Mapping[str, ProfiledTable], titles: Mapping[str, str]) -> Figure:
    """Draw a panel for each column in ``titles``. The keys of ``profiles`` go into the legends."""
    require_matplotlib()
    import matplotlib.pyplot as plt

    names = [name for profile in profiles.values() for name in profile.features.names]
    if not titles or not titles.keys() <= set(names):
        raise ValueError(
            f"columns must be some of {shorten_list(list(dict.fromkeys(names)))}, "
            f"found {list(titles)}"
        )
    n_across = min(len(titles), _PER_ROW)
    n_down = math.ceil(len(titles) / _PER_ROW)
    figure = plt.figure(figsize=(4.0 * n_across, 2.9 * n_down), layout="constrained")
    short_titles = shorten_names(titles.values(), _TITLE_LENGTH)
    # A dollar sign in a category is not a formula.
    with plt.rc_context({"text.parse_math": False}):
        for number, (name, title) in enumerate(zip(titles, short_titles, strict=True), 1):
            ax = figure.add_subplot(n_down, n_across, number)
            _draw_column(ax, name, profiles)
            lines = textwrap.fill(title, _TITLE_WIDTH)
            ax.set_title(lines, loc="left", fontsize="medium", fontweight="bold")
            ax.spines[["top", "right"]].set_visible(False)
    plt.close(figure)  # Otherwise a notebook would display the returned figure twice.
    return figure


def _draw_column(ax: Axes, name: str, profiles: Mapping[str, ProfiledTable]) -> None:
    """Draw the column ``name`` of each profile that has it, in that profile's color."""
    profiles_by_color = {}
    for (label, profile), color in zip(profiles.items(), _COLORS, strict=False):
        if name not in profile.features.names:
            continue
        profiles_by_color[color] = profile
        _add_legend_entry(ax, label, color, profile.columns["missing"][name] / profile.n_rows)
    ax.legend(frameon=False, fontsize="small")

    # If the column has changed its type, only the first type is drawn.
    columns = {color: profile.get_raw_column(name) for color, profile in profiles_by_color.items()}
    family = next((column.family for column in columns.values() if column.kind != "empty"), "empty")
    columns = {color: column for color, column in columns.items() if column.family == family}
    if family == "category":
        _draw_categories(ax, columns)
    elif family == "time":
        _draw_times(ax, columns)
    elif family == "number":
        samples = {}
        for color in columns:
            quantiles = profiles_by_color[color].features.select([name]).quantiles
            samples[color] = quantiles.values[2:-2, 0]  # from 1 % to 99 %
        _draw_histograms(ax, samples)


def _add_legend_entry(ax: Axes, label: str, color: str, missing_fraction: float) -> None:
    """List a profile in the legend, with its fraction of missing values."""
    missing = f"{format_percent(missing_fraction)} missing"
    legend_entry = f"{label}, {missing}" if label else missing
    # This draws nothing, but adds the entry to the legend.
    ax.fill_between([], [], color=color, alpha=0.6, label=legend_entry)


def _draw_categories(ax: Axes, columns: Mapping[str, RawColumn]) -> None:
    """Draw bars for the most frequent categories and the rest. ``columns`` is keyed by color."""
    by_color = {color: column.counts / column.counts.sum() for color, column in columns.items()}
    fractions = pd.DataFrame(by_color).fillna(0.0)
    largest = fractions.max(axis=1).nlargest(_N_CATEGORIES).index
    rest = fractions.drop(largest).sum().to_frame("(others)").T
    rest_unless_zero = rest[rest.any(axis=1)]
    _draw_bars(ax, pd.concat([fractions.loc[largest], rest_unless_zero]))


def _draw_times(ax: Axes, columns: Mapping[str, RawColumn]) -> None:
    """Draw the weekdays or hours if they have changed, and otherwise the dates.

    ``columns`` is keyed by color.
    """
    cycles = {color: column.count_cycles(columns.values()) for color, column in columns.items()}
    for cycle in ("weekday", "hour"):
        counts = pd.DataFrame(
            {color: by_cycle[cycle] for color, by_cycle in cycles.items() if cycle in by_cycle}
        )
        if not _has_drifted(counts):
            continue
        if cycle == "weekday":
            _draw_bars(ax, counts / counts.sum())
        else:
            by_color = {str(color): by_hour.to_numpy() for color, by_hour in counts.items()}
            _draw_steps(ax, edges=np.arange(25.0), counts=by_color)
            ax.set_xlabel(cycle)
        return
    from matplotlib.dates import AutoDateLocator, ConciseDateFormatter

    # Days since 1970 are also matplotlib's unit for dates.
    _draw_histograms(ax, {color: column.sampled_days for color, column in columns.items()})
    locator = AutoDateLocator(minticks=2, maxticks=6)
    ax.xaxis.set_major_locator(locator)
    ax.xaxis.set_major_formatter(ConciseDateFormatter(locator))


def _has_drifted(counts: pd.DataFrame) -> bool:
    """Whether ``counts`` has an old and a new histogram as its columns, and they differ."""
    if counts.shape[1] != 2:
        return False
    old, new = counts.to_numpy().T
    index, _ = stability_index(old, new)
    return index >= min(STABILITY)


def _draw_histograms(ax: Axes, samples: Mapping[str, Array]) -> None:
    samples = {color: sample[np.isfinite(sample)] for color, sample in samples.items()}
    edges = np.histogram_bin_edges(np.concatenate(list(samples.values())), _N_BINS)
    counts = {color: np.histogram(sample, edges)[0] for color, sample in samples.items()}
    _draw_steps(ax, edges, counts)


def _draw_steps(ax: Axes, edges: Array, counts: Mapping[str, Any]) -> None:
    for color, histogram in counts.items():
        percentages = 100 * histogram / max(histogram.sum(), 1)
        ax.stairs(percentages, edges, color=color, alpha=0.6, fill=True)
    ax.set_xlim(edges[0], edges[-1])
    ax.set_ylim(0.0, 1.3 * ax.get_ylim()[1])  # room for the legend
    ax.set_ylabel("% of the values")


def _draw_bars(ax: Axes, fractions: pd.DataFrame) -> None:
    """Draw a group of bars for each row of ``fractions``, whose columns are named by color."""
    rows = np.arange(len(fractions))
    height = 0.8 / fractions.shape[1]
    for k, (color, values) in enumerate(fractions.items()):
        ax.barh(rows - 0.4 + k * height, 100 * values, height, align="edge", color=color, alpha=0.6)
    ax.set_yticks(rows, shorten_names(fractions.index, _LABEL_LENGTH))
    ax.set_ylim(1.3 * len(fractions), -0.6)  # room for the legend
    ax.set_xlabel("% of the values")
