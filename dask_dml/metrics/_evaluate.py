"""Evaluation of a fitted model in one pass over the data."""

from __future__ import annotations

from functools import partial
from typing import Any

import numpy as np
from numpy.typing import NDArray
from sklearn.base import BaseEstimator, is_classifier, is_clusterer

from dask_dml._call.monitoring.stages import with_progress
from dask_dml._call.runtime.runtime import default_runtime, get_runtime
from dask_dml._call.runtime.supervision import open_scope
from dask_dml._data.collections.conversion import compute_known_columns
from dask_dml._data.collections.coordinates import check_same_rows
from dask_dml._data.inputs.coordinates import check_coordinates
from dask_dml._data.inputs.raw_input import match_dataset
from dask_dml._data.inputs.rows import Rows, open_rows, open_with_target
from dask_dml._data.readers.read_frame import are_table_files, open_for_model
from dask_dml._utils.call_site import warn_at_call_site
from dask_dml._utils.pipelines import iter_steps, list_first_steps
from dask_dml.errors import DataError, DataWarning, IncompatibleError
from dask_dml.metrics._at_parties import open_party_scores
from dask_dml.metrics._blockwise import adapt_to_input
from dask_dml.metrics._labels import Label
from dask_dml.metrics._nested_models import unwrap_cubes
from dask_dml.metrics._outputs import Outputs, describe_outputs
from dask_dml.metrics._plan import ScoredSamples, can_reduce, open_columns, reduce_columns
from dask_dml.metrics._summary import compute_metrics, finish_metrics, sum_metrics


@with_progress("predicting the test set")
def evaluate(
    model: BaseEstimator,
    X: Any,
    y: Any = None,
    sample_weight: Any = None,
    *,
    pos_label: Label | None = None,
) -> dict[str, float]:
    """Compute all the common metrics of a fitted model in one pass over the data.

    Lazy data is reduced on the workers, and only the metrics are sent to this process.

    Parameters
    ----------
    model : estimator or pipeline
        A fitted classifier or regressor. If it cannot take lazy data, like scikit-learn's
        ``CalibratedClassifierCV``, it is applied block by block.
    X : array-like, dask array, dask DataFrame, Dataset, path or URL
        The test set. For a `Gridded` model, X, y and the weights are cubes, as for its ``score``.
    y : array-like of shape (n,) or str, optional
        The target, or the name of its column in X. Omit it for a dataset, which has its own target.
    sample_weight : array-like of shape (n,), optional
    pos_label : str, int, float or bool, optional
        The positive class of a binary classifier, to which precision and recall refer. By default,
        it is the ``pos_label`` of the model's decision threshold, if it has one, and otherwise the
        one that the labels imply: 1 beside 0, True, "yes", or "fraud" beside "not fraud".

    Returns
    -------
    dict of str to float
        The number of samples, ``n_rows``, and the metrics by name.

        Each has the value of scikit-learn's function. A metric that is undefined is left out, such
        as the MAPE if a target is 0, a deviance outside its domain, or the AUC of a single class.

        For a classifier, these are ``log_loss``, ``brier``, ``accuracy``, ``balanced_accuracy``,
        ``precision``, ``recall`` and ``f1``, plus ``roc_auc`` and ``average_precision`` for binary
        classification. ``log_loss`` and ``brier`` need a model with `predict_proba`. If nothing
        says which of two classes is positive, as for "fraud" and "ok", or 1 and 2, each has its own
        precision, recall and F1, such as ``recall_fraud``, and there is no ``average_precision``.

        For a regressor, they are ``r2``, ``rmse``, ``mae``, ``mape``, ``poisson_deviance`` and
        ``gamma_deviance``.

        A quantile regressor has its ``quantile``, its ``pinball_loss`` and its ``coverage``
        instead, which is the fraction of targets at or below the prediction. A model of the median,
        such as one with ``loss="absolute_error"``, has both sets of metrics.

    Raises
    ------
    DataError
        If there is no target, or if it contains labels that the model was not trained on.
    ValueError
        If `pos_label` is not one of the two classes of a binary classifier.

    Examples
    --------
    >>> from dask_dml.linear_model import LogisticRegression
    >>> from dask_dml.metrics import evaluate
    >>> X, y = [[0.0], [1.0], [2.0], [3.0]], [0, 0, 1, 1]
    >>> evaluate(LogisticRegression().fit(X, y), X, y)["accuracy"]
    1.0
    """
    return evaluate_outputs(model, X, y, sample_weight, outputs=describe_outputs(model, pos_label))


def evaluate_outputs(
    model: BaseEstimator, X: object, y: object, sample_weight: object = None, *, outputs: Outputs
) -> dict[str, float]:
    """Like `evaluate`, given what the model's outputs mean."""
    with open_scope(model):
        model, X, y, sample_weight, _ = unwrap_cubes(model, X, y, sample_weight)
        metrics = _compute_all_metrics(model, open_test_set(model, X, y, sample_weight), outputs)
    return {name: value for name, value in metrics.items() if not np.isnan(value)}


