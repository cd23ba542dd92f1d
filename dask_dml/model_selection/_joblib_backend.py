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

from collections import defaultdict
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from contextvars import copy_context
from dataclasses import dataclass
from typing import Any

from joblib import ParallelBackendBase, parallel_config, register_parallel_backend
from sklearn.utils.parallel import Parallel, delayed

from dask_dml._compat.joblib import active_backend
from dask_dml._compat.sklearn import (
    is_fit_and_score,
)
from dask_dml._engine.job_context import current_driver
from dask_dml._supervision.client import cluster_client, is_in_task
from dask_dml.model_selection._cache import ResultStore
from dask_dml.model_selection._candidate_fits import (
    CandidateFit,
    get_split_key,
)
from dask_dml.model_selection._fit_tasks import run_as_tasks
from dask_dml.model_selection._shared_work import fit_together, join_features, transform_once

# The backend reports this large number of workers, so that joblib submits the fits of a search
# without waiting for any result.
_N_JOBS = 1000
# Linear models can be fitted jointly if they differ only in these parameters.
_PENALTIES = ("C", "alpha", "l1_ratio")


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
