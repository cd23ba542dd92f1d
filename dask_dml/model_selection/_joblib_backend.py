"""A joblib backend that shares work between the fits of a hyperparameter search.

scikit-learn submits the fits of a search to joblib. `SharedPasses` collects all of them before it
runs any, which allows two optimizations:

- Linear models that differ only in their penalties are fitted jointly, in the same data passes.
- Other candidates that differ only in the last step of a pipeline reuse the output of the preceding
  transformers.

Both optimizations apply only to pipeline steps and scorers for which the results are known to be
unchanged. All others, including subclasses of known ones, go through scikit-learn's own code.
"""

from __future__ import annotations

import logging
import pickle
import reprlib
import time
import traceback
from collections import defaultdict
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import CancelledError
from contextlib import ExitStack
from contextvars import copy_context
from copy import deepcopy
from dataclasses import dataclass, replace
from functools import partial
from inspect import signature
from typing import Any, NamedTuple

import dask
import dask.array as da
import numpy as np
import sklearn.compose
import sklearn.feature_extraction.text
import sklearn.impute
import sklearn.preprocessing
from distributed import Future, KilledWorker, as_completed
from joblib import ParallelBackendBase, parallel_config, register_parallel_backend
from numpy.typing import NDArray
from sklearn import config_context, get_config
from sklearn.base import clone
from sklearn.metrics import get_scorer
from sklearn.pipeline import Pipeline
from sklearn.utils import check_random_state, get_tags
from sklearn.utils.parallel import Parallel, delayed

from dask_dml import compose, decomposition, impute, preprocessing
from dask_dml._base.interop import takes_lazy_data, to_memory
from dask_dml._base.rollback import call_with_rollback
from dask_dml._compat.joblib import active_backend
from dask_dml._compat.sklearn import (
    fit_and_score,
    get_scorers,
    has_callbacks,
    index_metadata,
    is_fit_and_score,
    is_passthrough_scorer,
    num_samples,
    safe_indexing,
    score_fitted,
)
from dask_dml._data.compute import key_about
from dask_dml._data.dask_arrays import with_known_chunks
from dask_dml._data.dask_frames import unchanged
from dask_dml._data.indexing import DatasetRows, select_rows
from dask_dml._data.inputs import open_rows
from dask_dml._data.packing import pack_call
from dask_dml._data.parse_warnings import warn_at_call_site
from dask_dml._engine.job_context import current_driver
from dask_dml._matrix.operations import stack_rows
from dask_dml._supervision.client import cluster_client, is_in_task
from dask_dml._supervision.scope import using_cluster
from dask_dml._utils.warning_redirect import redirect_warnings
from dask_dml.errors import ClusterError, DaskDMLError
from dask_dml.feature_extraction import text
from dask_dml.linear_model._penalty_search import (
    SUMMED_SCORES,
    Split,
    get_penalty_parameters,
    search_penalties,
)
from dask_dml.metrics._scorer import adapt_to_lazy_data, is_standard_scorer
from dask_dml.model_selection._cache import ResultStore, cache_data

logger = logging.getLogger(__name__)

# The backend reports this large number of workers, so that joblib submits the fits of a search
# without waiting for any result.
_N_JOBS = 1000
# These options of `fit_and_score` grow with the number of samples, and many fits share them.
_LARGE_OPTIONS = ("train", "test", "fit_params", "score_params")
# Linear models can be fitted jointly if they differ only in these parameters.
_PENALTIES = ("C", "alpha", "l1_ratio")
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


def as_indices(rows: Any) -> NDArray[np.intp]:
    """Convert the training or test set of a split, which may be a boolean mask, to row indices."""
    rows = np.asarray(rows)
    return np.flatnonzero(rows) if rows.dtype == bool else rows


