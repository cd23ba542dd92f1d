"""Small plots of the distributions of columns, for one profile or for an old and a new one."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, Protocol

import numpy as np
import pandas as pd

from dask_dml._data.io.file_schema import shorten_list
from dask_dml._utils.typing import Array
from dask_dml.inspection._effects import STABILITY, stability_index
from dask_dml.metrics._plot import FAULT, LINE, require_matplotlib

if TYPE_CHECKING:
    from matplotlib.figure import Figure

    from dask_dml._data.block_statistics import Columns
    from dask_dml.inspection._raw_columns import RawColumn

_PER_ROW = 3
_N_BINS = 16
_N_CATEGORIES = 8
_LABEL_LENGTH = 24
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

    known = [name for each in profiles.values() for name in each.features.names]
    if not titles or not titles.keys() <= {*known}:
        raise ValueError(
            f"columns must be some of {shorten_list([*dict.fromkeys(known)])}, found {[*titles]}"
        )
    n_across = min(len(titles), _PER_ROW)
    n_down = -(-len(titles) // _PER_ROW)
    figure = plt.figure(figsize=(4.0 * n_across, 2.9 * n_down), layout="constrained")
    with plt.rc_context(
        {"text.parse_math": False}
    ):  # A dollar sign in a category is not a formula.
        for number, (name, title) in enumerate(titles.items(), 1):
            ax = figure.add_subplot(n_down, n_across, number)
            _draw_column(ax, name, profiles)
            ax.set_title(title, loc="left", fontsize="medium", fontweight="bold")
            ax.spines[["top", "right"]].set_visible(False)
    plt.close(figure)  # A notebook shows the returned figure, and would show an open one again.
    return figure


def _draw_column(ax: Any, name: str, profiles: Mapping[str, ProfiledTable]) -> None:
    series: dict[tuple[str, str], ProfiledTable] = {}  # by legend entry and color
    for (label, profile), color in zip(profiles.items(), _COLORS, strict=False):
        if name in profile.features.names:
            missing = profile.columns["missing"][name] / profile.n_rows
            series[", ".join(filter(None, [label, f"{missing:.1%} missing"])), color] = profile
    columns = {key: profile.get_raw_column(name) for key, profile in series.items()}
    family = next((c.family for c in columns.values() if c.kind != "empty"), "empty")
    for label, color in series:
        ax.fill_between([], [], color=color, alpha=0.6, label=label)
    ax.legend(frameon=False, fontsize="small")
    columns = {key: column for key, column in columns.items() if column.family == family}
    if family == "category":
        counts = {color: column.counts for (_, color), column in columns.items()}
        shares = pd.DataFrame({color: n / n.sum() for color, n in counts.items()}).fillna(0.0)
        largest = shares.max(axis=1).nlargest(_N_CATEGORIES).index
        rest = shares.drop(largest).sum().to_frame("(others)").T
        _draw_bars(ax, pd.concat([shares.loc[largest], rest[rest.any(axis=1)]]))
    elif family == "time":
        _draw_times(ax, {color: column for (_, color), column in columns.items()})
    elif family == "number":
        features = {color: series[label, color].features.select([name]) for label, color in columns}
        _draw_histograms(ax, {c: each.quantiles.values[2:-2, 0] for c, each in features.items()})


def _draw_times(ax: Any, columns: Mapping[str, Any]) -> None:
    """Draw the weekdays or hours if they have changed, and otherwise the dates."""
    cycles = {color: column.count_cycles(columns.values()) for color, column in columns.items()}
    for cycle in ("weekday", "hour"):
        counts = pd.DataFrame({c: each[cycle] for c, each in cycles.items() if cycle in each})
        if counts.shape[1] == 2 and stability_index(*counts.to_numpy().T)[0] >= STABILITY[0]:
            if cycle == "weekday":
                _draw_bars(ax, counts / counts.sum())
            else:
                _draw_steps(ax, np.arange(25.0), {str(c): n.to_numpy() for c, n in counts.items()})
                ax.set_xlabel(cycle)
            return
    from matplotlib.dates import AutoDateLocator, ConciseDateFormatter

    # Days since 1970 are also matplotlib's unit for dates.
    _draw_histograms(ax, {color: column.sampled_days for color, column in columns.items()})
    ax.xaxis.set_major_locator(locator := AutoDateLocator(minticks=2, maxticks=6))
    ax.xaxis.set_major_formatter(ConciseDateFormatter(locator))


def _draw_histograms(ax: Any, samples: Mapping[str, Array]) -> None:
    samples = {color: sample[np.isfinite(sample)] for color, sample in samples.items()}
    edges = np.histogram_bin_edges(np.concatenate([*samples.values()]), _N_BINS)
    _draw_steps(ax, edges, {c: np.histogram(each, edges)[0] for c, each in samples.items()})


def _draw_steps(ax: Any, edges: Array, counts: Mapping[str, Any]) -> None:
    for color, n in counts.items():
        ax.stairs(100 * n / max(n.sum(), 1), edges, color=color, alpha=0.6, fill=True)
    ax.set_xlim(edges[0], edges[-1])
    ax.set_ylim(0.0, 1.3 * ax.get_ylim()[1])  # room for the legend
    ax.set_ylabel("% of the values")


def _draw_bars(ax: Any, shares: pd.DataFrame) -> None:
    """Draw a group of bars for each row of ``shares``, whose columns are named by color."""
    rows = np.arange(len(shares))
    height = 0.8 / shares.shape[1]
    for k, (color, values) in enumerate(shares.items()):
        ax.barh(rows - 0.4 + k * height, 100 * values, height, align="edge", color=color, alpha=0.6)
    ax.set_yticks(rows, [str(label)[:_LABEL_LENGTH] for label in shares.index])
    ax.set_ylim(1.3 * len(shares), -0.6)  # room for the legend
    ax.set_xlabel("% of the values")
