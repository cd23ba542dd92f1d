"""The work that candidates can share: joint fits of linear models, and transformed features."""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from functools import partial
from typing import Any, NamedTuple, TypeVar

import dask.array as da
import numpy as np
import sklearn.compose
import sklearn.feature_extraction.text
import sklearn.impute
import sklearn.preprocessing
from sklearn.base import BaseEstimator, clone
from sklearn.metrics import get_scorer
from sklearn.pipeline import Pipeline
from sklearn.utils import get_tags

from dask_dml import compose, decomposition, impute, preprocessing
from dask_dml._call.runtime.restart import call_with_restarts
from dask_dml._data.collections.conversion import lazy_arrays
from dask_dml._data.collections.dask_arrays import with_known_chunks
from dask_dml._data.collections.indexing import (
    DatasetRows,
    combine_views,
    count_samples,
    measure_row_chunks,
    take,
)
from dask_dml._data.collections.selection import RowSet, Split
from dask_dml._data.inputs.containers import container_of
from dask_dml._data.inputs.interop import takes_lazy_data
from dask_dml._data.inputs.rows import get_parties, open_rows
from dask_dml._distributed.cached_data import cache_data
from dask_dml._math.matrix.operations import stack_rows
from dask_dml._utils.compat.sklearn import (
    is_passthrough_scorer,
)
from dask_dml._utils.typing import Array
from dask_dml.errors import DaskDMLError
from dask_dml.feature_extraction import text
from dask_dml.linear_model._penalty_search import (
    SUMMED_SCORES,
    get_penalty_parameters,
    search_penalties,
)
from dask_dml.model_selection._candidate_fits import (
    CandidateFit,
    CandidateSteps,
    LastStepFit,
    SplitFeatures,
    get_split_key,
    map_metadata,
)
from dask_dml.model_selection._lazy_splits import select_ranges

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
    if get_parties(first.X) is not None:  # A joint fit reads the target.
        return None
    options = first.options
    steps = first.build_steps(first.parameters)
    candidates = {_get_candidate_key(fit): fit for fit in fits}
    splits = {get_split_key(fit): fit.split for fit in fits}
    is_full_grid = len(fits) == len(candidates) * len(splits)
    if options["return_train_score"] or not is_full_grid or not _can_transform_all_folds(steps):
        return None
    weights = _select_joint_weights(first, has_transformers=bool(steps.transformers))
    if weights is None:
        return None

    def score(fitted: BaseEstimator, X: Any, y: Any, sample_weight: Array) -> Any:
        params = {"sample_weight": sample_weight} if weights.is_score_weighted else {}
        return first.score(fitted, X, y, params)

    # A metric can come from sums over the rows only if it weights them as the fit does. Otherwise
    # `score` is called.
    are_weighted_alike = weights.is_score_weighted == weights.is_fit_weighted
    summed_metric = _summed_metric(options["scorer"]) if are_weighted_alike else None
    models = [fit.build_steps(fit.parameters).last for fit in candidates.values()]
    models = [model.set_params(checkpoint=None) for model in models]
    try:
        X, scale = _apply_scaler(steps, first.X)
        search = partial(
            search_penalties,
            models,
            rows=(X, first.y, weights.passed_to_fit),
            splits=list(splits.values()),
            metric=summed_metric,
            score=score,
            scale=scale,
        )
        scores = call_with_restarts(models[0], search)
    except (ValueError, DaskDMLError):
        # The caller falls back to separate fits, which report an error for each candidate.
        return None

    fit_time_s = (time.perf_counter() - started_s) / len(fits)
    results = []
    for fit in fits:
        split_index = list(splits).index(get_split_key(fit))
        candidate_index = list(candidates).index(_get_candidate_key(fit))
        results.append(_make_result(fit, scores[split_index][candidate_index], fit_time_s))
    return results


def _get_candidate_key(fit: CandidateFit) -> int:
    """Identify a fit's candidate. scikit-learn gives all its fits the same dict of parameters."""
    return id(fit.options["parameters"])


def _make_result(fit: CandidateFit, test_scores: Any, fit_time_s: float) -> dict[str, Any]:
    """Report one member of a joint fit in the form of `fit_and_score`."""
    _, test = fit.split
    return {
        "fit_time": fit_time_s,
        "score_time": 0.0,
        "fit_error": None,
        "test_scores": test_scores,
        "n_test_samples": len(test),
    }


def _can_transform_all_folds(steps: CandidateSteps) -> bool:
    """Whether one transformed X can serve all folds.

    It can without transformers, or with a lone `StandardScaler` if the model has an intercept,
    which absorbs the differences between the folds' means. `fit_together` makes up for the
    differences between their scales by rescaling the penalties.
    """
    if not steps.transformers:
        return True
    (_, first), *others = steps.transformers
    is_lone_scaler = type(first) is preprocessing.StandardScaler and not others
    leaves_input_intact = is_lone_scaler and bool(first.copy)
    return leaves_input_intact and bool(steps.last.fit_intercept)