@dataclass(frozen=True, eq=False)
class CandidateFit:
    """One candidate and one split: fit on the training set, then score on the test set."""

    estimator: Any
    X: Any
    y: Any
    options: dict[str, Any]  # arguments of `fit_and_score`

    def run(self) -> dict[str, Any]:
        """Fit and score the candidate on its own, with scikit-learn's code."""
        options = self.options | dict(zip(("train", "test"), self.split, strict=True))
        if self.is_lazy:
            options["scorer"] = adapt_to_lazy_data(options["scorer"])
        return fit_and_score(self.estimator, self.X, self.y, **options)

    def with_seeds(self) -> CandidateFit:
        """Return a copy in which scikit-learn's estimators get seeds from the global generator.

        In a task, they would otherwise draw from the worker's, which may belong to someone's job.
        """
        estimator = self._configure(self.parameters)
        parameters = estimator.get_params()
        seeds = {}
        for name, value in parameters.items():
            step, _, parameter = name.rpartition("__")
            is_unseeded = parameter == "random_state" and value is None
            if is_unseeded and _uses_global_generator(type(parameters.get(step, estimator))):
                seeds[name] = check_random_state(None).randint(np.iinfo(np.int32).max)
        return replace(self, options=self.options | {"parameters": self.parameters | seeds})

    def raise_error(self) -> None:
        """Repeat a failed fit with ``error_score="raise"``, to raise its original error."""
        replace(self, options=self.options | {"error_score": "raise"}).run()

    @property
    def is_lazy(self) -> bool:
        """Whether the features are computed block by block."""
        return open_rows(self.X).is_lazy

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
        """The row indices of the training set and of the test set."""
        train = as_indices(self.options["train"])
        test = as_indices(self.options["test"])
        # With sorted indices, each partition is read only once.
        if self.is_lazy:
            train = np.sort(train)
            test = np.sort(test)
        return train, test

    @property
    def may_share(self) -> bool:
        """Whether this fit may be run jointly with other fits, or reuse their transformed data.

        This mainly requires a built-in scorer, and that the caller does not ask for the fitted
        model.
        """
        options = self.options
        is_routed = get_config()["enable_metadata_routing"] and self.last_step
        return (
            is_standard_scorer(options["scorer"])
            and not options.get("return_estimator")
            and options["verbose"] <= 1  # at higher levels, each fit prints its result
            and not has_callbacks(options.get("caller"))
            and "steps" not in self.parameters
            # With metadata routing, we cannot tell from a parameter's name which pipeline step
            # should receive it.
            and not (is_routed and (options["fit_params"] or options["score_params"]))
        )

    @property
    def is_linear(self) -> bool:
        """Whether the last step is a linear model that can be fitted jointly with others."""
        return bool(get_penalty_parameters(self.build_steps(self.parameters)[1]))

    @property
    def suits_a_task(self) -> bool:
        """Whether the candidate is from another library, and none of it has to run here."""
        estimator = self._configure(self.parameters)
        parameters = estimator.get_params().items()
        return not (
            takes_lazy_data(estimator)
            or self.is_lazy
            or has_callbacks(self.options.get("caller"))
            or any(name.endswith("callbacks") and value for name, value in parameters)
        )

    @property
    def last_step(self) -> str:
        """The parameter prefix of a pipeline's last step, or "" for a plain estimator."""
        return f"{self.estimator.steps[-1][0]}__" if type(self.estimator) is Pipeline else ""

    def split_parameters(self, *names: str) -> tuple[dict[str, Any], dict[str, Any]]:
        """Split the candidate's parameters into those of the pipeline's last step and the rest.

        The first dict has the step's prefix removed from its keys. If ``names`` are given, it holds
        only those parameters, and the step's other parameters go into the second dict.
        """
        own = {
            name.removeprefix(self.last_step): value
            for name, value in self.parameters.items()
            if name.startswith(self.last_step)
            and (not names or name.removeprefix(self.last_step) in names)
        }
        others = self.parameters.keys() - {self.last_step + name for name in own}
        return own, {name: self.parameters[name] for name in sorted(others)}

    def build_steps(self, parameters: Mapping[str, Any]) -> tuple[list[Any], Any]:
        """Clone the estimator with ``parameters``, and return its transformers and last step."""
        estimator = self._configure(parameters)
        *steps, (_, last) = estimator.steps if type(estimator) is Pipeline else [("", estimator)]
        return [step for step in steps if step[1] not in (None, "passthrough")], last

    def describe(self) -> list[Any]:
        """Return everything that determines the result of this fit, except the data."""
        estimator = self._configure(self.parameters)
        scorer = self.options["scorer"]
        ignored = ("callbacks", "checkpoint", "runtime")
        given = sorted(estimator.get_params().items())
        settings = [(name, v) for name, v in given if name.rpartition("__")[2] not in ignored]
        return [type(estimator), settings, get_scorers(scorer) or scorer, *self.split]

    def _configure(self, parameters: Mapping[str, Any]) -> Any:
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
        scored = {"test_scores": (self.X.test, test)}
        if self.options["return_train_score"]:
            scored["train_scores"] = self.X.scored_train, train
        scorer = self.options["scorer"]
        error_score = self.options["error_score"]
        model = self._configure(self.parameters)
        result: dict[str, Any] = {"fit_error": None, "n_test_samples": len(test)}

        started_s = time.perf_counter()
        X, y, params = self._select_arguments(self.X.train, train, "fit_params")
        try:
            model.fit(X, y, **params)
        except Exception:
            if error_score == "raise":
                raise
            result["fit_error"] = traceback.format_exc()
        fitted_s = time.perf_counter()

        for name, (features, rows) in scored.items():
            if result["fit_error"]:
                result[name] = dict.fromkeys(get_scorers(scorer) or (), error_score) or error_score
            else:
                X, y, params = self._select_arguments(features, rows, "score_params")
                adapted = adapt_to_lazy_data(scorer) if self.is_lazy else scorer
                result[name] = score_fitted(model, X, y, adapted, params, error_score)
        result["fit_time"] = fitted_s - started_s
        result["score_time"] = time.perf_counter() - fitted_s
        return result

    def _select_arguments(
        self, features: Any, rows: NDArray[np.intp], option: str
    ) -> tuple[Any, Any, dict[str, Any]]:
        # A model such as ``Ridge(copy_X=False)`` overwrites its input.
        X = features if self.is_lazy else deepcopy(features)
        params = index_metadata(range(self.n_rows), self.options[option] or {}, rows)
        return X, select_target(self.y, rows), params


