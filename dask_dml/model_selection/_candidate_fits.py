"""The unit of work of a search: the fit of one candidate on one split."""

from __future__ import annotations

import reprlib
import time
import traceback
from collections.abc import Callable, Mapping, Sequence, Sized
from copy import deepcopy
from dataclasses import dataclass, replace
from functools import partial
from inspect import signature
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray
from sklearn import get_config
from sklearn.base import BaseEstimator, clone
from sklearn.pipeline import Pipeline
from sklearn.utils import check_random_state

from dask_dml._call.runtime.fit_identity import identify_fit
from dask_dml._data.collections.indexing import count_samples, take
from dask_dml._data.collections.selection import RowSet, Selection, Split, identify_split
from dask_dml._data.inputs.interop import takes_lazy_data
from dask_dml._data.inputs.rows import open_rows
from dask_dml._engine.identity import FitIdentity
from dask_dml._utils.compat.sklearn import (
    fit_and_score,
    get_scorers,
    has_callbacks,
    is_passthrough_scorer,
    score_fitted,
    with_errors_raised,
)
from dask_dml.linear_model._penalty_search import get_penalty_parameters
from dask_dml.metrics._scorer import adapt_to_lazy_data, is_standard_scorer


def as_indices(rows: Any) -> NDArray[np.intp]:
    """Convert the training or test set of a split, which may be a boolean mask, to row indices."""
    rows = np.asarray(rows)
    return np.flatnonzero(rows) if rows.dtype == bool else rows


def as_row_set(rows: Any, is_lazy: bool) -> RowSet:
    """Prepare one set of a split for `take`."""
    if isinstance(rows, Selection):
        return rows
    # With sorted indices, each partition is read only once.
    return np.sort(as_indices(rows)) if is_lazy else as_indices(rows)


def map_metadata(
    function: Callable[[Any], object], params: Mapping[str, Any] | None, n_rows: int
) -> dict[str, Any]:
    """Apply a function to those arguments of a fit or a scorer that have a value for each row."""
    mapped = dict(params or {})
    for name, value in mapped.items():
        is_sequence = isinstance(value, Sized) and not np.isscalar(value)
        if is_sequence and getattr(value, "ndim", 1) > 0 and count_samples(value) == n_rows:
            mapped[name] = function(value)
    return mapped


class _SplitInput:
    """Gives its training set for the indices [0], and its test set for [1].

    scikit-learn converts a split to arrays, and cannot select the rows of a Dask DataFrame.
    """

    def __init__(self, split: Split, n_rows: int, data: object) -> None:
        self._split = split
        self._data = data
        self.shape = (n_rows,)

    def __getitem__(self, key: Any) -> Any:
        (side,) = np.index_exp[key][0]
        return take(self._data, self._split[side])


class CandidateSteps(NamedTuple):
    """A candidate's named transformers, if it is a pipeline, and its final estimator."""

    transformers: list[tuple[str, BaseEstimator]]
    last: BaseEstimator


