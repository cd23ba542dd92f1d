"""A backend of joblib for searches, whose fits share passes and encoded rows.

scikit-learn gives the fits of a search to joblib. `SharedPasses` sees all of them first:

- Linear models that differ in their penalties are fitted together, in the same passes.
- Other candidates that differ in the last step of a pipeline share the rows that the steps before
  have transformed.

Both apply only to steps and scorers known to give the same results as separate fits. All others,
including subclasses of known ones, are fitted and scored by scikit-learn's own code.
"""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
import sklearn.compose
import sklearn.feature_extraction.text
import sklearn.impute
import sklearn.preprocessing
from joblib import parallel_config, register_parallel_backend
from joblib.parallel import ParallelBackendBase, get_active_backend
from numpy.typing import NDArray
from sklearn import get_config
from sklearn.base import clone
from sklearn.metrics import get_scorer
from sklearn.metrics._scorer import _PassthroughScorer
from sklearn.model_selection._validation import _fit_and_score, _score
from sklearn.pipeline import Pipeline
from sklearn.utils import _safe_indexing, get_tags
from sklearn.utils.parallel import Parallel, delayed
from sklearn.utils.validation import _check_method_params, _num_samples

from dask_dml import compose, decomposition, impute, preprocessing
from dask_dml._base.interop import takes_lazy_data
from dask_dml._data.inputs import open_rows
from dask_dml.errors import DaskDMLError
from dask_dml.feature_extraction import text
from dask_dml.linear_model._penalty_search import (
    SUMMED_SCORES,
    Split,
    penalties_of,
    search_penalties,
)
from dask_dml.metrics._scorer import adapt_to_lazy_data, is_standard_scorer
from dask_dml.model_selection._cache import Results, keep_rows

# joblib hands over the fits of a search as long as there are fewer than this many processes.
_N_JOBS = 1000
# Parameters by which linear models may differ that are fitted together.
_PENALTIES = ("C", "alpha", "l1_ratio")
# Row-wise transformers whose `fit_transform` equals `fit` followed by `transform`. That excludes
# `TargetEncoder`, and scikit-learn's `PCA`, whose `fit_transform` may be an approximation.
_IN_BOTH = (
    "MinMaxScaler OneHotEncoder OrdinalEncoder PolynomialFeatures QuantileTransformer RobustScaler "
    "SplineTransformer StandardScaler"
)
_VECTORIZERS = "CountVectorizer HashingVectorizer TfidfTransformer TfidfVectorizer"
_ROW_WISE = frozenset(
    getattr(module, name)
    for modules, names in (
        ((preprocessing, sklearn.preprocessing), _IN_BOTH),
        ((text, sklearn.feature_extraction.text), _VECTORIZERS),
        ((impute, sklearn.impute), "SimpleImputer"),
        ((compose, sklearn.compose), "ColumnTransformer"),
        ((preprocessing,), "Categorizer DummyEncoder TableVectorizer"),
        ((decomposition,), "IncrementalPCA PCA TruncatedSVD"),
    )
    for module in modules
    for name in names.split()
)


def as_indices(rows: Any) -> NDArray[np.intp]:
    """Return the numbers of the rows on one side of a split, which may be given as a mask."""
    rows = np.asarray(rows)
    return np.flatnonzero(rows) if rows.dtype == bool else rows