@dataclass(eq=False)
class _Batch:
    """A batch of calls submitted by joblib, and its results once they are available."""

    batch: Any
    finish: Callable[[Any], None]
    results: list[Any] | None = None

    @property
    def fit(self) -> CandidateFit | None:
        """The fit that this job runs, or None if the job is not a single fit of a search."""
        (function, rows, options), *others = self.batch.items
        if others or not is_fit_and_score(function):
            return None
        estimator, X, y = rows
        return CandidateFit(estimator, X, y, options)


class SharedPasses(ParallelBackendBase):
    """A joblib backend that runs the fits of a search together; see `GridSearchCV`."""

    uses_threads = supports_sharedmem = True
    # Zero marks an unset n_jobs. The joblib backend that runs the separate fits then applies its
    # own default.
    default_n_jobs = 0

    def __init__(self, store: ResultStore | None = None, **options: Any) -> None:
        super().__init__(**options)
        self._store = store
        self._fallback_backend = active_backend()
        self._waiting: list[_Batch] = []
        # The results that an interrupted search has left. Their fits stay in their groups, since
        # the last digits of a joint fit depend on its members.
        self._stored: dict[_Batch, dict[str, Any]] = {}
        self._n_jobs: int | None = None
        # If all fits of the latest batch failed, this is the first fit; otherwise it is None.
        self.failed: CandidateFit | None = None

    def effective_n_jobs(self, n_jobs: int | None) -> int:
        """Return a large number, so that joblib submits all fits before the first one runs."""
        return _N_JOBS

    def configure(self, n_jobs: int = 1, parallel: Any = None, **options: Any) -> int:
        """Record the settings of the `Parallel` call that is about to use this backend."""
        self.parallel = parallel
        self._n_jobs = n_jobs or None
        return _N_JOBS

    def submit(self, func: Any, callback: Any = None) -> _Batch:
        """Queue a job. Nothing runs until joblib asks for the first result."""
        self._waiting.append(_Batch(func, callback))
        return self._waiting[-1]

    def retrieve_result(self, out: _Batch, timeout: float | None = None) -> list[Any]:
        """Return the results of a job, first running all queued jobs if necessary."""
        if out.results is None:
            waiting = self._waiting
            self._waiting = []
            try:
                self._run(waiting)
            except BaseException:
                # The jobs would otherwise keep the data alive until the next garbage collection.
                for job in waiting:
                    vars(job).clear()
                raise
        out.results = out.results or out.batch()
        out.finish(out)
        results = out.results
        # joblib and the job form a reference cycle, which would keep the data alive.
        vars(out).clear()
        return results

    def _run(self, jobs: list[_Batch]) -> None:
        """Run the jobs, sharing as much work between them as possible.

        Linear models that can be fitted jointly go first, then candidates that can reuse the same
        transformed data. The remaining fits run separately.
        """
        fits = {job: fit for job in jobs if (fit := job.fit) is not None}
        self._stored = {}
        if self._store is not None:
            for job, fit in fits.items():
                if (result := self._store.read(fit.describe())) is not None:
                    self._stored[job] = result
        with parallel_config(backend=self._fallback_backend):
            sharing = {job: fit for job, fit in fits.items() if fit.may_share}
            self._run_together(sharing)
            for group in _group_fits(sharing, by_split=True):
                if not self._are_stored(group):
                    self._run_split({job: fits[job] for job in group})
            self._run_separately(fits)
        have_failed = [bool(job.results and job.results[0]["fit_error"]) for job in fits]
        self.failed = next(iter(fits.values())) if fits and all(have_failed) else None

    def _run_split(self, fits: Mapping[_Batch, CandidateFit]) -> None:
        """Run fits that have the same split and transformers, if they have work to share."""
        with ExitStack() as stack:
            if shared := transform_once([*fits.values()], stack):
                last_steps = dict(zip(fits, shared, strict=True))
                self._run_together(join_features(last_steps))
                self._run_separately(last_steps)

    def _run_together(self, fits: Mapping[_Batch, CandidateFit]) -> None:
        linear = {job: fit for job, fit in fits.items() if job.results is None and fit.is_linear}
        for group in _group_fits(linear, *_PENALTIES):
            if self._are_stored(group):
                self._adopt_stored(group)
            elif results := fit_together([fits[job] for job in group]):
                by_job = dict(zip(group, results, strict=True))
                missing = [job for job in group if job not in self._stored]
                self._finish(missing, [by_job[job] for job in missing])
                self._adopt_stored(group)

    def _are_stored(self, jobs: Iterable[_Batch]) -> bool:
        return all(job in self._stored for job in jobs)

    def _adopt_stored(self, jobs: Iterable[_Batch]) -> None:
        for job in jobs:
            if job in self._stored:
                job.results = [self._stored.pop(job)]

    def _run_separately(self, fits: Mapping[_Batch, CandidateFit]) -> None:
        """Run each unfinished fit by itself.

        Fits of other libraries' estimators become tasks if there is a cluster. This package's own
        estimators are driven from this process, and spread their work over the cluster themselves.
        """
        self._adopt_stored(fits)
        may_use_tasks = self._n_jobs != 1 and not is_in_task() and cluster_client() is not None
        suitable = {job: fit for job, fit in fits.items() if may_use_tasks and fit.suits_a_task}
        if suitable:
            # Finished fits draw their seeds too, so that a resumed search draws the same ones.
            seeded = {job: fit.with_seeds() for job, fit in suitable.items()}
            as_tasks = [job for job in seeded if job.results is None]
            for number, result in run_as_tasks([seeded[job] for job in as_tasks]):
                self._finish([as_tasks[number]], [result])
        pending = [job for job in fits if job.results is None]
        # Lazy data requires threads: other processes have no Dask client, and each would receive a
        # copy of the cached data. A driver on a worker is not allowed to start processes.
        if current_driver() or any(fits[job].is_lazy for job in pending):
            # The context holds the current client, and joblib's threads do not inherit it.
            calls = [delayed(copy_context().run)(fits[job].run) for job in pending]
            run = Parallel(self._n_jobs, return_as="generator", require="sharedmem")
        else:
            calls = [delayed(fits[job].run)() for job in pending]
            run = Parallel(self._n_jobs, return_as="generator")
        self._finish(pending, run(calls))

    def _finish(self, jobs: Sequence[_Batch], results: Any) -> None:
        for job, result in zip(jobs, results, strict=True):
            if (driver := current_driver()) is not None:
                driver.record_progress()
            job.results = [result]
            if self._store is not None and (fit := job.fit) and not result["fit_error"]:
                self._store.write(fit.describe(), result)


