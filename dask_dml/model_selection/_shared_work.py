"""The work that candidates can share: joint fits of linear models, and transformed features."""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from functools import partial
from typing import Any, TypeVar

import dask.array as da
import numpy as np
import sklearn.compose
import sklearn.feature_extraction.text
import sklearn.impute
import sklearn.preprocessing
from sklearn.base import clone
from sklearn.metrics import get_scorer
from sklearn.pipeline import Pipeline
from sklearn.utils import get_tags

from dask_dml import compose, decomposition, impute, preprocessing
from dask_dml._base.interop import takes_lazy_data, to_memory
from dask_dml._base.rollback import call_with_rollback
from dask_dml._compat.sklearn import (
    index_metadata,
    is_passthrough_scorer,
    num_samples,
    safe_indexing,
    score_fitted,
)
from dask_dml._data.dask_arrays import with_known_chunks
from dask_dml._data.indexing import DatasetRows, select_rows
from dask_dml._data.inputs import open_rows
from dask_dml._matrix.operations import stack_rows
from dask_dml.errors import DaskDMLError
from dask_dml.feature_extraction import text
from dask_dml.linear_model._penalty_search import (
    SUMMED_SCORES,
    get_penalty_parameters,
    search_penalties,
)
from dask_dml.model_selection._cache import cache_data
from dask_dml.model_selection._candidate_fits import (
    CandidateFit,
    LastStepFit,
    SplitFeatures,
    get_split_key,
    select_target,
)

Key = TypeVar("Key")

# `_ROW_WISE` lists the transformers that treat each row independently, and whose output is known
# to be a table or matrix that can be cached.
_COMMON_PREPROCESSORS = (
    "MinMaxScaler OneHotEncoder OrdinalEncoder PolynomialFeatures QuantileTransformer RobustScaler "
    "SplineTransformer StandardScaler"
)
_VECTORIZERS = "CountVectorizer HashingVectorizer TfidfTransformer TfidfVectorizer"
_ROW_WISE = frozenset(
    getattr(module, name)
    for modules, names in (
        ((preprocessing, sklearn.preprocessing), _COMMON_PREPROCESSORS),
        ((text, sklearn.feature_extraction.text), _VECTORIZERS),
        ((impute, sklearn.impute), "SimpleImputer"),
        ((compose, sklearn.compose), "ColumnTransformer"),
        ((preprocessing,), "Categorizer DummyEncoder TableVectorizer"),
        ((decomposition,), "IncrementalPCA PCA TruncatedSVD"),
    )
    for module in modules
    for name in names.split()
)


def fit_together(fits: Sequence[CandidateFit]) -> list[dict[str, Any]] | None:
    """Jointly fit linear models that differ only in their penalties, sharing the data passes.

    Returns one `fit_and_score` result per fit, or None if the fits have to run separately.

    The models may follow a `StandardScaler` in a pipeline. X is then scaled only once, because
    refitting the scaler on each training set is equivalent to rescaling the penalties.
    """
    started_s = time.perf_counter()
    first = fits[0]
    options = fits[0].options
    steps, last = first.build_steps(first.parameters)
    candidates = {id(fit.options["parameters"]): fit for fit in fits}
    splits = {get_split_key(fit): fit.split for fit in fits}
    fit_params = options["fit_params"] or {}
    weight_name = f"{first.last_step}sample_weight"
    is_scaled = [type(step) for _, step in steps] == [preprocessing.StandardScaler]
    # If X is a dataset with sample weights, the estimator's `fit` and `score` use them by default.
    own_weight = getattr(open_rows(first.X).dataset, "sample_weight", None)
    weight = own_weight if fit_params.get(weight_name) is None else fit_params[weight_name]
    score_weight = (options["score_params"] or {}).get("sample_weight")
    if score_weight is None and is_passthrough_scorer(options["scorer"]) and not steps:
        score_weight = own_weight
    if (
        options["return_train_score"]
        or not {*fit_params} <= {weight_name}
        or not {*(options["score_params"] or {})} <= {"sample_weight"}
        or (score_weight is not None and score_weight is not weight)
        or (own_weight is not None and steps and fit_params.get(weight_name) is None)
        or len(fits) != len(candidates) * len(splits)
        or (steps and not (is_scaled and _is_row_wise(steps[0][1]) and last.fit_intercept))
    ):
        return None

    def score(fitted: Any, X: Any, y: Any, weights: Any) -> Any:
        params = {} if score_weight is None else {"sample_weight": weights}
        return score_fitted(fitted, X, y, options["scorer"], params, options["error_score"])

    metric = _summed_metric(options["scorer"]) if score_weight is weight else None
    models = [fit.build_steps(fit.parameters)[1] for fit in candidates.values()]
    models = [model.set_params(checkpoint=None) for model in models]
    X = first.X
    scale = None
    try:
        if steps:
            scaler = clone(steps[0][1])
            X = scaler.fit_transform(X)
            scale = scaler.scale_
        rows = X, first.y, fit_params.get(weight_name)
        search = partial(search_penalties, models, rows, [*splits.values()], metric, score, scale)
        scores = call_with_rollback(models[0], search)
    except (ValueError, DaskDMLError):
        # The caller falls back to separate fits, which report an error for each candidate.
        return None
    seconds = (time.perf_counter() - started_s) / len(fits)
    results = []
    for fit in fits:
        split_scores = scores[[*splits].index(get_split_key(fit))]
        own = split_scores[[*candidates].index(id(fit.options["parameters"]))]
        result = {"fit_time": seconds, "score_time": 0.0, "fit_error": None, "test_scores": own}
        results.append(result | {"n_test_samples": len(fit.split[1])})
    return results


