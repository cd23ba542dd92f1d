"""A backend of joblib for searches, whose fits share passes and encoded rows.

scikit-learn gives the fits of a search to joblib. `SharedPasses` sees all of them first:

- Linear models that differ in their penalties are fitted together, in the same passes.
- Other candidates that differ in the last step of a pipeline share the rows that the steps before
  have transformed.
"""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
from joblib import parallel_config, register_parallel_backend
from joblib.parallel import ParallelBackendBase, get_active_backend
from numpy.typing import NDArray
from sklearn.base import clone
from sklearn.metrics import get_scorer
from sklearn.metrics._scorer import _BaseScorer, _PassthroughScorer
from sklearn.model_selection._validation import _fit_and_score, _score
from sklearn.pipeline import Pipeline
from sklearn.utils import _safe_indexing
from sklearn.utils.parallel import Parallel, delayed
from sklearn.utils.validation import _check_method_params, _num_samples

from dask_dml.errors import DaskDMLError
from dask_dml.linear_model.searching import (
    SUMMED_SCORES,
    Split,
    penalties_of,
    search_penalties,
)
from dask_dml.model_selection.keeping import Results, keep_rows
from dask_dml.preprocessing import StandardScaler
from dask_dml.rows import open_rows

# joblib hands over the fits of a search as long as there are fewer than this many processes.
_N_JOBS = 1000
# Parameters by which linear models may differ that are fitted together.
_PENALTIES = ("C", "alpha", "l1_ratio")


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
        made = clone(self.estimator).set_params(**clone(parameters, safe=False))
        *steps, (_, last) = made.steps if type(made) is Pipeline else [("", made)]
        return [step for step in steps if step[1] not in (None, "passthrough")], last

    def describe(self) -> list[Any]:
        """Return what the result depends on, except the rows."""
        estimator = clone(self.estimator).set_params(**clone(self.parameters, safe=False))
        scorer, idle = self.options["scorer"], ("callbacks", "checkpoint", "runtime")
        given = sorted(estimator.get_params().items())
        settings = [(name, v) for name, v in given if name.rpartition("__")[2] not in idle]
        return [type(estimator), settings, getattr(scorer, "_scorers", scorer), *self.split]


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
            self._run_together(fits)
            for group in _divide(fits, by_split=True):
                with ExitStack() as stack:
                    if shared := _encode_once([fits[job] for job in group], stack):
                        encoded = dict(zip(group, shared, strict=True))
                        self._run_together(encoded)
                        self._run_separately(encoded)
            self._run_separately(fits)
        have_failed = [bool(job.results and job.results[0]["fit_error"]) for job in fits]
        self.failed = next(iter(fits.values())) if fits and all(have_failed) else None

    def _run_together(self, fits: Mapping[_Job, _Fit]) -> None:
        for group in _divide(fits, *_PENALTIES):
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
            rows = fit.X, fit.y, fit.options["train"] if by_split else None
            others = fit.divide_parameters(*names)[1]
            key: Hashable = *map(id, rows), *((name, id(value)) for name, value in others.items())
            groups[key].append(job)
    yield from groups.values()


def _fit_together(fits: Sequence[_Fit]) -> list[dict[str, Any]] | None:
    """Fit linear models that differ in their penalties alone, in shared passes.

    A `StandardScaler` that learns from the training rows of each split only changes the penalties,
    so that all splits share the scaled rows. None says that the models need separate fits, or that
    the splits do.
    """
    started_s, first, options = time.perf_counter(), fits[0], fits[0].options
    steps, last = first.open_steps(first.divide_parameters(*_PENALTIES)[1])
    candidates = {id(fit.options["parameters"]): fit for fit in fits}
    penalties = [fit.divide_parameters(*_PENALTIES)[0] for fit in candidates.values()]
    splits = {id(fit.options["train"]): fit.split for fit in fits}
    given, weight_name = options["fit_params"] or {}, f"{first.last_step}sample_weight"
    metric, score = _read_scorer(options)
    is_scaled = [type(step) for _, step in steps] == [StandardScaler]
    if (
        score is None
        or options["return_train_score"]
        or options.get("return_estimator")
        or hasattr(first.X, "owners")  # who keep their targets
        or not {*given} <= {weight_name}
        or not {name for each in penalties for name in each} <= {*penalties_of(last)}
        or not penalties_of(last)
        or len(fits) != len(candidates) * len(splits)
        or (steps and not (is_scaled and last.fit_intercept))
    ):
        return None
    models = [clone(last).set_params(checkpoint=None, **each) for each in penalties]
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
        of_split = scores[[*splits].index(id(fit.options["train"]))]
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
    named = Pipeline(steps).get_params().values() if steps else ()
    prefix, given = first.last_step, options["fit_params"] or {}
    if (
        len(fits) == 1
        or not (steps or penalties_of(last))
        # It transforms the rows that it learns from in another way than others.
        or any("TargetEncoder" in type(value).__name__ for value in named)
        or _read_scorer(options)[1] is None
        or options.get("return_estimator")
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


def _read_scorer(options: dict[str, Any]) -> tuple[str | None, Any]:
    """Return the score's name if it is a sum over rows, and a function that computes any score.

    The function is None if the scorer is the user's own, which may look at the features.
    """
    scorer = options["scorer"]
    scorers = getattr(scorer, "_scorers", {"": scorer})
    if not all(isinstance(each, _BaseScorer | _PassthroughScorer) for each in scorers.values()):
        return None, None
    is_weighted = (options["score_params"] or {}).get("sample_weight") is not None

    def score(fitted: Any, X: Any, y: Any, weight: Any) -> Any:
        weights = {"sample_weight": weight} if is_weighted else {}
        return _score(fitted, X, y, scorer, weights, options["error_score"])

    known = {repr(get_scorer(name)): name for name in SUMMED_SCORES if name != "score"}
    name = "score" if isinstance(scorer, _PassthroughScorer) else known.get(repr(scorer))
    is_fitted_weighted = any(v is not None for v in (options["fit_params"] or {}).values())
    return name if is_fitted_weighted == is_weighted else None, score