def _compute_all_metrics(model: BaseEstimator, rows: Rows, outputs: Outputs) -> dict[str, float]:
    if rows.pinned_rows is not None:
        has_areas = outputs.pos_label is not None
        if has_areas and (refusal := rows.pinned_rows._explain_refused_bins()):
            message = f"evaluate omits the AUC and the average precision, since each {refusal}"
            warn_at_call_site(message, DataWarning)
            has_areas = False
        if has_areas:
            rows.disclose_bins("the AUC of evaluate")
        with open_party_scores(model, rows, _score_samples) as scores:
            totals = scores.sum_metrics(outputs)
            if has_areas:
                totals = scores.add_areas(totals, outputs)
        return finish_metrics(totals, outputs)
    columns = _open_scores(model, rows)
    if can_reduce(columns):
        totals = reduce_columns(columns, partial(sum_metrics, outputs=outputs))
        return finish_metrics(totals, outputs)
    return compute_metrics(outputs, _collect_scores(model, columns))


def _score_samples(model: BaseEstimator, X: object, y: NDArray[Any]) -> ScoredSamples:
    scores = np.asarray(compute_scores(model, X))
    return ScoredSamples(y, scores, predicted_labels=predict_labels(model, X))


def open_test_set(model: BaseEstimator, X: object, y: object, sample_weight: object) -> Rows:
    """Open the data arguments of `evaluate`. Files are parsed like the model's training data."""
    first_step = list_first_steps(model)[0]
    check_same_rows(X, y, sample_weight)
    check_coordinates(model, X)
    check_coordinates(first_step, X)
    if are_table_files(X):
        X = open_for_model(first_step, X).frame
    X, y = open_with_target(X, y)
    return open_rows(match_dataset(model, X), y, sample_weight)


def score_rows(
    model: BaseEstimator, X: object, y: object = None, sample_weight: object = None
) -> ScoredSamples:
    """Load a test set's targets and weights, and the model's outputs, into this process.

    The scores are those of `compute_scores`. See `evaluate` for the arguments.
    """
    return _collect_scores(model, _open_scores(model, open_rows(X, y, sample_weight)))


def _open_scores(model: BaseEstimator, rows: Rows) -> dict[str, Any]:
    """Return the fields of `ScoredSamples` by name, as arrays that may still be lazy."""
    # Parties that split the data by columns already share their predictions and labels.
    if rows.has_party_rows:
        rows.require_poolable("an evaluation")
    y, sample_weight = rows.target_and_weight(model)
    adapted = adapt_to_input(model, rows.X, y)
    scores = compute_scores(adapted, rows.X)
    predicted_labels = predict_labels(adapted, rows.X)
    if rows.pinned is not None and rows.parties is not None:
        # Everything comes straight to this process, so that no other party gets to see it.
        placement = (get_runtime(model) or default_runtime()).place(rows.parties)
        y = rows.pinned._fetch(y, placement)
        if sample_weight is not None:
            sample_weight = rows.pinned._fetch(sample_weight, placement)
        scores = placement.pin(scores)
    return open_columns(
        y=y, scores=scores, sample_weight=sample_weight, predicted_labels=predicted_labels
    )


def _collect_scores(model: BaseEstimator, columns: dict[str, Any]) -> ScoredSamples:
    """Load the result of `_open_scores` into this process."""
    columns = compute_known_columns(**columns)
    scored = ScoredSamples(**columns)
    return scored._replace(y=flatten_labels(model, scored.y))


def flatten_labels(model: BaseEstimator, y: NDArray[Any]) -> NDArray[Any]:
    """Ravel a classifier's labels to shape (n,) if they were given as a column vector."""
    return y[:, 0] if is_classifier(model) and y.shape[1:] == (1,) else y


def compute_scores(model: BaseEstimator, X: object) -> Any:
    """Return the predictions of a regressor, or the scores of a classifier.

    The scores are log-odds for binary classification and log-probabilities for multiclass. For a
    model without `predict_proba`, they are the values of its decision function.
    """
    *_, last = iter_steps(model)
    if is_clusterer(last) or not hasattr(model, "predict"):
        raise IncompatibleError(
            f"{type(last).__name__} is neither a classifier nor a regressor, so it has no "
            "predictions to compare with y: omit X and y, or evaluate another model"
        )
    if not is_classifier(model):
        return model.predict(X)
    if len(last.classes_) < 2:
        raise DataError(
            f"{type(last).__name__} was fitted on the single class {last.classes_.tolist()}, so "
            "there is nothing to evaluate: fit it on samples of at least two classes"
        )
    if _returns_log_odds(last) or not hasattr(model, "predict_proba"):
        return model.decision_function(X)
    logarithms = np.log(np.maximum(model.predict_proba(X), np.finfo(float).eps))
    return logarithms[:, 1] - logarithms[:, 0] if logarithms.shape[1] == 2 else logarithms


def predict_labels(model: BaseEstimator, X: object) -> Any:
    """Return a classifier's predicted labels, if they cannot be derived from its decision scores.

    Returns None for a regressor, and for a classifier known to predict the top-scoring class.
    """
    *_, last = iter_steps(model)
    return model.predict(X) if is_classifier(model) and not _returns_log_odds(last) else None


def _returns_log_odds(model: BaseEstimator) -> bool:
    """Whether `decision_function` returns log-odds, which are more precise than probabilities."""
    return bool(getattr(model, "_has_log_odds", False))
