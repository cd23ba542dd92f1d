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

from abc import abstractmethod
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from typing import Any

from joblib import ParallelBackendBase, parallel_config, register_parallel_backend

from dask_dml._call.monitoring.leaderboard import Leaderboard
from dask_dml._call.monitoring.stages import call_as_candidate, report_stage
from dask_dml._call.runtime.study import get_site
from dask_dml._engine.job_context import current_driver
from dask_dml._faults.client import cluster_client, is_in_task
from dask_dml._utils.compat.joblib import active_backend
from dask_dml._utils.compat.sklearn import is_fit_and_score, with_errors_raised
from dask_dml._utils.objects import without_none
from dask_dml.model_selection._candidate_fits import CandidateFit, get_split_key
from dask_dml.model_selection._fit_tasks import run_as_tasks, run_with_joblib
from dask_dml.model_selection._result_store import ResultStore
from dask_dml.model_selection._shared_work import fit_together, on_one_matrix, transform_once

# The backend reports this large number of workers, so that joblib submits the fits of a search
# without waiting for any result.
_N_JOBS = 1000
# Linear models can be fitted jointly if they differ only in these parameters.
_PENALTIES = ("C", "alpha", "l1_ratio")


@dataclass(eq=False)
class _Batch:
    """A batch of calls submitted by joblib, and its results once they are available."""

    calls: Any
    finish: Callable[[Any], None]
    results: list[Any] | None = None
    index: tuple[int, int] | None = None  # of its candidate on the leaderboard, and of its fold

    @property
    def fit(self) -> CandidateFit | None:
        """The fit that this batch runs, or None if the batch is not a single fit of a search."""
        (function, arguments, options), *others = self.calls.items
        if others or not is_fit_and_score(function):
            return None
        estimator, X, y = arguments
        return CandidateFit(estimator, X, y, options)

    @property
    def has_failed(self) -> bool:
        """Whether the batch's fit has ended with an error."""
        return bool(self.results and self.results[0]["fit_error"])


class _CollectingBackend(ParallelBackendBase):
    """A joblib backend that collects all calls before it runs any, and reports their progress."""

    uses_threads = True
    supports_sharedmem = True
    # Zero marks an unset n_jobs. The joblib backend that runs the separate fits then applies its
    # own default.
    default_n_jobs = 0

    def __init__(self, **options: Any) -> None:
        super().__init__(**options)
        outer = active_backend()
        self._fallback_backend: ParallelBackendBase = (
            outer._fallback_backend if isinstance(outer, _CollectingBackend) else outer
        )
        self._waiting: list[_Batch] = []
        self._n_jobs: int | None = None
        self._n_fits = 0
        self._n_finished = 0

    def effective_n_jobs(self, n_jobs: int | None) -> int:
        """Return a large number, so that joblib submits all fits before the first one runs."""
        return _N_JOBS

    def configure(self, n_jobs: int = 1, parallel: Any = None, **options: Any) -> int:
        """Record the settings of the `Parallel` call that is about to use this backend.

        Returns a huge number of workers, so that joblib submits all fits before it waits for one.
        """
        self.parallel = parallel
        self._n_jobs = n_jobs or None  # 0 is `default_n_jobs`: the user has not set it.
        return _N_JOBS

    def submit(self, func: Any, callback: Any = None) -> _Batch:
        """Queue a batch. Nothing runs until joblib asks for the first result."""
        self._waiting.append(_Batch(func, callback))
        return self._waiting[-1]

    def retrieve_result(self, out: _Batch, timeout: float | None = None) -> list[Any]:
        """Return the results of a batch, first running all queued batches if necessary."""
        if out.results is None:
            waiting = self._waiting
            self._waiting = []
            try:
                self._run(waiting)
            except BaseException:
                # The batches would keep the data alive until the next garbage collection.
                for batch in waiting:
                    vars(batch).clear()
                raise
        if not out.results:  # `_run` skips batches that are not fits of a search.
            out.results = out.calls()
        out.finish(out)  # joblib's callback
        results = out.results
        # joblib and the batch form a reference cycle, which would keep the data alive.
        vars(out).clear()
        return results

    @abstractmethod
    def _run(self, batches: list[_Batch]) -> None:
        """Run the batches, and pass their results to `_finish`."""

    def _finish(self, batches: Sequence[_Batch], results: Iterable[Any]) -> None:
        for batch, result in zip(batches, results, strict=True):
            self._finish_batch(batch, result)

    def _finish_batch(self, batch: _Batch, result: Any) -> None:
        if (driver := current_driver()) is not None:
            driver.record_progress()
        batch.results = [result]
        self._count_finished(1)

    def _count_finished(self, n_more: int) -> None:
        self._n_finished += n_more
        report_stage("fitting the folds", self._n_finished, self._n_fits)


