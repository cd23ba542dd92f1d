"""Plots of training progress and of predictions. matplotlib is imported only when needed."""

from __future__ import annotations

from importlib.util import find_spec
from typing import TYPE_CHECKING, Any

import numpy as np
import pandas as pd
from numpy.typing import NDArray
from scipy.stats import mannwhitneyu
from sklearn.base import BaseEstimator
from sklearn.calibration import calibration_curve
from sklearn.metrics import confusion_matrix, roc_auc_score, roc_curve

from dask_dml._data.collections.conversion import compute_known_columns
from dask_dml._utils.compat.stdlib import ordering_catchers
from dask_dml._utils.html.formats import format_count, format_percent, shorten_names
from dask_dml._utils.pipelines import iter_steps
from dask_dml.metrics._labels import Label, get_positive_index, infer_pos_label, name_class

if TYPE_CHECKING:
    from matplotlib.axes import Axes

LINE = "#1f5a94"
FAULT = "#c1440e"
JOINED = "#3a7d44"
MUTED = "#6b7280"

# Scores belong to the other class if they would favor it this rarely by chance.
_MAX_CHANCE = 0.001
_HIGHER_IS_BETTER = {
    "accuracy", "average_precision", "balanced_accuracy", "f1", "precision", "r2", "recall",
    "roc_auc",
}  # fmt: skip


def require_matplotlib() -> None:
    """Raise a `ModuleNotFoundError` with installation instructions if matplotlib is missing."""
    if find_spec("matplotlib") is None:
        raise ModuleNotFoundError(
            "plots need matplotlib: pip install matplotlib", name="matplotlib"
        )


def plot_history(
    history: pd.DataFrame | BaseEstimator,
    faults: pd.DataFrame | None = None,
    ax: Axes | None = None,
) -> Axes:
    """Plot the objective in each training round, and mark where workers left or joined.

    Rounds that ran on a subsample are drawn as a separate line, because their objective is only an
    estimate.

    Parameters
    ----------
    history : estimator or DataFrame
        A fitted model, a pipeline that ends in one, or its `history_`.
    faults : DataFrame, optional
        The `faults_` of the same fit. By default, those of the model.
    ax : matplotlib Axes, optional
        Where to draw. By default, a new figure is created.

    Returns
    -------
    matplotlib Axes

    Examples
    --------
    >>> from dask_dml.linear_model import LogisticRegression
    >>> from dask_dml.metrics import plot_history
    >>> model = LogisticRegression().fit([[0.0], [1.0], [2.0], [3.0]], [0, 1, 0, 1])
    >>> plot_history(model).get_xlabel()
    'round'
    """
    if isinstance(history, BaseEstimator):
        *_, model = iter_steps(history)
        return plot_history(model.history_, model.faults_ if faults is None else faults, ax)
    ax = _axes(ax)
    from matplotlib.ticker import EngFormatter, MaxNLocator

    passes_per_round = history["passes"].diff().bfill()
    is_sampled = passes_per_round < 0.5
    sampled = history[is_sampled]
    whole = history[~is_sampled]
    style: dict[str, Any] = {"color": LINE, "marker": "o", "markersize": 5, "zorder": 3}
    ax.plot(whole["round"], whole["objective"], **style)
    if "validation_loss" in history:
        label = "on the validation set"
        validated = history.dropna(subset="validation_loss")  # Some rounds may have none.
        validation_style: dict[str, Any] = style | {"color": JOINED}
        ax.plot(validated["round"], validated["validation_loss"], label=label, **validation_style)
        ax.legend()
    if not sampled.empty:
        sampled_style: dict[str, Any] = style | {"linestyle": ":", "markerfacecolor": "white"}
        label = "on a subsample"
        ax.plot(sampled["round"], sampled["objective"], label=label, **sampled_style)
        ax.legend()
    ax.set(xlabel="round", ylabel="objective")
    ax.xaxis.set_major_locator(MaxNLocator(integer=True))
    if not history.empty and history["objective"].abs().max() >= 1e4:
        ax.yaxis.set_major_formatter(EngFormatter(sep=""))
    _tidy(ax)
    if faults is not None:
        _mark_faults(ax, faults, last_round=history["round"].max())
    return ax


def _mark_faults(ax: Axes, faults: pd.DataFrame, last_round: int) -> None:
    """Draw a labeled line at each round in which workers left or joined."""
    is_change = faults["kind"].isin(["worker-lost", "worker-joined"])
    rounds: Any = faults[is_change & (faults["round"] >= 0)].groupby("round")
    for i, (round_number, events) in enumerate(rounds):
        lost = events[events["kind"] == "worker-lost"]
        n_joined = (events["kind"] == "worker-joined").sum()
        label_lines = []
        if len(lost):
            n_recomputed = lost["recomputed_blocks"].sum()
            label_lines.append(f"{format_count(len(lost), 'worker')} lost")
            label_lines.append(f"{format_count(n_recomputed, 'block')} recomputed")
            label_lines.append(f"+{lost['cost_s'].max():.2f} s")
        if n_joined:
            label_lines.append(f"{format_count(n_joined, 'worker')} joined")

        color = FAULT if len(lost) else JOINED
        ax.axvline(round_number, color=color, linestyle=(0, (4, 3)), linewidth=1.2, zorder=1)
        is_late = round_number > 0.7 * last_round
        ax.annotate(
            "\n".join(label_lines),
            (round_number, 0.78 - 0.24 * i),  # the labels are stacked below the legend
            xycoords=("data", "axes fraction"),
            xytext=(-7 if is_late else 7, 0),
            textcoords="offset points",
            color=color,
            fontsize="small",
            ha="right" if is_late else "left",
            va="top",
            bbox={"facecolor": "white", "edgecolor": "none", "alpha": 0.8, "pad": 1.0},
        )


