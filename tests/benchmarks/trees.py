"""Measures boosted trees beside those of other programs, on the same rows and in turns."""

from __future__ import annotations

import json
import math
import statistics
import tempfile
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import dask
import numpy as np
from comparison import PeerError, PeerProcess
from figures import Contender, Figure, Part, say
from growth import in_turns, seconds_of
from peers import Rows, load_on_workers
from sklearn.ensemble import HistGradientBoostingClassifier as SklearnClassifier
from sklearn.metrics import log_loss, roc_auc_score
from tables import time_of_one_row
from tree_peers import Trees
from works import Array, Pair, cluster

from dask_dml.datasets import synthetic
from dask_dml.datasets.orders import encoded_orders
from dask_dml.ensemble import HistGradientBoostingClassifier

LIMIT_S = 1_200.0  # for a fit of another program
HELD_OUT = 11  # one row in so many
ALONE = ("LightGBM, row-wise", "LightGBM, column-wise", "LightGBM, quantized")
ON_DASK = ("lightgbm.dask", "xgboost.dask")
GROWN = Trees(n_trees=100, n_leaves=255)


class Quality(NamedTuple):
    """A comparison of probabilities of class 1, ours and another program's, given the classes."""

    what: str
    compare: Callable[[Array, Array, Array], float]
    unit: str
    target: float


def _lower_auc(y: Array, ours: Array, theirs: Array) -> float:
    return float(roc_auc_score(y, theirs) - roc_auc_score(y, ours))


def _loss_ratio(y: Array, ours: Array, theirs: Array) -> float:
    return log_loss(y, ours) / log_loss(y, theirs)


AUC = Quality("test AUC below that of LightGBM", _lower_auc, "", 0.001)
LOSS = Quality("test log loss over that of LightGBM", _loss_ratio, "x", 1.002)


class Work(NamedTuple):
    """Rows on which all programs grow the same number of trees."""

    title: str
    n_rows: int
    data: Callable[[int], Pair]
    task: Trees
    peers: tuple[str, ...]
    quality: Quality
    n_turns: int = 5  # beside LightGBM: on a shared machine, one turn may be off by a third


def code_orders(n_rows: int) -> Pair:
    """Make the orders with 14 numbers, followed by the codes of 6 categories."""
    X, y = encoded_orders(n_rows, chunk_rows=500_000)
    return X.map_blocks(_join, dtype=np.float32, chunks=(X.chunks[0], (20,))), y


def _join(block: Any) -> Array:
    return np.column_stack([block.numbers, block.codes]).astype(np.float32)


_TITLE = "100 trees of 255 leaves, {:,} "
WORKS = {
    "trees": Work(
        _TITLE + "x 28, codes of categories as numbers",
        2_000_000,
        synthetic.tabular,
        GROWN,
        ALONE + ON_DASK,
        AUC,
    ),
    "trees-categories": Work(
        _TITLE + "x 28, of which 5 categories of up to 1,000 categories",
        2_000_000,
        synthetic.tabular,
        GROWN._replace(categories=tuple(range(23, 28))),
        ALONE + ON_DASK,
        AUC,
    ),
    "trees-orders": Work(
        _TITLE + "orders with 14 numbers and 6 categories of 1,066 categories",
        8_000_000,
        code_orders,
        GROWN._replace(categories=tuple(range(14, 20))),
        ALONE,
        LOSS,
        n_turns=3,
    ),
}


def make_ours(task: Trees) -> HistGradientBoostingClassifier:
    """Make our model."""
    return HistGradientBoostingClassifier(
        max_iter=task.n_trees,
        max_leaf_nodes=task.n_leaves,
        learning_rate=task.learning_rate,
        max_bins=task.max_bins,
        categorical_features=list(task.categories),
        early_stopping=False,
    )


@dataclass
class Run:
    """Fits of one program."""

    program: str
    remark: str = ""
    seconds: list[float] = field(default_factory=list)
    probability: Array | None = None  # of class 1, for the held-out rows

    @property
    def median_s(self) -> float:
        return statistics.median(self.seconds) if self.seconds else math.inf


def grow_in_turns(
    work: Work, peers: Sequence[str], folder: Path, python: str
) -> tuple[Run, dict[str, Run]]:
    """Fit the rows in the folder with our model on two workers, and with other programs."""
    ours = Run("**dask_dml**")
    others = {peer: Run(peer) for peer in peers if python}
    model = make_ours(work.task)
    with ExitStack() as stack:
        processes = {}
        for peer, run in others.items():
            process = PeerProcess(python, folder, peer, "tree_peers.py")
            processes[peer] = stack.enter_context(process)
            try:
                run.remark = process.prepare()
            except PeerError as error:
                run.remark = str(error)
                del processes[peer]
        for _ in range(work.n_turns):
            ours.seconds.append(_time_ours(model, work.task, folder))
            say(f"  ours: {ours.seconds[-1]:.3g} s")
            for peer, process in list(processes.items()):
                run = others[peer]
                if peer != peers[0] and run.seconds:
                    continue  # one turn for those that are slower, or only shown
                try:
                    run.seconds.append(process.fit(LIMIT_S)["seconds"])
                    say(f"  {peer}: {run.seconds[-1]:.3g} s")
                except PeerError as error:
                    run.remark = str(error)
                    run.seconds.clear()
                    del processes[peer]
    ours.probability = model.predict_proba(np.load(folder / "test_X.npy"))[:, 1]
    for peer in processes:
        with np.load(folder / f"{peer}.npz") as found:
            others[peer].probability = found["probability"]
    return ours, others