class SharedPasses(_CollectingBackend):
    """A joblib backend that runs the fits of a search together; see `GridSearchCV`."""

    def __init__(
        self,
        store: ResultStore | None = None,
        leaderboard: Leaderboard | None = None,
        **options: Any,
    ) -> None:
        super().__init__(**options)
        self._store = store
        self._leaderboard = leaderboard
        self._keys: dict[_Batch, str] = {}  # of the results in the store
        # The results that an interrupted search has saved. These fits still take part in joint
        # fits, since leaving them out would change the last digits of the others' results.
        self._stored: dict[_Batch, dict[str, Any]] = {}
        # If all fits of the latest run failed, this is the first fit; otherwise it is None.
        self.failed: CandidateFit | None = None

    def _run(self, batches: list[_Batch]) -> None:
        """Run the batches, sharing as much work between them as possible.

        Linear models that can be fitted jointly go first, then candidates that can reuse the same
        transformed data. The remaining fits run separately, unless their results are stored. Each
        stage skips the batches to which an earlier one has given results.
        """
        fits = {batch: fit for batch in batches if (fit := batch.fit) is not None}
        if get_site() is not None:
            # Sites must fit in the same order, and a refusal must not pass for a bad candidate.
            self._n_jobs = 1
            for fit in fits.values():
                fit.options.update(with_errors_raised(fit.options))
        self._stored = self._read_stored(fits)
        self._list_candidates(fits)
        for batch, result in self._stored.items():
            self._report_scores(batch, result)
        self._n_fits += len(fits)
        self._count_finished(len(self._stored))
        with parallel_config(backend=self._fallback_backend):
            sharing = {batch: fit for batch, fit in fits.items() if fit.may_share}
            self._run_together(sharing)
            for group in _group_fits(sharing, by_split=True):
                if not self._are_stored(group):
                    self._run_split({batch: fits[batch] for batch in group})
            self._run_separately(fits)
        have_all_failed = all(batch.has_failed for batch in fits)
        self.failed = next(iter(fits.values()), None) if have_all_failed else None

    def _list_candidates(self, fits: Mapping[_Batch, CandidateFit]) -> None:
        """Add the candidates to the leaderboard. Their fits come in the order of `cv_results_`."""
        if self._leaderboard is None:
            return
        for batch, fit in fits.items():
            if "split_progress" not in fit.options:  # A user's code has called `cross_validate`.
                continue
            fold, n_folds = fit.options["split_progress"]
            if fold == 0:
                self._leaderboard.add(fit.parameters, n_folds)
            batch.index = self._leaderboard.last_index, fold

    def _report_scores(self, batch: _Batch, result: Mapping[str, Any]) -> None:
        if self._leaderboard is not None and batch.index is not None:
            self._leaderboard.record(*batch.index, result["test_scores"], result["fit_error"])

    def _name_curve(self, batch: _Batch) -> str:
        """Return the name of a fit's curve on the dashboard, which shows only first folds."""
        if self._leaderboard is None or batch.index is None:
            return ""
        candidate, fold = batch.index
        return self._leaderboard.label(candidate) if fold == 0 else ""

    def _read_stored(self, fits: Mapping[_Batch, CandidateFit]) -> dict[_Batch, dict[str, Any]]:
        """Return the results that an interrupted search has saved for some of these fits."""
        if self._store is None:
            return {}
        # The keys are made now, since a user's code may change its variables when it runs.
        self._keys = {batch: self._store.make_key(fit.identify()) for batch, fit in fits.items()}
        results = {batch: self._store.read(key) for batch, key in self._keys.items()}
        return without_none(results)

    def _run_split(self, fits: Mapping[_Batch, CandidateFit]) -> None:
        """Run fits that have the same split and transformers, if they have work to share."""
        with ExitStack() as stack:
            if shared := transform_once(list(fits.values()), stack):
                last_steps = dict(zip(fits, shared, strict=True))
                self._run_together(on_one_matrix(last_steps))
                self._run_separately(last_steps)

    def _run_together(self, fits: Mapping[_Batch, CandidateFit]) -> None:
        """Jointly fit each group of linear models that differ only in their penalties.

        Batches that cannot be fitted in this way are left without results. If an interrupted search
        has stored only part of a group, the whole group is fitted again, so that the rest get the
        same results as without the interruption.
        """
        linear_fits = {
            batch: fit for batch, fit in fits.items() if batch.results is None and fit.is_linear
        }
        for group in _group_fits(linear_fits, _PENALTIES):
            if self._are_stored(group):
                self._adopt_stored(group)
            elif results := fit_together([fits[batch] for batch in group]):
                for batch, result in zip(group, results, strict=True):
                    if batch not in self._stored:
                        self._finish_batch(batch, result)
                self._adopt_stored(group)

    def _are_stored(self, batches: Iterable[_Batch]) -> bool:
        return all(batch in self._stored for batch in batches)

    def _adopt_stored(self, batches: Iterable[_Batch]) -> None:
        """Finish those batches whose results an interrupted search has stored."""
        for batch in batches:
            if batch in self._stored:
                batch.results = [self._stored.pop(batch)]

    def _run_separately(self, fits: Mapping[_Batch, CandidateFit]) -> None:
        """Run each unfinished fit by itself.

        Fits of other libraries' estimators become tasks if there is a cluster. This package's own
        estimators are driven from this process, and spread their work over the cluster themselves.
        A fit whose task has raised an error is repeated in this process.
        """
        self._adopt_stored(fits)
        may_use_tasks = self._n_jobs != 1 and not is_in_task() and cluster_client() is not None
        if may_use_tasks:
            self._run_on_cluster(fits)
        pending = [batch for batch in fits if batch.results is None]
        calls = [
            partial(call_as_candidate, self._name_curve(batch), fits[batch].run)
            for batch in pending
        ]
        is_lazy = any(fits[batch].is_lazy for batch in pending)
        self._finish(pending, run_with_joblib(calls, self._n_jobs, is_lazy))

    def _run_on_cluster(self, fits: Mapping[_Batch, CandidateFit]) -> None:
        """Run those of the unfinished fits that can be tasks."""
        suitable = [batch for batch, fit in fits.items() if fit.suits_a_task]
        if not suitable:
            return
        # Finished fits draw their seeds too, so that a resumed search draws the same ones.
        seeded = {batch: fits[batch].with_seeds() for batch in suitable}
        pending = [batch for batch in suitable if batch.results is None]
        for number, result in run_as_tasks([seeded[batch] for batch in pending]):
            self._finish_batch(pending[number], result)

    def _finish_batch(self, batch: _Batch, result: dict[str, Any]) -> None:
        """Also store the result for resuming, unless the fit has failed."""
        super()._finish_batch(batch, result)
        self._report_scores(batch, result)
        if self._store is not None and batch in self._keys and not batch.has_failed:
            self._store.write(self._keys[batch], result)