def _apply_scaler(steps: CandidateSteps, X: object) -> tuple[Any, Array | None]:
    """Return the scaled X and the scales of its numbers, or X and None if there is no scaler."""
    if not steps.transformers:
        return X, None
    _, template = steps.transformers[0]
    scaler = clone(template)
    scaled = scaler.fit_transform(X)
    if scaler.scale_ is None:
        return scaled, None
    return scaled, scaler.scale_[: scaler.n_features_in_ - scaler._n_one_hot]


class _JointWeights(NamedTuple):
    """How a joint fit uses its single set of sample weights."""

    passed_to_fit: Any  # None if there are no weights, or they are those of a dataset
    is_fit_weighted: bool
    is_score_weighted: bool


def _select_joint_weights(fit: CandidateFit, has_transformers: bool) -> _JointWeights | None:
    """Return the weights for a joint fit, or None if it could not honor the fit's metadata.

    A joint fit takes no other metadata, and its scorer gets either the fit's weights or none.
    """
    fit_params = dict(fit.options["fit_params"] or {})
    score_params = dict(fit.options["score_params"] or {})
    passed_to_fit = fit_params.pop(f"{fit.last_step_prefix}sample_weight", None)
    score_weight = score_params.pop("sample_weight", None)
    has_other_metadata = bool(fit_params or score_params)
    if has_other_metadata:
        return None

    # If X is a dataset with sample weights, the estimator's `fit` and `score` use them by default.
    dataset_weight = getattr(open_rows(fit.X).dataset, "sample_weight", None)
    uses_dataset_weight = passed_to_fit is None and dataset_weight is not None
    if uses_dataset_weight and has_transformers:
        return None
    fit_weight = dataset_weight if uses_dataset_weight else passed_to_fit
    scorer_uses_dataset_weight = (
        is_passthrough_scorer(fit.options["scorer"]) and not has_transformers
    )
    if score_weight is None and scorer_uses_dataset_weight:
        score_weight = dataset_weight

    is_score_weighted = score_weight is not None
    if is_score_weighted and score_weight is not fit_weight:
        return None
    return _JointWeights(
        passed_to_fit=passed_to_fit,
        is_fit_weighted=fit_weight is not None,
        is_score_weighted=is_score_weighted,
    )


def transform_once(fits: Sequence[CandidateFit], stack: ExitStack) -> Sequence[LastStepFit] | None:
    """Run a pipeline's transformers once, and return new fits that train only its last step.

    The given fits must have the same split and the same transformer parameters. The transformers
    are fitted on the training set, and their output is cached until ``stack`` closes. Returns None
    if the fits have no work to share.
    """
    first = fits[0]
    _, common_parameters = first.split_parameters()
    steps = first.build_steps(common_parameters)
    if len(fits) == 1 or not _can_share_features(first, steps):
        return None

    train, test = first.split
    try:
        features = _compute_features(first, steps, train, test)
        cached = stack.enter_context(cache_data(*features))
    except (ValueError, TypeError, DaskDMLError):
        # The caller falls back to separate fits, which report an error for each candidate.
        return None

    X = SplitFeatures(*cached)
    n_rows = count_samples(first.X)
    fit_params = {
        name.removeprefix(first.last_step_prefix): value
        for name, value in (first.options["fit_params"] or {}).items()
    }
    last_step_fits = []
    for fit in fits:
        parameters, _ = fit.split_parameters()
        options = fit.options | {"fit_params": fit_params, "parameters": parameters}
        last_step_fits.append(
            LastStepFit(clone(steps.last), X=X, y=first.y, options=options, n_rows=n_rows)
        )
    return last_step_fits


def _compute_features(
    fit: CandidateFit, steps: CandidateSteps, train: RowSet, test: RowSet
) -> list[Any]:
    """Fit the transformers on the training rows, and return the fields of `SplitFeatures`."""
    # Training scores need the training rows a second time, since `transform` may give other
    # features than `fit_transform`.
    scored_sets = [test, train] if fit.options["return_train_score"] else [test]
    training_input = take(fit.X, train)
    scored_inputs = [take(fit.X, rows) for rows in scored_sets]
    if not steps.transformers:
        return [training_input, *scored_inputs]
    pipeline = clone(Pipeline(steps.transformers))
    training_features = pipeline.fit_transform(training_input, take(fit.y, train))
    return [training_features, *map(pipeline.transform, scored_inputs)]