@dataclass(frozen=True, eq=False)
class CandidateFit:
    """One candidate and one split: fit on the training set, then score on the test set."""

    estimator: BaseEstimator
    X: Any
    y: Any
    options: dict[str, Any]  # arguments of `fit_and_score`

    def run(self) -> dict[str, Any]:
        """Fit and score the candidate on its own, with scikit-learn's code."""
        train, test = self.split
        options = self.options | {"train": train, "test": test, "scorer": self.scorer}
        if not (isinstance(train, Selection) or self.is_lazy):
            return fit_and_score(self.estimator, self.X, self.y, **options)
        n_rows = sum(train.row_chunks) if isinstance(train, Selection) else count_samples(self.X)
        wrap = partial(_SplitInput, self.split, n_rows)
        options |= {"train": [0], "test": [1]}
        for name in ("fit_params", "score_params"):
            options[name] = map_metadata(wrap, self.options[name], n_rows)
        return fit_and_score(self.estimator, wrap(self.X), wrap(self.y), **options)

    def score(self, model: BaseEstimator, X: Any, y: Any, params: Mapping[str, Any]) -> Any:
        """Score a fitted model as the search would. ``params`` are the scorer's metadata."""
        error_score = self.options["error_score"]
        return score_fitted(model, X, y, scorer=self.scorer, params=params, error_score=error_score)

    def with_seeds(self) -> CandidateFit:
        """Return a copy in which scikit-learn's estimators get seeds from the global generator.

        In a task, they would otherwise draw from the worker's global generator, and so disturb any
        job that runs there.
        """
        estimator = self._configure(self.parameters)
        parameters = estimator.get_params()
        seeds = {}
        for name, value in parameters.items():
            step_name, _, short_name = name.rpartition("__")
            if short_name != "random_state" or value is not None:
                continue
            step = parameters.get(step_name, estimator)  # The name is "" for the estimator itself.
            if _uses_global_generator(type(step)):
                seeds[name] = check_random_state(None).randint(np.iinfo(np.int32).max)
        return replace(self, options=self.options | {"parameters": self.parameters | seeds})

    def raise_error(self) -> None:
        """Repeat a failed fit with ``error_score="raise"``, to raise its original error."""
        replace(self, options=with_errors_raised(self.options)).run()

    @property
    def is_lazy(self) -> bool:
        """Whether the features are computed block by block."""
        return open_rows(self.X).is_lazy

    @property
    def scorer(self) -> Any:
        """The search's scorer, in a form that accepts this fit's data."""
        scorer = self.options["scorer"]
        return adapt_to_lazy_data(scorer) if self.is_lazy else scorer

    @property
    def parameters(self) -> dict[str, Any]:
        """The candidate's hyperparameters, which are empty in plain cross-validation."""
        return self.options["parameters"] or {}

    @property
    def name(self) -> str:
        """A short description of the candidate, for error messages."""
        return f"the fit of {type(self.estimator).__name__} with {reprlib.repr(self.parameters)}"

    @property
    def split(self) -> Split:
        """The training set and the test set."""
        train = as_row_set(self.options["train"], self.is_lazy)
        test = as_row_set(self.options["test"], self.is_lazy)
        return train, test

    @property
    def may_share(self) -> bool:
        """Whether this fit may be run jointly with other fits, or reuse their transformed data.

        This mainly requires a built-in scorer, and that the caller does not ask for the fitted
        model.
        """
        options = self.options
        if not is_standard_scorer(options["scorer"]) or options.get("return_estimator"):
            return False
        reports_each_fit = options["verbose"] > 1 or has_callbacks(options.get("caller"))
        replaces_steps = "steps" in self.parameters
        if reports_each_fit or replaces_steps:
            return False
        # With metadata routing, we cannot tell from a parameter's name which pipeline step should
        # receive it.
        is_routed = get_config()["enable_metadata_routing"] and type(self.estimator) is Pipeline
        has_metadata = bool(options["fit_params"] or options["score_params"])
        return not (is_routed and has_metadata)

    @property
    def is_linear(self) -> bool:
        """Whether the last step is a linear model that can be fitted jointly with others."""
        return bool(get_penalty_parameters(self.build_steps(self.parameters).last))

    @property
    def suits_a_task(self) -> bool:
        """Whether the fit can be a Dask task: another library's, in memory, without callbacks."""
        estimator = self._configure(self.parameters)
        if takes_lazy_data(estimator) or self.is_lazy:
            return False
        if has_callbacks(self.options.get("caller")):
            return False
        parameters = estimator.get_params()
        return not any(name.endswith("callbacks") and value for name, value in parameters.items())

    @property
    def last_step_prefix(self) -> str:
        """The parameter prefix of a pipeline's last step, or "" for a plain estimator."""
        if type(self.estimator) is not Pipeline:
            return ""
        name, _ = self.estimator.steps[-1]
        return f"{name}__"

    def split_parameters(self, names: Sequence[str] = ()) -> tuple[dict[str, Any], dict[str, Any]]:
        """Split the candidate's parameters into those of the pipeline's last step and the rest.

        The first dict has the step's prefix removed from its keys. If ``names`` are given, it holds
        only those parameters, and the step's other parameters go into the second dict.
        """
        prefix = self.last_step_prefix
        of_last_step = {}
        others = {}
        for name, value in self.parameters.items():
            short_name = name.removeprefix(prefix)
            is_wanted = not names or short_name in names
            if name.startswith(prefix) and is_wanted:
                of_last_step[short_name] = value
            else:
                others[name] = value
        return of_last_step, dict(sorted(others.items()))

    def build_steps(self, parameters: Mapping[str, Any]) -> CandidateSteps:
        """Clone the estimator with ``parameters``, and return its transformers and last step."""
        estimator = self._configure(parameters)
        if type(estimator) is not Pipeline:
            return CandidateSteps(transformers=[], last=estimator)
        *steps, (_, last) = estimator.steps
        transformers = [(name, step) for name, step in steps if step not in (None, "passthrough")]
        return CandidateSteps(transformers, last)

    def identify(self) -> FitIdentity:
        """Describe everything that determines the result of this fit, except the data."""
        scorer = self.options["scorer"]
        inputs = {
            "scoring": None if is_passthrough_scorer(scorer) else scorer,
            "return_train_score": self.options["return_train_score"],
            "split": identify_split(self.split),
        }
        return identify_fit(self._configure(self.parameters), inputs)

    def _configure(self, parameters: Mapping[str, Any]) -> BaseEstimator:
        estimator = clone(self.estimator)
        return estimator.set_params(**clone(parameters, safe=False)) if parameters else estimator