register_parallel_backend("dask_dml", SharedPasses)


class CountedFolds(_CollectingBackend):
    """Runs and counts the folds of `cross_val_predict` on data in memory. They share no work."""

    def _run(self, batches: list[_Batch]) -> None:
        calls = []
        for batch in batches:
            ((function, arguments, options),) = batch.calls.items
            calls.append(partial(function, *arguments, **options))
        self._n_fits += len(calls)
        self._count_finished(0)
        with parallel_config(backend=self._fallback_backend):
            self._finish(batches, run_with_joblib(calls, self._n_jobs, is_lazy=False))


def _group_fits(
    fits: Mapping[_Batch, CandidateFit], names: Sequence[str] = (), *, by_split: bool = False
) -> Iterator[list[_Batch]]:
    """Group the unfinished fits that differ only in the named parameters of the last step.

    Without ``names``, the fits of a group may differ in any parameter of the last step. With
    ``by_split``, they must also use the same split.
    """
    groups = defaultdict(list)
    for batch, fit in fits.items():
        if batch.results is not None:
            continue
        _, other_parameters = fit.split_parameters(names)
        # Values are compared by identity, because they need not be hashable.
        parameter_ids = tuple((name, id(value)) for name, value in other_parameters.items())
        split_key = get_split_key(fit) if by_split else None
        groups[id(fit.X), id(fit.y), split_key, parameter_ids].append(batch)
    yield from groups.values()
