"""The demo: flights of New York, two workers, one of them killed in mid-fit."""

from __future__ import annotations

import logging
import os
import time
from importlib import import_module
from multiprocessing import resource_tracker
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Any
from unittest.mock import patch

import dask.dataframe as dd
import numpy as np
import psutil
from sklearn.linear_model import LogisticRegression as OtherRegression
from sklearn.pipeline import Pipeline, make_pipeline

from dask_dml._base.persistence import save
from dask_dml._base.runtime import Runtime
from dask_dml._cli.common import open_cluster
from dask_dml._engine.loop import Event, Listener, RoundEnded
from dask_dml._utils.paths import written_beside
from dask_dml.datasets import flights
from dask_dml.linear_model import LogisticRegression
from dask_dml.metrics._evaluate import ScoredRows, measure, score_rows
from dask_dml.metrics._plot import plot_history, plot_roc, require_matplotlib
from dask_dml.preprocessing import TableVectorizer

if TYPE_CHECKING:
    from collections.abc import Callable

    from distributed import Client

KILL_AFTER_ROUND = 4  # earlier rounds are on a sample


def run(
    directory: str | os.PathLike[str], days: int | None, say: Callable[[str], object]
) -> dict[str, Any]:
    """Run the demo in a folder, whose files of an earlier demo are replaced.

    ``days`` limits the flights to the first days of the year, and ``say`` gets each line of
    progress. Returns what `dask dml demo` prints. Raises StoreExistsError rather than replace a
    store that no demo wrote.
    """
    require_matplotlib()
    folder = Path(directory)
    say(f"joining flights, weather, planes and airports, into {folder}")
    is_ours = (folder / "report.json").exists()
    *tables, _ = flights.write(folder, overwrite=is_ours, days=days)
    (X, y), (test_X, test_y) = (
        (table.drop(columns="late"), table["late"]) for table in map(dd.read_parquet, tables)
    )
    # Python's tracker of semaphores would warn of the killed worker.
    quiet = {"PYTHONWARNINGS": "ignore::UserWarning:multiprocessing.resource_tracker"}
    with patch.dict(os.environ, quiet):
        resource_tracker.ensure_running()
    options = {"threads_per_worker": 1, "silence_logs": logging.CRITICAL}
    with (
        TemporaryDirectory(prefix="dask-dml-demo-") as scratch,
        open_cluster(None, 2, local_directory=scratch, **options) as client,
    ):
        # Imports and compilation would otherwise count as time of the first fit.
        client.run(import_module, "dask_dml")
        say("compiling, by a fit of the held-out days")
        _fit(client, test_X, test_y)
        say("fitting undisturbed")
        undisturbed, undisturbed_s = _fit(client, X, y)
        worker, pid = min(client.run(os.getpid).items())

        def kill(event: Event) -> None:
            if isinstance(event, RoundEnded) and event.round == KILL_AFTER_ROUND:
                psutil.Process(pid).kill()

        say(f"fitting again, and killing {worker} (process {pid}) after round {KILL_AFTER_ROUND}")
        pipeline, seconds = _fit(client, X, y, kill)
        say("predicting the held-out days")
        scored = score_rows(pipeline, test_X, test_y)
        features = np.asarray(pipeline[0].transform(X.compute()), np.float64)
        labels = y.compute().to_numpy()
    say("fitting scikit-learn on the same rows, in this process")
    started = time.perf_counter()
    other = OtherRegression(solver="newton-cholesky", tol=1e-8).fit(features, labels)
    other_s = time.perf_counter() - started
    save(pipeline, folder / "model.zarr", overwrite=is_ours)
    model, metrics = pipeline[-1], measure(pipeline, scored)
    _draw(folder / "flights.png", model, undisturbed[-1], scored)
    difference = np.abs(other.coef_ - model.coef_).max() / np.abs(model.coef_).max()
    lost = model.faults_[model.faults_["worker"] == worker]
    return {
        "training_rows": len(labels),
        "features": model.n_features_in_,
        "held_out": {name: round(metrics[name], 4) for name in ("log_loss", "roc_auc", "accuracy")},
        "rounds": len(model.history_),
        "gap": model.gap_,
        # Empty if the fit ended before the worker was killed.
        "killed": [f"round {row.round}: {row.evidence}; {row.action}" for row in lost.itertuples()],
        # Whether the coefficients are those of the undisturbed fit.
        "same_bits": model.coef_.tobytes() == undisturbed[-1].coef_.tobytes(),
        "seconds": {
            "undisturbed": round(undisturbed_s, 2),
            "with a worker killed": round(seconds, 2),
            "scikit-learn": round(other_s, 2),
        },
        "unlike_sklearn": float(f"{difference:.1e}"),  # over the largest coefficient
        "files": sorted(map(str, folder.iterdir())),
    }


def _fit(client: Client, X: Any, y: Any, *callbacks: Listener) -> tuple[Pipeline, float]:
    """Fit a pipeline on the workers, and return it with the seconds that it took."""
    runtime = Runtime(client)  # by default, a few days would be fitted without the workers
    pipeline = make_pipeline(
        TableVectorizer(), LogisticRegression(runtime=runtime, callbacks=callbacks)
    )
    started = time.perf_counter()
    return pipeline.fit(X, y), time.perf_counter() - started


def _draw(
    path: Path, model: LogisticRegression, undisturbed: LogisticRegression, scored: ScoredRows
) -> None:
    from matplotlib.figure import Figure

    figure = Figure(figsize=(11, 4.6), layout="constrained")
    left, right = figure.subplots(1, 2, width_ratios=(1.25, 1))
    plot_history(undisturbed.history_, ax=left)
    for line, label in zip(left.lines, ("undisturbed", "_"), strict=False):
        line.set(color="#b8c4d6", linewidth=7, linestyle="-", marker="", label=label)
    plot_history(model.history_, model.faults_, left)
    left.set_title("Loss by round, with a worker killed")
    plot_roc(scored.y, scored.scores, right)
    right.set_title("ROC curve, held-out days")
    figure.suptitle("Arrives more than 15 minutes late? New York, 2013", fontweight="bold")
    with written_beside(path) as draft:
        figure.savefig(draft, dpi=150)