@ordering_catchers
def plot_roc(
    y_true: Any, score: Any, ax: Axes | None = None, *, pos_label: Label | None = None
) -> Axes:
    """Plot the ROC curve of a binary classifier, with the AUC in the legend.

    Parameters
    ----------
    y_true : array-like of shape (n,)
        True binary labels.
    score : array-like of shape (n,)
        Scores of the positive class, from `decision_function` or `predict_proba`.
    ax : matplotlib Axes, optional
        Axes to draw on. By default, a new figure is created.
    pos_label : str, int, float or bool, optional
        The class that the scores refer to. By default it is the greater label, as for
        `decision_function` and the last column of `predict_proba`. The title names it.

    Returns
    -------
    matplotlib Axes

    Raises
    ------
    ModuleNotFoundError
        If matplotlib is not installed.
    ValueError
        If y_true does not have two classes, or `pos_label` is not one of them.

    Examples
    --------
    >>> from dask_dml.metrics import plot_roc
    >>> plot_roc([0, 0, 1, 1], [0.1, 0.4, 0.35, 0.8]).get_title()
    'ROC curve'
    """
    y, score = compute_known_columns(y_true=y_true, score=score).values()
    classes = np.unique(y)
    if len(classes) != 2:
        raise ValueError(f"y_true must have two classes, found {len(classes)}: {classes[:10]}")
    is_positive, suffix = _mark_positive(y, score, pos_label)
    ax = _plot_unit_square(
        ax,
        "chance, AUC 0.5",
        title=f"ROC curve{suffix}",
        xlabel="false positive rate",
        ylabel="true positive rate",
    )
    area = roc_auc_score(is_positive, score)
    fpr, tpr, _ = roc_curve(is_positive, score)
    ax.plot(fpr, tpr, color=LINE, linewidth=2, label=f"model, AUC {area:.4f}")
    ax.legend(loc="lower right", frameon=False)
    return ax


@ordering_catchers
def plot_calibration(
    y_true: Any, probability: Any, ax: Axes | None = None, *, pos_label: Label | None = None
) -> Axes:
    """Plot the calibration curve of a binary classifier, using ten quantile bins.

    Parameters
    ----------
    y_true : array-like of shape (n,)
        True binary labels.
    probability : array-like of shape (n,)
        Predicted probability of the positive class, a column of `predict_proba`.
    ax : matplotlib Axes, optional
        Axes to draw on. By default, a new figure is created.
    pos_label : str, int, float or bool, optional
        The class that the scores refer to. By default it is the greater label, as for
        `decision_function` and the last column of `predict_proba`. The title names it.

    Returns
    -------
    matplotlib Axes

    Raises
    ------
    ModuleNotFoundError
        If matplotlib is not installed.
    ValueError
        If `probability` has values outside [0, 1], or `pos_label` is not one of two classes.

    Examples
    --------
    >>> from dask_dml.metrics import plot_calibration
    >>> plot_calibration([0, 0, 1, 1], [0.1, 0.4, 0.35, 0.8]).get_xlabel()
    'predicted probability'
    """
    y, probability = compute_known_columns(y_true=y_true, probability=probability).values()
    is_positive, suffix = _mark_positive(y, probability, pos_label)
    observed, predicted = calibration_curve(
        is_positive, probability, n_bins=10, strategy="quantile"
    )
    ax = _plot_unit_square(
        ax,
        "calibrated",
        title=f"Calibration{suffix}",
        xlabel="predicted probability",
        ylabel="fraction of positives",
    )
    ax.plot(predicted, observed, color=LINE, marker="o", markersize=5, label="model")
    ax.legend(loc="upper left", frameon=False)
    return ax


def _mark_positive(
    y: NDArray[Any], score: NDArray[Any], pos_label: Label | None
) -> tuple[NDArray[np.bool_], str]:
    """Return a mask of the class that the scores refer to, and its name for a title."""
    classes = np.unique(y)
    label = classes.tolist()[-1 if pos_label is None else get_positive_index(classes, pos_label)]
    is_positive = np.asarray(y == label)
    if label == infer_pos_label(classes):
        return is_positive, ""
    if pos_label is None and len(classes) == 2:
        test = mannwhitneyu(score[is_positive], score[~is_positive], alternative="less", axis=None)
        if test.pvalue < _MAX_CHANCE:
            other = classes.tolist()[0]
            raise ValueError(
                f"the scores are higher for {other!r} than for {label!r}, to which they refer by "
                f"default: pass pos_label={other!r} if they are its scores, or else "
                f"pos_label={label!r}"
            )
    return is_positive, f" for class {name_class(label)}"