@dataclass(frozen=True, eq=False)
class _Fit:
    """A candidate to be fitted to the training rows of a split, and scored on the test rows."""

    estimator: Any
    X: Any
    y: Any
    options: dict[str, Any]  # arguments of `_fit_and_score`

    def run(self) -> dict[str, Any]:
        """Fit and score the candidate by itself."""
        options = self.options | dict(zip(("train", "test"), self.split, strict=True))
        if open_rows(self.X).is_lazy:
            options["scorer"] = adapt_to_lazy_data(options["scorer"])
        result: dict[str, Any] = _fit_and_score(self.estimator, self.X, self.y, **options)
        return result

    def raise_error(self) -> None:
        """Fit once more, and raise the error of the fit itself."""
        replace(self, options=self.options | {"error_score": "raise"}).run()

    @property
    def parameters(self) -> dict[str, Any]:
        """The candidate's parameters; none in plain cross-validation."""
        return self.options["parameters"] or {}

    @property
    def split(self) -> Split:
        """Numbers of the rows to train and to test on."""
        train, test = as_indices(self.options["train"]), as_indices(self.options["test"])
        if open_rows(self.X).is_lazy:  # so that each partition is read once
            train, test = np.sort(train), np.sort(test)
        return train, test

    @property
    def may_share(self) -> bool:
        """Whether only the score of this fit is needed, and the scorer is a standard one."""
        options = self.options
        is_routed = get_config()["enable_metadata_routing"] and self.last_step
        return (
            is_standard_scorer(options["scorer"])
            and not options.get("return_estimator")
            and options["verbose"] <= 1  # at higher levels, each fit prints its result
            and not getattr(options.get("caller"), "_skl_callbacks", None)
            and "steps" not in self.parameters
            # Any step may have requested the metadata, under any name.
            and not (is_routed and (options["fit_params"] or options["score_params"]))
        )

    @property
    def last_step(self) -> str:
        """The prefix of the last step's parameters."""
        return f"{self.estimator.steps[-1][0]}__" if type(self.estimator) is Pipeline else ""

    def divide_parameters(self, *names: str) -> tuple[dict[str, Any], dict[str, Any]]:
        """Return the last step's parameters with these names, or all of its own, and the others."""
        own = {
            name.removeprefix(self.last_step): value
            for name, value in self.parameters.items()
            if name.startswith(self.last_step)
            and (not names or name.removeprefix(self.last_step) in names)
        }
        others = self.parameters.keys() - {self.last_step + name for name in own}
        return own, {name: self.parameters[name] for name in sorted(others)}

    def open_steps(self, parameters: Mapping[str, Any]) -> tuple[list[Any], Any]:
        """Return the transformers of a pipeline, and its last step, with some parameters."""
        made = self._configure(parameters)
        *steps, (_, last) = made.steps if type(made) is Pipeline else [("", made)]
        return [step for step in steps if step[1] not in (None, "passthrough")], last

    def describe(self) -> list[Any]:
        """Return what the result depends on, except the rows."""
        estimator = self._configure(self.parameters)
        scorer, idle = self.options["scorer"], ("callbacks", "checkpoint", "runtime")
        given = sorted(estimator.get_params().items())
        settings = [(name, v) for name, v in given if name.rpartition("__")[2] not in idle]
        return [type(estimator), settings, getattr(scorer, "_scorers", scorer), *self.split]

    def _configure(self, parameters: Mapping[str, Any]) -> Any:
        estimator = clone(self.estimator)
        return estimator.set_params(**clone(parameters, safe=False)) if parameters else estimator


@dataclass(eq=False)
class _Job:
    """Work that joblib handed over, and its results once they are known."""

    batch: Any
    finish: Callable[[Any], None]
    results: list[Any] | None = None

    @property
    def fit(self) -> _Fit | None:
        """The fit of a search that this is, if it is one."""
        (function, rows, options), *others = self.batch.items
        if others or getattr(function, "function", None) is not _fit_and_score:
            return None
        estimator, X, y = rows
        return _Fit(estimator, X, y, options)