def _time_ours(model: HistGradientBoostingClassifier, task: Trees, folder: Path) -> float:
    """Time a fit on a cluster of its own: an idle one would take time from LightGBM."""
    X, y = (np.load(folder / f"{name}.npy", mmap_mode="r") for name in ("X", "y"))
    with cluster() as client:
        pair = load_on_workers(client, Rows(X, y, folder))
        make_ours(task.shortened).fit(*pair)  # the workers load the compiled functions
        return seconds_of(lambda: model.fit(*pair))


def bench_trees(work: Work, scale: float, python: str) -> Part:
    """Compare times and held-out predictions."""
    n_rows = int(work.n_rows * scale)
    title = work.title.format(n_rows)
    X, y = dask.compute(*work.data(n_rows * HELD_OUT // (HELD_OUT - 1)))
    is_held_out = np.arange(len(y)) % HELD_OUT == 0
    test_y = y[is_held_out]
    with tempfile.TemporaryDirectory(prefix="dml-bench-") as name:
        folder = Path(name)
        np.save(folder / "X.npy", X[~is_held_out])
        np.save(folder / "y.npy", y[~is_held_out])
        np.save(folder / "test_X.npy", X[is_held_out])
        (folder / "task.json").write_text(json.dumps(work.task._asdict()))
        del X
        ours, others = grow_in_turns(work, ALONE, folder, python)
        # A turn of their own, since each idle cluster takes an eighth of a core from all others.
        on_dask = [peer for peer in ON_DASK if python and peer in work.peers]
        if on_dask:
            again, found = grow_in_turns(work._replace(n_turns=1), on_dask, folder, python)
            others |= found
    figures = []
    if python:
        lightgbm, by_columns, quantized = (others[peer] for peer in ALONE)
        remark = f"; with quantized gradients {quantized.median_s:.3g} s"
        what = f"{title}, time over LightGBM with two threads"
        figures.append(_compare_times(what, ours, [lightgbm, by_columns], 0.8, remark))
        if lightgbm.probability is not None:
            what, compare, unit, target = work.quality
            value = compare(test_y, ours.probability, lightgbm.probability)
            figures.append(Figure(f"{title}, {what}", value, unit, target, ""))
    if on_dask:
        what = f"{title}, time over the faster of {' and '.join(ON_DASK)}"
        figures.append(_compare_times(what, again, [others[peer] for peer in on_dask], 0.7))
    contenders = []
    for run in (ours, *others.values()):
        if run.probability is not None:
            auc, loss = (f(test_y, run.probability) for f in (roc_auc_score, log_loss))
            run.remark += f" test AUC {auc:.4f}, log loss {loss:.4f}"
        seconds = run.median_s if run.seconds else None
        contenders.append(Contender(title, run.program, seconds, None, run.remark.strip()))
    return Part(figures, contenders)


def _compare_times(
    what: str, ours: Run, others: list[Run], target: float, remark: str = ""
) -> Figure:
    """Divide our times by those of the fastest program, turn by turn."""
    best = min(others, key=lambda run: run.median_s)
    if not best.seconds:
        missing = "; ".join(f"{run.program}: {run.remark}" for run in others)
        return Figure(what, math.nan, "x", target, missing)
    ratios = [a / b for a, b in zip(ours.seconds, best.seconds, strict=False)]
    detail = f"{ours.median_s:.3g} s against {best.median_s:.3g} s of {best.program}{remark}"
    if len(ratios) > 1:
        detail += f"; {len(ratios)} turns from {min(ratios):.2f} to {max(ratios):.2f}"
    return Figure(what, statistics.median(ratios), "x", target, detail)


def bench_predictions(scale: float) -> Part:
    """Compare the time of predictions with scikit-learn's, in this process."""
    n_rows = int(100_000 * scale)
    X, y = dask.compute(*synthetic.tabular(n_rows))
    ours = make_ours(GROWN).fit(X, y)
    theirs = SklearnClassifier(max_leaf_nodes=GROWN.n_leaves, early_stopping=False).fit(X, y)
    ratio, detail = in_turns(lambda: ours.predict_proba(X), lambda: theirs.predict_proba(X))
    what = f"{n_rows:,} predictions of 100 trees of 255 leaves, time over scikit-learn"
    row = time_of_one_row("predicting one row by 100 trees", ours, X[:1])
    return Part([Figure(what, ratio, "x", 1.0, detail), row])


BESIDE = {name: partial(bench_trees, work) for name, work in WORKS.items()}
BENCHES: dict[str, Callable[[float], Part]] = {"trees-predictions": bench_predictions}