@ordering_catchers
def plot_confusion(y_true: Any, y_pred: Any, ax: Axes | None = None) -> Axes:
    """Plot the confusion matrix, with counts and with percentages of each true class.

    Parameters
    ----------
    y_true, y_pred : array-like of shape (n,)
        True and predicted labels.
    ax : matplotlib Axes, optional
        Axes to draw on. By default, a new figure is created.

    Returns
    -------
    matplotlib Axes

    Raises
    ------
    ModuleNotFoundError
        If matplotlib is not installed.

    Examples
    --------
    >>> from dask_dml.metrics import plot_confusion
    >>> plot_confusion(["a", "b", "b"], ["a", "b", "a"]).get_ylabel()
    'true label'
    """
    y_true, y_pred = compute_known_columns(y_true=y_true, y_pred=y_pred).values()
    classes = np.unique(np.concatenate([y_true, y_pred]))
    counts = confusion_matrix(y_true, y_pred, labels=classes)
    fractions = counts / np.maximum(counts.sum(axis=1, keepdims=True), 1)
    ax = _axes(ax)
    ax.imshow(fractions, cmap="Blues", vmin=0.0, vmax=1.0)
    for (i, j), fraction in np.ndenumerate(fractions):
        color = "white" if fraction > 0.5 else "black"
        text = f"{counts[i, j]:,}\n{format_percent(fraction, 2)}" if counts[i, j] else ""
        ax.text(j, i, text, ha="center", va="center", color=color)
    names = shorten_names(classes, 24)
    ax.set_xticks(range(len(classes)), labels=names, parse_math=False)
    ax.set_yticks(range(len(classes)), labels=names, parse_math=False)
    ax.set(title="Confusion matrix", xlabel="predicted label", ylabel="true label")
    return ax


def plot_comparison(
    comparison: pd.DataFrame, metric: str | None = None, ax: Axes | None = None
) -> Axes:
    """Plot one metric for several models, with standard errors and fit times.

    Parameters
    ----------
    comparison : DataFrame
        Result of `dask_dml.compare_models`.
    metric : str, optional
        Column to plot. The default is the log loss for classifiers, R2 for regressors, and the
        pinball loss for quantiles other than the median.
    ax : matplotlib Axes, optional
        Axes to draw on. By default, a new figure is created.

    Returns
    -------
    matplotlib Axes

    Raises
    ------
    ModuleNotFoundError
        If matplotlib is not installed.

    Examples
    --------
    >>> import pandas as pd
    >>> from dask_dml.metrics import plot_comparison
    >>> table = pd.DataFrame({"r2": [0.5], "r2_se": [0.01], "fit_s": [2.0]}, index=["linear"])
    >>> plot_comparison(table).get_xlabel()
    'r2 (higher is better)'
    """
    ax = _axes(ax)
    metric = comparison.columns[0] if metric is None else metric
    positions = np.arange(len(comparison))[::-1]
    style: dict[str, Any] = {"fmt": "o", "markersize": 7, "capsize": 4, "color": LINE}
    ax.errorbar(comparison[metric], positions, xerr=comparison.get(f"{metric}_se"), **style)
    fits = comparison["fit_s"].items()
    labels = [f"{name}\nfit in {seconds:.2g} s" for name, seconds in fits]
    ax.set_yticks(positions, labels=labels, parse_math=False)
    ax.set_ylim(-0.6, len(comparison) - 0.4)
    without_class = metric.partition("_")[0]
    direction = "higher" if {metric, without_class} & _HIGHER_IS_BETTER else "lower"
    if metric == "coverage":
        direction = "closer to the quantile"
    ax.set(title="Cross-validation", xlabel=f"{metric.replace('_', ' ')} ({direction} is better)")
    _tidy(ax)
    return ax


def _axes(ax: Axes | None) -> Axes:
    require_matplotlib()
    if ax is not None:
        return ax
    from matplotlib import pyplot as plt

    return plt.subplots(layout="constrained")[1]


def _plot_unit_square(ax: Axes | None, diagonal: str, **labels: str) -> Axes:
    """Set up square axes from 0 to 1 with a dotted diagonal; ``diagonal`` is its legend label."""
    ax = _axes(ax)
    ax.plot([0, 1], [0, 1], color=MUTED, linewidth=1, linestyle=":", label=diagonal)
    ax.set(xlim=(-0.01, 1.01), ylim=(-0.01, 1.01), aspect="equal", **labels)
    ax.title.set_parse_math(False)  # It may name a class such as "$25k-$50k".
    _tidy(ax)
    return ax


def _tidy(ax: Axes) -> None:
    ax.spines[["top", "right"]].set_visible(False)
    ax.grid(color="#e5e7eb", linewidth=0.8)
    ax.set_axisbelow(True)
