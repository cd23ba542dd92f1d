"""The report about a model, in one file that needs no cluster."""

from __future__ import annotations

import os
import time
from collections.abc import Sequence
from importlib.resources import files
from pathlib import Path
from typing import Any

import numpy as np
from sklearn.utils.validation import check_is_fitted

from dask_dml._data.dtypes import default_names
from dask_dml._monitoring.dashboard import Board, fill_page
from dask_dml._utils.display import plain_json
from dask_dml._utils.paths import refuse_url, written_beside
from dask_dml._utils.version import __version__
from dask_dml.errors import DataError
from dask_dml.inspection._error_analysis import find_results
from dask_dml.inspection._test_pass import FittedSteps, try_model
from dask_dml.metrics._evaluate import find_steps

# Attributes that say how much each feature counts, with their titles and the names of the values.
_ATTRIBUTES = {
    "coef_": ("Largest coefficients", "coefficient"),
    "feature_importances_": ("Most important features", "importance"),
}
_MOST_FEATURES = 100


def write_report(
    model: Any,
    path: str | os.PathLike[str],
    X: Any = None,
    y: Any = None,
    sample_weight: Any = None,
    title: str | None = None,
) -> None:
    """Write a report about a fitted model or pipeline, as one HTML file.

    It says how good the model is beside a constant answer, which columns of the raw table drive it
    and how, and where it errs. For two classes, it helps to choose a threshold by what errors cost.
    For models of this package, it ends with the solver, the workers and their faults. The file
    needs no network and can be printed.

    Parameters
    ----------
    model : estimator or pipeline
        A fitted classifier or regressor, also of scikit-learn.
    path : str or Path
        The file, which is replaced if it exists.
    X : array-like, DataFrame of pandas, polars or Dask, Dataset, path or URL, optional
        Rows that the model has not seen; a pipeline takes raw rows. Files are CSV or Parquet.
        Without them, the report has only the coefficients and the fit.
    y : array-like of shape (n,) or str, optional
        Their target, or its column in X; left out with a dataset. Rows without a target, or of a
        class that the model has not seen, do not count; the report says how many there are.
    sample_weight : array-like of shape (n,), optional
    title : str, optional
        Headline of the report.

    Raises
    ------
    DataError
        If X has no target, or lacks columns of the fit.
    FileNotFoundError
        If the folder of the file does not exist.

    Notes
    -----
    All rows are scored in one pass, and the metrics, counts and groups are theirs. Importances and
    effects are those of a random sample, whose size the report tells.

    Examples
    --------
    >>> import tempfile
    >>> import dask_dml as dml
    >>> from dask_dml.linear_model import LogisticRegression
    >>> X, y = [[0.0], [1.0], [2.0], [3.0]], [0, 1, 0, 1]
    >>> model = LogisticRegression().fit(X, y)
    >>> with tempfile.TemporaryDirectory() as folder:
    ...     dml.write_report(model, f"{folder}/fit.html", X, y, title="A first try")
    """
    refuse_url(path, "path")
    folder = Path(path).resolve().parent
    if not folder.is_dir():
        raise FileNotFoundError(f"there is no folder {folder}: create it, or give another path")
    check_is_fitted(model)
    steps = FittedSteps(model)
    *_, last = find_steps(model)
    history, board = getattr(last, "_history", None), Board()
    n_fitted = None
    if history is not None:
        board.record("", history.describe())
        n_fitted = getattr(history.run, "n_rows", None)
    name = type(last).__name__
    found: dict[str, Any] = {
        "model": name,
        "fitted": {"rows": n_fitted, "columns": getattr(model, "n_features_in_", None)},
        "chosen": {name: str(v) for name, v in getattr(model, "best_params_", {}).items()},
        "features": _find_largest(last),
        "version": __version__,
    }
    if X is not None:
        target = y if isinstance(y, str) else getattr(y, "name", None)
        tested = try_model(model, X, y, sample_weight)
        found["results"] = find_results(steps, tested, str(target or "y"), n_fitted)
        title = title or (f"Predictions of {target}" if target else None)
    elif y is not None:
        raise DataError("write_report got y without X: give the test rows, too")
    found["title"] = title or f"Report of {name}"
    data = {"now_s": time.time(), "fits": board.fits(()), "report": plain_json(found)}
    more = files("dask_dml.inspection").joinpath("report.html").read_text(encoding="utf-8")
    with written_beside(path) as draft:
        draft.write_text(fill_page((), data, found["title"], more), encoding="utf-8")


def _find_largest(model: Any) -> dict[str, Any] | None:
    """Return the largest coefficients or importances, with the names of their features."""
    attribute = next((name for name in _ATTRIBUTES if hasattr(model, name)), None)
    if attribute is None:
        return None
    title, kind = _ATTRIBUTES[attribute]
    found = getattr(model, attribute)
    found = np.atleast_2d(found.toarray() if hasattr(found, "toarray") else found)
    names: Sequence[Any] = getattr(model, "feature_names_in_", default_names(found.shape[1]))
    labels = getattr(model, "classes_", np.arange(len(found)))
    order = np.argsort(-np.abs(found), axis=None)[:_MOST_FEATURES]
    places = zip(*np.unravel_index(order, found.shape), strict=True)
    values = [
        (str(names[j]) if len(found) == 1 else f"{labels[i]}: {names[j]}", float(found[i, j]))
        for i, j in places
    ]
    return {"title": title, "kind": kind, "values": values}
