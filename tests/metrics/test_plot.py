"""Plots of fits and predictions."""

from __future__ import annotations

import sys

import numpy as np
import pandas as pd
import pytest
from matplotlib.figure import Figure
from sklearn.base import BaseEstimator
from sklearn.metrics import roc_auc_score
from sklearn.pipeline import make_pipeline

from dask_dml.metrics._plot import plot_calibration, plot_confusion, plot_history, plot_roc

HISTORY = pd.DataFrame(
    {"round": [0, 1, 2], "objective": [9.0, 4.0, 3.0], "passes": [2.0, 3.0, 4.0]}
)
FAULTS = pd.DataFrame(
    {
        "round": [-1, 1, 2],
        "kind": ["worker-lost", "worker-lost", "worker-joined"],
        "cost_s": [0.1, 0.45, 0.0],
        "recomputed_blocks": [3, 8, 0],
    }
)


@pytest.fixture
def ax():
    return Figure().subplots()


def texts(ax):
    return [text.get_text() for text in ax.texts]


def test_the_history_is_drawn_by_round(ax):
    assert plot_history(HISTORY, ax=ax) is ax
    (line,) = ax.lines
    assert line.get_xydata().tolist() == [[0, 9], [1, 4], [2, 3]]
    assert texts(ax) == []


def test_rounds_on_a_sample_have_a_line_of_their_own(ax):
    plot_history(HISTORY.assign(passes=[1.1, 1.2, 2.2]), ax=ax)
    whole, sampled = ax.lines
    assert whole.get_xydata().tolist() == [[2, 3]]
    assert sampled.get_xydata().tolist() == [[0, 9], [1, 4]]
    assert sampled.get_label() == "on a subsample"


def test_a_pipeline_gives_the_history_and_the_faults_of_its_model(ax):
    model = make_pipeline(BaseEstimator())
    model[-1].history_ = HISTORY
    model[-1].faults_ = FAULTS
    assert texts(plot_history(model, ax=ax))[-1] == "1 worker joined"


def test_faults_are_marked_where_they_were_noticed(ax):
    plot_history(HISTORY, FAULTS, ax)
    assert [line.get_xdata()[0] for line in ax.lines[1:]] == [1, 2]
    assert texts(ax) == ["1 worker lost\n8 blocks recomputed\n+0.45 s", "1 worker joined"]


def test_a_mere_suspicion_leaves_no_mark(ax):
    plot_history(HISTORY, FAULTS.assign(kind="worker-suspected"), ax)
    assert len(ax.lines) == 1


def test_no_faults_leave_no_mark(ax):
    plot_history(HISTORY, FAULTS[:0], ax)
    assert len(ax.lines) == 1


def test_an_empty_history_gives_an_empty_plot(ax):
    plot_history(HISTORY[:0], FAULTS[:0], ax)
    assert len(ax.lines[0].get_xdata()) == 0


def test_the_roc_curve_has_the_area_in_its_legend(ax):
    rng = np.random.default_rng(0)
    y = rng.choice(["a", "b"], 200)
    score = rng.normal(size=200) + (y == "b")
    assert plot_roc(y, score, ax, pos_label="b") is ax
    legend = [text.get_text() for text in ax.get_legend().get_texts()]
    assert legend[1] == f"model, AUC {roc_auc_score(y == 'b', score):.4f}"
    curve = ax.lines[1].get_xydata()
    assert curve[0].tolist() == [0, 0]
    assert curve[-1].tolist() == [1, 1]


def test_the_roc_curve_needs_two_classes(ax):
    with pytest.raises(ValueError, match="two classes, found 1"):
        plot_roc([1, 1], [0.2, 0.3], ax)


def test_calibrated_probabilities_are_on_the_diagonal(ax):
    rng = np.random.default_rng(0)
    probability = rng.random(20_000)
    plot_calibration(
        np.where(rng.random(20_000) < probability, "late", "in time"),
        probability,
        ax,
        pos_label="late",
    )
    points = ax.lines[1].get_xydata()
    assert len(points) == 10
    np.testing.assert_allclose(points[:, 0], points[:, 1], atol=0.05)


def test_the_confusion_matrix_has_rows_of_each_class(ax):
    plot_confusion(["a", "a", "a", "b"], ["a", "a", "b", "b"], ax)
    assert texts(ax) == ["2\n67\xa0%", "1\n33\xa0%", "", "1\n100\xa0%"]


def test_a_figure_is_made_where_none_is_given():
    from matplotlib import pyplot as plt

    try:
        assert plot_history(HISTORY).figure is plt.gcf()
    finally:
        plt.close("all")


def test_missing_matplotlib_says_what_to_install(monkeypatch):
    monkeypatch.setitem(sys.modules, "matplotlib", None)
    with pytest.raises(ModuleNotFoundError, match=r"pip install matplotlib"):
        plot_history(HISTORY)