register_parallel_backend("dask_dml", SharedPasses)


def _uses_global_generator(cls: type) -> bool:
    """Whether a class's ``random_state`` is scikit-learn's. For LightGBM, None is a fixed seed."""
    bases = (base for base in cls.__mro__ if base.__module__.startswith("sklearn."))
    return any("random_state" in signature(base).parameters for base in bases)


def run_as_tasks(fits: Sequence[CandidateFit]) -> Iterator[tuple[int, dict[str, Any]]]:
    """Run fits on the current cluster, and yield the index and result of each as it finishes.

    Nothing is yielded for a task that fails. The caller runs those fits in this process, which
    helps if the workers cannot import the estimator, for example.
    """
    with using_cluster() as client, ExitStack() as stack:
        assert client is not None
        shared: dict[int, Future[Any]] = {}

        def submit(key: Hashable, function: Callable[..., Any], *arguments: Any) -> Future[Any]:
            call = pack_call(function, arguments, Future)
            future: Future[Any] = client.submit(*call, key=key, pure=False)
            stack.callback(future.release)
            return future

        def share(value: Any) -> Any:
            """Send a value that many fits need only once, as a task that Dask can repeat."""
            if id(value) not in shared:
                shared[id(value)] = submit(
                    key_about("search-data", "the data of the search"), unchanged, value
                )
            return shared[id(value)]

        numbers = {}
        # Dask warns about large tasks, but the data is in this process and has to be sent somehow.
        with dask.config.set({"distributed.admin.large-graph-warning-threshold": "1 PB"}):
            try:
                for number, fit in enumerate(fits):
                    large = {name: share(fit.options[name]) for name in _LARGE_OPTIONS}
                    sent = replace(fit, X=share(fit.X), y=share(fit.y), options=fit.options | large)
                    key = key_about("search-fit", fit.name)
                    numbers[submit(key, _run_in_task, sent, get_config())] = number
            except (pickle.PicklingError, TypeError) as error:
                logger.warning(
                    "the search runs in this process, as it cannot be pickled: %s", error
                )
                return
        completed = as_completed(numbers, loop=client.loop)
        for _ in numbers:
            future = client.sync(anext, completed)  # Unlike `next`, this has the scope's deadline.
            if (driver := current_driver()) is not None:
                driver.record_progress()
            number = numbers[future]
            try:
                # If the result has been lost meanwhile, this waits until Dask has it again.
                result, caught = future.result()
            except (KilledWorker, CancelledError, ClusterError):
                raise  # A fit that has killed workers might kill this process too.
            except Exception as error:  # noqa: BLE001 - the caller repeats the fit
                logger.info("%s failed on a worker, and runs here: %r", fits[number].name, error)
                continue
            future.release()  # Dask would otherwise repeat the fit if its worker were lost.
            for message, category in caught:
                warn_at_call_site(message, category)
            yield number, result