def _can_share_features(fit: CandidateFit, steps: CandidateSteps) -> bool:
    """Whether fitting the last step on cached features saves work, and gives the same result."""
    transformers, last = steps
    # Even without transformers, linear models gain by being fitted jointly.
    saves_work = bool(transformers or get_penalty_parameters(last))
    if not saves_work or not all(_is_row_wise(step) for _, step in transformers):
        return False
    # A pairwise estimator would mistake the features for a precomputed kernel matrix.
    may_be_pairwise = not hasattr(last, "__sklearn_tags__") or get_tags(last).input_tags.pairwise
    if may_be_pairwise:
        return False
    if fit.is_lazy and not takes_lazy_data([transformers, last]):
        return False
    # The shared transformers are fitted without metadata.
    fit_params = fit.options["fit_params"] or {}
    return all(name.startswith(fit.last_step_prefix) for name in fit_params)


def on_one_matrix(fits: Mapping[Key, LastStepFit]) -> dict[Key, CandidateFit]:
    """Restate the linear fits of one split for `fit_together`, which takes a single X.

    That X has the training rows, and then the test rows. Other fits are left out, and the result is
    empty if a joint fit is not possible.
    """
    linear = {key: fit for key, fit in fits.items() if fit.is_linear}
    first = next(iter(linear.values()), None)
    if first is None or first.options["return_train_score"] or get_parties(first.X.train):
        return {}
    train, test = first.split
    try:
        X = _stack_features([first.X.train, first.X.test])
        y, metadata = _stack_target_and_metadata(first)
    except (ValueError, TypeError, DaskDMLError):
        return {}  # Separate fits report the error.
    edges = 0, len(train), len(train) + len(test)
    if row_chunks := measure_row_chunks(X):
        train, test = select_ranges(row_chunks, edges)
    else:
        train, test = np.split(np.arange(edges[-1]), [len(train)])
    overrides = metadata | {"train": train, "test": test}
    return {
        key: CandidateFit(fit.estimator, X, y, fit.options | overrides)
        for key, fit in linear.items()
    }


def _stack_target_and_metadata(fit: LastStepFit) -> tuple[Any, dict[str, Any]]:
    """Return the training and then the test rows of y, "fit_params" and "score_params".

    Each distinct array is indexed only once. If the fit and the scorer share their weights, they
    thus still share one object afterwards, which `fit_together` checks with ``is``.
    """
    stacked_by_id = {}

    def stack(values: object) -> object:
        if id(values) not in stacked_by_id:
            stacked_by_id[id(values)] = _stack_sets(values, fit.split)
        return stacked_by_id[id(values)]

    options = "fit_params", "score_params"
    metadata = {option: map_metadata(stack, fit.options[option], fit.n_rows) for option in options}
    return stack(fit.y), metadata


def _stack_sets(values: object, split: Split) -> object:
    if not container_of(values).is_lazy:
        return take(values, np.concatenate(split))
    (array,) = with_known_chunks(lazy_arrays(y=values)["y"])
    return da.concatenate([take(array, rows) for rows in split])


def _stack_features(parts: Sequence[object]) -> object:
    """Concatenate the rows of several inputs of the same kind, lazily if they are lazy."""
    opened = [open_rows(part) for part in parts]
    first = opened[0]
    if isinstance(first.X, DatasetRows):  # Stay a dataset, to keep its target and weights.
        views: list[Any] = [part.X for part in opened]
        return combine_views(lambda *arrays: da.concatenate(arrays), *views)
    blocks: list[Any] = [part.features() for part in opened]
    return da.concatenate(with_known_chunks(*blocks)) if first.is_lazy else stack_rows(blocks)


def _is_row_wise(step: Any) -> bool:
    """Return whether a step is known to transform each row independently, without modifying X."""
    if step is None or isinstance(step, str):  # "drop" or "passthrough"
        return True
    if type(step) is Pipeline:
        return all(_is_row_wise(inner) for _, inner in step.steps)
    if type(step) not in _ROW_WISE or not getattr(step, "copy", True):
        return False
    if isinstance(step, sklearn.compose.ColumnTransformer):
        transformers = [transformer for _, transformer, _ in step.transformers]
        return all(map(_is_row_wise, [step.remainder, *transformers]))
    return True


def _summed_metric(scorer: object) -> str | None:
    """Return the scorer's name if it can be computed from sums over rows, and otherwise None.

    The name is "score" for a scorer that calls the estimator's own `score` method.
    """
    if is_passthrough_scorer(scorer):
        return "score"
    # Scorers do not know their names, and cannot be compared with ==.
    names_by_repr = {repr(get_scorer(name)): name for name in SUMMED_SCORES}
    return names_by_repr.get(repr(scorer))
