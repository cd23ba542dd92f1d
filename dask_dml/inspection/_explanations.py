"""SHAP values and permutation importance of the raw columns of a pipeline."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial, reduce
from operator import add
from typing import Any

import numpy as np
import pandas as pd
from numpy.typing import NDArray
from scipy.sparse import csr_array
from sklearn.base import BaseEstimator
from sklearn.metrics import check_scoring
from sklearn.pipeline import make_pipeline
from sklearn.utils import Bunch, check_random_state
from sklearn.utils.validation import check_is_fitted

from dask_dml._call.monitoring.stages import report_stage, with_progress
from dask_dml._call.runtime.supervision import supervised
from dask_dml._data.collections.compute import compute
from dask_dml._data.inputs.containers import open_container, table_of
from dask_dml._data.inputs.raw_input import read_like_training
from dask_dml._data.inputs.rows import Rows
from dask_dml._data.values.names import default_names
from dask_dml._math.matrix.operations import as_csr, as_dense
from dask_dml._utils.compat.stdlib import filtering_warnings
from dask_dml._utils.objects import shorten_reprs
from dask_dml._utils.pipelines import get_wrapped
from dask_dml._utils.typing import Array
from dask_dml.errors import DataError, IncompatibleError
from dask_dml.inspection._evaluation_pass import (
    FittedSteps,
    get_column_names,
    name_block,
    sample_test_set,
)
from dask_dml.inspection._feature_sources import trace_features
from dask_dml.metrics._evaluate import open_test_set
from dask_dml.metrics._labels import Label
from dask_dml.metrics._nested_models import copy_for_blocks, get_gridded, unwrap_cubes

BASE_VALUE = "base_value"
_LINEAR_MODULES = (
    "dask_dml.linear_model",
    "dask_dml.privacy",
    "sklearn.linear_model",
    "sklearn.svm._classes",
)


@supervised
def shap_values(
    model: BaseEstimator, X: Any, *, target_class: Label | None = None, background: Any = None
) -> Any:
    """Compute how much each raw column contributes to each prediction of a model or pipeline.

    The values of all features that a column is encoded as are added up. A feature that combines
    columns, such as an interaction, is divided equally among them.

    Parameters
    ----------
    model : estimator or pipeline
        Fitted. Its last step is a tree ensemble of this package, or a linear model. A calibrated
        model is explained by the mean of the raw predictions that it calibrates.
    X : DataFrame of pandas, polars or Dask, array, Dataset, path or URL
        The rows to explain, as `predict` takes them.
    target_class : str, int, float or bool, optional
        The class whose raw prediction is explained. It is required if there are more than two. Of
        two, the default is the greater label.
    background : like X, optional
        For a linear model, the rows with whose mean each row is compared. The default is X, so
        give the training set to explain only a few rows. Trees always refer to their training set.

    Returns
    -------
    DataFrame of shape (n_rows, n_columns + 1), float64
        The model's raw columns and "base_value". Each row adds up to the raw prediction: log-odds
        for logistic regression and boosting, a fraction of the votes for a forest of classifiers,
        and a logarithm for a log link. It is a Dask DataFrame if X is lazy. For a `Gridded` model,
        it is a lazy map, which has these names along the dimension "feature".

    Raises
    ------
    DataError
        If a linear model is to explain a single row without a `background`.
    IncompatibleError
        If the last step is of another kind, a transformer such as `PCA` mixes the columns or cannot
        name its features, or the rows must stay with parties.
    ValueError
        If `target_class` is missing or is not a class of the model.

    Notes
    -----
    For trees, this is TreeSHAP (Lundberg et al. 2020). For a linear model, a feature's value is its
    coefficient times its distance from the background's mean, which takes one pass at once.

    Examples
    --------
    >>> import pandas as pd
    >>> import dask_dml as dml
    >>> from dask_dml.linear_model import LinearRegression
    >>> table = pd.DataFrame({"rooms": [1.0, 2.0, 3.0], "floor": [0.0, 3.0, 0.0]})
    >>> model = LinearRegression().fit(table, 10 * table["rooms"] + table["floor"])
    >>> dml.inspection.shap_values(model, table).round(3) + 0.0
       rooms  floor  base_value
    0  -10.0   -1.0        21.0
    1    0.0    2.0        21.0
    2   10.0   -1.0        21.0
    """
    steps = FittedSteps(model)
    check_is_fitted(steps.last)
    if hasattr(steps.last, "calibrated_classifiers_") and get_gridded(model) is None:
        inner_models = [
            make_pipeline(*steps.transformers, each) for each in get_wrapped(steps.last)
        ]
        explain = partial(shap_values, X=X, target_class=target_class, background=background)
        return reduce(add, map(explain, inner_models)) / len(inner_models)
    gridded = get_gridded(model)
    rows = _open(model, X)
    raw_names = get_column_names(rows) if rows.dataset is None else rows.dataset._raw_columns.names
    if gridded is not None:
        raw_names = gridded._name_features()
    explainer = Explainer.of(steps, steps.select_columns(raw_names), target_class)
    if background is not None and not explainer.is_linear:
        raise IncompatibleError(
            "background is for linear models, and the SHAP values of trees refer to their "
            "training set: leave it out"
        )
    values = explainer.explain_rows(rows)
    shift = np.zeros(len(explainer.columns) + 1)
    if explainer.is_linear:
        reference = values
        if background is not None:
            reference = explainer.explain_rows(_open(model, background))
        means, n_rows = compute(reference.mean(), reference[BASE_VALUE].size)
        if background is None and n_rows == 1:
            raise DataError(
                "a linear model compares each row with the mean of X, so the values of a single "
                "row would all be 0: pass the training set as background"
            )
        shift = np.append(-means.iloc[:-1], means.iloc[:-1].sum())
    if gridded is not None:
        shifted = partial(_explain_and_shift, explainer, shift)
        return gridded._map_features(shifted, X, [*raw_names, BASE_VALUE]).rename("shap_values")
    return (
        table_of(values).map_partitions(partial(np.add, shift)) if explainer.is_linear else values
    )


def _explain_and_shift(explainer: Explainer, shift: Array, X: object) -> Array:
    return explainer.explain(X) + shift


def _open(model: BaseEstimator, X: object) -> Rows:
    test = unwrap_cubes(model, X, y=None, sample_weight=None)
    rows = open_test_set(test.model, test.X, y=None, sample_weight=None)
    rows.require_poolable("shap_values")
    return rows


def _is_linear(model: BaseEstimator, n_classes: int) -> bool:
    """Whether each raw prediction is ``X @ coef + intercept``. Others have such attributes too."""
    is_known = any(cls.__module__.startswith(_LINEAR_MODULES) for cls in type(model).__mro__)
    is_one_vs_one = hasattr(model, "decision_function_shape") and n_classes > 2
    if not (is_known and hasattr(model, "coef_")) or is_one_vs_one:
        return False
    return n_classes > 2 or np.shape(model.coef_)[:-1] in ((), (1,))


@dataclass(frozen=True)
class Explainer:
    """Computes the contributions of raw columns. Those of a linear model are not centered yet."""

    steps: FittedSteps
    columns: Sequence[Any]
    shares: csr_array  # see `trace_features`
    output: int  # the index of the explained class among the raw predictions
    is_reversed: bool  # whether the first of two classes is explained

    @classmethod
    def of(
        cls, steps: FittedSteps, columns: Sequence[Any], target_class: Label | None
    ) -> Explainer:
        """Trace the features back to ``columns``; raise as `shap_values` does."""
        last = steps.last
        labels = [] if steps.outputs.classes is None else steps.outputs.classes.tolist()
        if not (hasattr(last, "_explain_output") or _is_linear(last, n_classes=len(labels))):
            raise IncompatibleError(
                "shap_values explains this package's trees and linear models of one target, found "
                f"{type(last).__name__}: use permutation_importance, or the shap package"
            )
        if target_class not in labels and (target_class is not None or len(labels) > 2):
            raise ValueError(
                f"target_class must be one of the model's classes, {shorten_reprs(labels) or None}"
                f", found {target_class!r}"
            )
        names = default_names(len(columns)) if steps.has_default_names else map(str, columns)
        return cls(
            steps=steps,
            columns=columns,
            shares=trace_features([*steps.transformers, last], list(names)),
            output=labels.index(target_class) if len(labels) > 2 else 0,
            is_reversed=len(labels) == 2 and target_class == labels[0],
        )

    @property
    def is_linear(self) -> bool:
        """Whether the model is linear, as opposed to trees."""
        return not hasattr(self.steps.last, "_explain_output")

    def explain_rows(self, rows: Rows) -> Any:
        """Return a table of the contributions and the base value, lazily if the rows are lazy."""
        titles = [*self.columns, BASE_VALUE]
        if (table := rows.container.table) is not None:
            return table.map_partitions(partial(self._explain_partition, titles))
        explain = partial(self._explain_block, get_column_names(rows))
        values = rows.container.map_raw(explain, empty=np.empty((0, len(titles))))
        if not rows.is_lazy:
            return pd.DataFrame(np.asarray(values), columns=titles)
        import dask.dataframe as dd

        return dd.from_dask_array(values, columns=titles)

    def _explain_partition(self, titles: list[Any], part: pd.DataFrame) -> pd.DataFrame:
        return pd.DataFrame(self.explain(part[list(self.columns)]), part.index, titles)

    def _explain_block(self, names: Sequence[Any], X: object) -> Array:
        return self.explain(name_block(X, names))

    def explain(self, X: Any) -> Array:
        """Return the contributions of the columns to rows in memory, and then the base value."""
        last = self.steps.last
        if np.shape(X)[0] == 0:
            return np.empty((0, len(self.columns) + 1))
        encoded = self.steps.encode(X)
        if self.is_linear:
            features = open_container(read_like_training(last, encoded)).features(last)
            coef = np.atleast_2d(as_dense(last.coef_))[self.output]
            weights = self.shares.multiply(coef[:, None])
            values = as_dense(as_csr(features, np.float64) @ weights)
            base_value = np.ravel(last.intercept_).take(self.output, mode="clip")
        else:
            by_feature = last._explain_output(encoded, self.output)
            values = by_feature @ self.shares
            base_value = np.ravel(last.expected_value_)[self.output]
        values[:, -1] += base_value
        if self.is_reversed:
            values = -values
            values[:, -1] += getattr(last, "_link", "") == "vote"  # Fractions add up to 1.
        return np.asarray(values)


# -- permutation importance ---------------------------------------------------------------------


@with_progress("sampling the rows")
def permutation_importance(
    model: BaseEstimator,
    X: Any,
    y: Any = None,
    *,
    scoring: Any = None,
    n_repeats: int = 5,
    random_state: int | np.random.RandomState | None = None,
    sample_weight: Any = None,
    max_samples: int = 50_000,
) -> Any:
    """Measure how much a model's score falls when each raw column is shuffled.

    Parameters
    ----------
    model : estimator or pipeline
        A fitted classifier or regressor.
    X : DataFrame of pandas, polars or Dask, array, Dataset, path or URL
        The test set. It is read once, and the shuffles run in this process. For a `Gridded` model,
        X, y and the weights are cubes, and each feature, such as a band, is a column.
    y : array-like of shape (n,) or str, optional
        The target, or the name of its column in X. Omit it for a dataset.
    scoring : str, callable, list or dict, optional
        As in scikit-learn. The default is the model's ``score``.
    n_repeats : int
        The number of shuffles of each column.
    random_state : int or RandomState, optional
    sample_weight : array-like of shape (n,), optional
    max_samples : int
        A larger test set is replaced by a random sample of this many rows.

    Returns
    -------
    Bunch, or a dict of them if `scoring` has several metrics
        As in scikit-learn: ``importances`` of shape (n_columns, n_repeats), ``importances_mean``
        and ``importances_std``. ``columns`` lists the columns, which are those of X without ``y``.

    Raises
    ------
    IncompatibleError
        If the rows must stay with parties, or X is a matrix of more than 2,000 columns.

    References
    ----------
    Breiman 2001, "Random forests", section 10.

    Examples
    --------
    >>> import pandas as pd
    >>> import dask_dml as dml
    >>> from dask_dml.linear_model import LinearRegression
    >>> table = pd.DataFrame({"rooms": [1.0, 2.0, 3.0, 4.0], "floor": [0.0, 3.0, 0.0, 1.0]})
    >>> model = LinearRegression().fit(table, 10 * table["rooms"])
    >>> result = dml.inspection.permutation_importance(model, table, 10 * table["rooms"])
    >>> result.columns[result.importances_mean.argmax()]
    'rooms'
    """
    for name, count in {"n_repeats": n_repeats, "max_samples": max_samples}.items():
        if not isinstance(count, int | np.integer) or count < 1:
            raise ValueError(f"{name} must be a whole number of at least 1, found {count!r}")
    model, X, y, sample_weight, names = unwrap_cubes(model, X, y, sample_weight)
    scorer = check_scoring(model, scoring)
    rows = open_test_set(model, X, y, sample_weight)
    rows.require_poolable("permutation_importance")
    sample, weight = sample_test_set(model, rows, names or get_column_names(rows), max_samples)
    table = sample.table
    local_model = copy_for_blocks(model)
    options = {} if weight is None else {"sample_weight": weight}

    def score(shuffled: pd.DataFrame) -> Any:
        return scorer(local_model, sample.rebuild(shuffled), sample.y, **options)

    baseline = score(table)
    donors = _draw_orders(len(table), n_repeats, random_state)
    with filtering_warnings("ignore"):  # The baseline has given all warnings about these rows.
        scores = list(score_shuffled(score, table, table.columns, table, donors))

    def compare(own_baseline: float, own_scores: object) -> Bunch:
        falls = own_baseline - np.array(own_scores)
        return Bunch(
            importances=falls,
            importances_mean=falls.mean(axis=1),
            importances_std=falls.std(axis=1),
            columns=list(table.columns),
        )

    if not isinstance(baseline, dict):
        return compare(baseline, scores)
    return {
        metric: compare(value, [[each[metric] for each in repeats] for repeats in scores])
        for metric, value in baseline.items()
    }


def _draw_orders(n_rows: int, n_repeats: int, random_state: Any) -> list[NDArray[np.intp]]:
    """Return the orders of the rows that scikit-learn tries for the same ``random_state``."""
    seed = check_random_state(random_state).randint(np.iinfo(np.int32).max + 1, dtype=np.int64)
    generator = np.random.RandomState(seed)
    step = np.arange(n_rows)
    orders = [np.arange(n_rows)]
    for _ in range(n_repeats):
        generator.shuffle(step)
        orders.append(orders[-1][step])
    return orders[1:]


def score_shuffled(
    score: Callable[[pd.DataFrame], Any],
    table: pd.DataFrame,
    columns: Sequence[Any] | pd.Index[Any],
    source: pd.DataFrame,
    donors: Sequence[NDArray[np.intp]],
) -> Iterator[list[Any]]:
    """For each column, yield the scores when it gets its values from ``donors`` of ``source``."""
    for n_done, name in enumerate(columns):
        report_stage("shuffling the columns", n_done, len(columns))
        shuffled = table.copy()
        scores = []
        for rows in donors:
            shuffled[name] = source[name].take(rows).set_axis(table.index)
            scores.append(score(shuffled))
        yield scores