class SplitFeatures(NamedTuple):
    """What a pipeline's last step gets in one split.

    It is fitted on the output of `fit_transform`, but scored on that of `transform`. For the
    training rows, these differ if a transformer cross-fits target means.
    """

    train: Any
    test: Any
    scored_train: Any = None  # only if training scores are wanted


@dataclass(frozen=True, eq=False)
class LastStepFit(CandidateFit):
    """A fit on features that it shares with other candidates.

    The target and the metadata still have all ``n_rows`` rows, and the split refers to those.
    """

    X: SplitFeatures
    n_rows: int

    @property
    def is_lazy(self) -> bool:
        """Whether the features are computed block by block."""
        return open_rows(self.X.train).is_lazy

    def run(self) -> dict[str, Any]:
        """Fit and score the last step, and return the same as `fit_and_score`."""
        train, test = self.split
        sets_to_score = {"test_scores": (self.X.test, test)}
        if self.options["return_train_score"]:
            sets_to_score["train_scores"] = self.X.scored_train, train
        model = self._configure(self.parameters)
        result: dict[str, Any] = {"fit_error": None, "n_test_samples": len(test)}

        started_s = time.perf_counter()
        X, y, params = self._select_arguments(self.X.train, train, "fit_params")
        try:
            model.fit(X, y, **params)
        except Exception:
            if self.options["error_score"] == "raise":
                raise
            result["fit_error"] = traceback.format_exc()
        fitted_s = time.perf_counter()
        del X, y, params  # Free these copies of the training set before scoring makes its own.

        for name, (features, rows) in sets_to_score.items():
            if result["fit_error"]:
                result[name] = self._make_error_scores()
            else:
                result[name] = self.score(
                    model, *self._select_arguments(features, rows, "score_params")
                )
        result["fit_time"] = fitted_s - started_s
        result["score_time"] = time.perf_counter() - fitted_s
        return result

    def _make_error_scores(self) -> Any:
        """Return the score of a failed fit, or a dict of them if there are several metrics."""
        error_score = self.options["error_score"]
        scorers = get_scorers(self.options["scorer"])
        return dict.fromkeys(scorers, error_score) if scorers else error_score

    def _select_arguments(
        self, features: Any, rows: RowSet, option: str
    ) -> tuple[Any, Any, dict[str, Any]]:
        """Return X, y and the keyword arguments with which to fit or score the given rows.

        ``features`` already holds only these rows. ``option`` is "fit_params" or "score_params".
        """
        # A model such as ``Ridge(copy_X=False)`` overwrites its input.
        X = features if self.is_lazy else deepcopy(features)
        params = map_metadata(partial(take, rows=rows), self.options[option], self.n_rows)
        return X, take(self.y, rows), params


def get_split_key(fit: CandidateFit) -> tuple[int, int]:
    """Identify a fit's split. scikit-learn gives all candidates the very same index arrays."""
    return id(fit.options["train"]), id(fit.options["test"])


def _uses_global_generator(cls: type) -> bool:
    """Whether ``random_state=None`` means NumPy's global generator, as in scikit-learn.

    For LightGBM, by contrast, None is a fixed seed.
    """
    bases = (base for base in cls.__mro__ if base.__module__.startswith("sklearn."))
    return any("random_state" in signature(base).parameters for base in bases)