class SharedPasses(ParallelBackendBase):
    """Runs the fits of a search together; see `GridSearchCV`."""

    uses_threads = supports_sharedmem = True
    default_n_jobs = 0  # leaves the number to the backend that runs separate fits

    def __init__(self, kept: Results | None = None, **options: Any) -> None:
        super().__init__(**options)
        self._kept = kept
        self._separate = get_active_backend()[0]
        self._waiting: list[_Job] = []
        self._n_jobs: int | None = None
        self.failed: _Fit | None = None  # one of the last fits, if none of these succeeded

    def effective_n_jobs(self, n_jobs: int | None) -> int:
        """Return a large number, so that all fits are handed over before the first one runs."""
        return _N_JOBS

    def configure(self, n_jobs: int = 1, parallel: Any = None, **options: Any) -> int:
        """Take the arguments of a call of joblib."""
        self.parallel = parallel
        self._n_jobs = n_jobs or None
        return _N_JOBS

    def submit(self, func: Any, callback: Any = None) -> _Job:
        """Take work, which begins when the first result is needed."""
        self._waiting.append(_Job(func, callback))
        return self._waiting[-1]

    def retrieve_result(self, out: _Job, timeout: float | None = None) -> list[Any]:
        """Return the results of some work."""
        if out.results is None:
            waiting, self._waiting = self._waiting, []
            try:
                self._run(waiting)
            except BaseException:
                for job in waiting:  # which would keep the rows until garbage is collected
                    vars(job).clear()
                raise
        out.results = out.results or out.batch()
        out.finish(out)
        results = out.results
        vars(out).clear()  # joblib and the job refer to each other, and would keep the rows
        return results

    def _run(self, jobs: list[_Job]) -> None:
        """Run all fits: those that share passes, those that share rows, and then the others."""
        fits = {job: fit for job in jobs if (fit := job.fit) is not None}
        if self._kept is not None:
            for job, fit in fits.items():
                if (found := self._kept.read(fit.describe())) is not None:
                    job.results = [found]
        with parallel_config(backend=self._separate):
            sharing = {job: fit for job, fit in fits.items() if fit.may_share}
            self._run_together(sharing)
            for group in _divide(sharing, by_split=True):
                with ExitStack() as stack:
                    if shared := _encode_once([fits[job] for job in group], stack):
                        encoded = dict(zip(group, shared, strict=True))
                        self._run_together(encoded)
                        self._run_separately(encoded)
            self._run_separately(fits)
        have_failed = [bool(job.results and job.results[0]["fit_error"]) for job in fits]
        self.failed = next(iter(fits.values())) if fits and all(have_failed) else None

    def _run_together(self, fits: Mapping[_Job, _Fit]) -> None:
        linear = {
            job: fit
            for job, fit in fits.items()
            if job.results is None and penalties_of(fit.open_steps(fit.parameters)[1])
        }
        for group in _divide(linear, *_PENALTIES):
            if results := _fit_together([fits[job] for job in group]):
                self._finish(group, results)

    def _run_separately(self, fits: Mapping[_Job, _Fit]) -> None:
        left = [job for job in fits if job.results is None]
        # Other processes have no client, and would get copies of the rows that are kept here.
        is_lazy = any(open_rows(fits[job].X).is_lazy for job in left)
        run = Parallel(
            self._n_jobs, return_as="generator", require="sharedmem" if is_lazy else None
        )
        self._finish(left, run(delayed(_Fit.run)(fits[job]) for job in left))

    def _finish(self, jobs: Sequence[_Job], results: Any) -> None:
        for job, result in zip(jobs, results, strict=True):
            job.results = [result]
            if self._kept is not None and (fit := job.fit) and not result["fit_error"]:
                self._kept.write(fit.describe(), result)


register_parallel_backend("dask_dml", SharedPasses)


def _divide(fits: Mapping[_Job, _Fit], *names: str, by_split: bool = False) -> Iterator[list[_Job]]:
    """Yield groups of unfinished fits that differ in these parameters of the last step, or any."""
    groups = defaultdict(list)
    for job, fit in fits.items():
        if job.results is None:
            rows = id(fit.X), id(fit.y), _split_key(fit) if by_split else None
            others = fit.divide_parameters(*names)[1]
            key: Hashable = *rows, *((name, id(value)) for name, value in others.items())
            groups[key].append(job)
    yield from groups.values()


def _fit_together(fits: Sequence[_Fit]) -> list[dict[str, Any]] | None:
    """Fit linear models that differ in their penalties alone, in shared passes.

    A `StandardScaler` that learns from the training rows of each split only changes the penalties,
    so that all splits share the scaled rows. None says that the models need separate fits, or that
    the splits do.
    """
    started_s, first, options = time.perf_counter(), fits[0], fits[0].options
    steps, last = first.open_steps(first.parameters)
    candidates = {id(fit.options["parameters"]): fit for fit in fits}
    splits = {_split_key(fit): fit.split for fit in fits}
    given, weight_name = options["fit_params"] or {}, f"{first.last_step}sample_weight"
    is_scaled = [type(step) for _, step in steps] == [preprocessing.StandardScaler]
    # The estimator's own `fit` and `score` use a dataset's weights, unless others are given.
    own_weight = getattr(open_rows(first.X).dataset, "sample_weight", None)
    weight = own_weight if given.get(weight_name) is None else given[weight_name]
    score_weight = (options["score_params"] or {}).get("sample_weight")
    if score_weight is None and type(options["scorer"]) is _PassthroughScorer and not steps:
        score_weight = own_weight
    if (
        options["return_train_score"]
        or hasattr(first.X, "owners")  # who keep their targets
        or not {*given} <= {weight_name}
        or not {*(options["score_params"] or {})} <= {"sample_weight"}
        or (score_weight is not None and score_weight is not weight)
        or (own_weight is not None and steps and given.get(weight_name) is None)
        or len(fits) != len(candidates) * len(splits)
        or (steps and not (is_scaled and _is_row_wise(steps[0][1]) and last.fit_intercept))
    ):
        return None

    def score(fitted: Any, X: Any, y: Any, weights: Any) -> Any:
        params = {} if score_weight is None else {"sample_weight": weights}
        return _score(fitted, X, y, options["scorer"], params, options["error_score"])

    metric = _summed_metric(options["scorer"]) if score_weight is weight else None
    models = [fit.open_steps(fit.parameters)[1] for fit in candidates.values()]
    models = [model.set_params(checkpoint=None) for model in models]
    X, scale = first.X, None
    try:
        if steps:
            scaler = clone(steps[0][1])
            X, scale = scaler.fit_transform(X), scaler.scale_
        rows = X, first.y, given.get(weight_name)
        scores = search_penalties(models, rows, [*splits.values()], metric, score, scale)
    except (ValueError, DaskDMLError):
        return None  # separate fits tell for each candidate what is wrong
    seconds, results = (time.perf_counter() - started_s) / len(fits), []
    for fit in fits:
        of_split = scores[[*splits].index(_split_key(fit))]
        own = of_split[[*candidates].index(id(fit.options["parameters"]))]
        result = {"fit_time": seconds, "score_time": 0.0, "fit_error": None, "test_scores": own}
        results.append(result | {"n_test_samples": len(fit.split[1])})
    return results