def transform_once(fits: Sequence[CandidateFit], stack: ExitStack) -> Sequence[LastStepFit] | None:
    """Run a pipeline's transformers once, and return new fits that train only its last step.

    The given fits must have the same split and the same transformer parameters. The transformers
    are fitted on the training set, and their output is cached until ``stack`` closes. Returns None
    if the fits have no work to share.
    """
    first = fits[0]
    options = fits[0].options
    steps, last = first.build_steps(first.split_parameters()[1])
    prefix = first.last_step
    fit_params = options["fit_params"] or {}
    if (
        len(fits) == 1
        or not (steps or get_penalty_parameters(last))
        or not all(_is_row_wise(step) for _, step in steps)
        or not hasattr(last, "__sklearn_tags__")
        # A pairwise estimator would mistake the features for a precomputed kernel matrix.
        or get_tags(last).input_tags.pairwise
        or (first.is_lazy and not takes_lazy_data([steps, last]))
        or not all(name.startswith(prefix) for name in fit_params)
    ):
        return None
    train, test = first.split
    scored = [test, train] if options["return_train_score"] else [test]
    try:
        features = [safe_indexing(first.X, rows) for rows in (train, *scored)]
        if steps:
            pipeline = clone(Pipeline(steps))
            fitted_on = pipeline.fit_transform(features[0], select_target(first.y, train))
            features = [fitted_on, *map(pipeline.transform, features[1:])]
        X = SplitFeatures(*stack.enter_context(cache_data(*features)))
    except (ValueError, TypeError, DaskDMLError):
        # The caller falls back to separate fits, which report an error for each candidate.
        return None
    fit_params = {name.removeprefix(prefix): value for name, value in fit_params.items()}
    n_rows = num_samples(first.X)
    return [
        LastStepFit(
            estimator=clone(last),
            X=X,
            y=first.y,
            options=fit.options
            | {"fit_params": fit_params, "parameters": fit.split_parameters()[0]},
            n_rows=n_rows,
        )
        for fit in fits
    ]


def join_features(fits: Mapping[Key, LastStepFit]) -> dict[Key, CandidateFit]:
    """Restate the linear fits on one matrix for a joint fit: training rows, then test rows."""
    linear = {job: fit for job, fit in fits.items() if fit.is_linear}
    first = next(iter(linear.values()), None)
    if first is None or first.options["return_train_score"]:
        return {}
    train, test = first.split
    rows = np.concatenate([train, test])
    # `fit_together` tells by identity whether the fit and the scorer have the same weights.
    metadata = {option: first.options[option] or {} for option in ("fit_params", "score_params")}
    distinct = {str(id(value)): value for each in metadata.values() for value in each.values()}
    try:
        X = _stack_features([first.X.train, first.X.test])
        y, *values = to_memory(first.y, *distinct.values())
        y = select_target(y, rows)
        selected = index_metadata(
            range(first.n_rows), dict(zip(distinct, values, strict=True)), rows
        )
    except (ValueError, TypeError, DaskDMLError):
        return {}  # Separate fits report the error.
    overrides: dict[str, Any] = {
        option: {name: selected[str(id(value))] for name, value in params.items()}
        for option, params in metadata.items()
    }
    overrides |= {"train": np.arange(len(train)), "test": np.arange(len(train), len(rows))}
    return {
        job: CandidateFit(fit.estimator, X, y, fit.options | overrides)
        for job, fit in linear.items()
    }


def _stack_features(parts: Sequence[Any]) -> Any:
    opened = [*map(open_rows, parts)]
    if isinstance(first := opened[0].X, DatasetRows):  # It may have a target and weights.
        return select_rows(first.dataset, np.concatenate([each.X.rows for each in opened]))
    blocks = [each.features() for each in opened]
    return da.concatenate(with_known_chunks(*blocks)) if opened[0].is_lazy else stack_rows(blocks)


def _is_row_wise(step: Any) -> bool:
    """Return whether a step is known to transform each row independently, without modifying X."""
    if step is None or isinstance(step, str):
        return True
    if type(step) is Pipeline:
        return all(_is_row_wise(each) for _, each in step.steps)
    if type(step) not in _ROW_WISE or not getattr(step, "copy", True):
        return False
    if isinstance(step, sklearn.compose.ColumnTransformer):
        return all(map(_is_row_wise, [step.remainder, *(each[1] for each in step.transformers)]))
    return True


def _summed_metric(scorer: Any) -> str | None:
    """Return the scorer's name if it can be computed from sums over rows, and otherwise None.

    The name is "score" for a scorer that calls the estimator's own `score` method.
    """
    if is_passthrough_scorer(scorer):
        return "score"
    known = {repr(get_scorer(name)): name for name in SUMMED_SCORES if name != "score"}
    return known.get(repr(scorer))