def _run_in_task(fit: CandidateFit, config: Mapping[str, Any]) -> tuple[dict[str, Any], list[Any]]:
    """Run a fit with the caller's scikit-learn configuration; return its result and warnings."""
    caught: list[Any] = []
    with config_context(**config), redirect_warnings(lambda *warning: caught.append(warning)):
        return fit.run(), caught


def _group_fits(
    fits: Mapping[_Batch, CandidateFit], *names: str, by_split: bool = False
) -> Iterator[list[_Batch]]:
    """Group the unfinished fits that differ only in the named parameters of the last step.

    Without ``names``, the fits of a group may differ in any parameter of the last step. With
    ``by_split``, they must also use the same split.
    """
    groups = defaultdict(list)
    for job, fit in fits.items():
        if job.results is None:
            rows = id(fit.X), id(fit.y), get_split_key(fit) if by_split else None
            others = fit.split_parameters(*names)[1]
            key: Hashable = *rows, *((name, id(value)) for name, value in others.items())
            groups[key].append(job)
    yield from groups.values()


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


def select_target(y: Any, rows: NDArray[np.intp]) -> Any:
    return None if y is None else safe_indexing(y, rows)


def join_features(fits: Mapping[_Batch, LastStepFit]) -> dict[_Batch, CandidateFit]:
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


def get_split_key(fit: CandidateFit) -> tuple[int, int]:
    return id(fit.options["train"]), id(fit.options["test"])


def _summed_metric(scorer: Any) -> str | None:
    """Return the scorer's name if it can be computed from sums over rows, and otherwise None.

    The name is "score" for a scorer that calls the estimator's own `score` method.
    """
    if is_passthrough_scorer(scorer):
        return "score"
    known = {repr(get_scorer(name)): name for name in SUMMED_SCORES if name != "score"}
    return known.get(repr(scorer))