def _encode_once(fits: Sequence[_Fit], stack: ExitStack) -> Sequence[_Fit] | None:
    """Return fits of the last step to rows that the steps before it have transformed once.

    The given fits have the same split, and the same parameters of these steps, which learn from the
    training rows. The transformed rows are kept until the ``stack`` closes. None says that the
    fits have nothing to share.
    """
    first, options = fits[0], fits[0].options
    steps, last = first.open_steps(first.divide_parameters()[1])
    prefix, given = first.last_step, options["fit_params"] or {}
    if (
        len(fits) == 1
        or not (steps or penalties_of(last))
        or not all(_is_row_wise(step) for _, step in steps)
        or not hasattr(last, "__sklearn_tags__")
        or get_tags(last).input_tags.pairwise  # it would mistake the features for a kernel matrix
        or (open_rows(first.X).is_lazy and not takes_lazy_data([steps, last]))
        or not all(name.startswith(prefix) for name in given)
    ):
        return None
    X, y, (train, test) = first.X, first.y, first.split
    given = {name.removeprefix(prefix): value for name, value in given.items()}
    known: dict[str, Any] = {"fit_params": given, "score_params": options["score_params"] or {}}
    try:
        used = np.union1d(train, test)
        if len(used) < _num_samples(X):
            known = {name: _check_method_params(X, each, used) for name, each in known.items()}
            X, y = (None if each is None else _safe_indexing(each, used) for each in (X, y))
            train, test = np.searchsorted(used, train), np.searchsorted(used, test)
        if steps:
            target = None if y is None else _safe_indexing(y, train)
            X = clone(Pipeline(steps)).fit(_safe_indexing(X, train), target).transform(X)
        (X,) = stack.enter_context(keep_rows(X))
    except (ValueError, TypeError, DaskDMLError):
        return None  # separate fits tell for each candidate what is wrong
    known |= {"train": train, "test": test}
    return [
        _Fit(clone(last), X, y, fit.options | known | {"parameters": fit.divide_parameters()[0]})
        for fit in fits
    ]


def _is_row_wise(step: Any) -> bool:
    """Return whether a step is known to transform each row by itself, and to leave X as it is."""
    if step is None or isinstance(step, str):
        return True
    if type(step) is Pipeline:
        return all(_is_row_wise(each) for _, each in step.steps)
    if type(step) not in _ROW_WISE or not getattr(step, "copy", True):
        return False
    if isinstance(step, sklearn.compose.ColumnTransformer):
        return all(map(_is_row_wise, [step.remainder, *(each[1] for each in step.transformers)]))
    return True


def _split_key(fit: _Fit) -> tuple[int, int]:
    return id(fit.options["train"]), id(fit.options["test"])


def _summed_metric(scorer: Any) -> str | None:
    """Return the name of a standard scorer if its score is a sum over rows."""
    if type(scorer) is _PassthroughScorer:
        return "score"
    known = {repr(get_scorer(name)): name for name in SUMMED_SCORES if name != "score"}
    return known.get(repr(scorer))
