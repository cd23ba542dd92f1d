"""Runs the fits of a search as Dask tasks or with joblib, and brings back their warnings."""

from __future__ import annotations

import logging
import math
import pickle
from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from concurrent.futures import CancelledError
from contextlib import ExitStack
from contextvars import copy_context
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Generic, TypeVar

import joblib
from distributed import Client, Future, KilledWorker, as_completed
from sklearn import config_context, get_config
from sklearn.utils.parallel import Parallel, delayed

from dask_dml._data.collections.compute import key_about
from dask_dml._data.collections.dask_frames import unchanged
from dask_dml._engine.job_context import current_driver
from dask_dml._faults.scope import using_cluster
from dask_dml._faults.task_keys import SEARCH_FIT
from dask_dml._utils.call_site import relay_warning
from dask_dml._utils.compat.distributed import allow_sending
from dask_dml._utils.compat.joblib import active_backend
from dask_dml._utils.compat.stdlib import redirect_warnings
from dask_dml._utils.packing import pack_call
from dask_dml.errors import ClusterError
from dask_dml.model_selection._candidate_fits import (
    CandidateFit,
)

logger = logging.getLogger(__name__)
T = TypeVar("T")

# These options of `fit_and_score` grow with the number of samples, and many fits share them.
_LARGE_OPTIONS = ("train", "test", "fit_params", "score_params")


@dataclass(frozen=True)
class _Outcome(Generic[T]):
    """The result and the warnings of a call in another process."""

    result: T
    warnings: Sequence[tuple[str, type[Warning]]]

    def deliver(self) -> T:
        """Issue the warnings in this process, and return the result."""
        for message, category in self.warnings:
            relay_warning(message, category)
        return self.result


def _catch_warnings(call: Callable[[], T]) -> _Outcome[T]:
    caught: list[tuple[str, type[Warning]]] = []
    try:
        with redirect_warnings(lambda message, category: caught.append((message, category))):
            return _Outcome(call(), caught)
    except Exception as error:
        for message, category in caught:
            error.add_note(f"Before this error: {category.__name__}: {message}")
        raise


def run_with_joblib(
    calls: Sequence[Callable[[], T]], n_jobs: int | None, is_lazy: bool
) -> Iterator[T]:
    """Yield the results of calls, in order. ``is_lazy`` says whether any has lazy data."""
    return_as = "generator" if active_backend().supports_return_generator else "list"
    # Lazy data requires threads: other processes have no Dask client, and each would receive a
    # copy of the cached data. A driver on a worker is not allowed to start processes.
    if is_lazy or current_driver() or joblib.effective_n_jobs(n_jobs) == 1:
        # The context holds the current client, and joblib's threads do not inherit it.
        # scikit-learn's `Parallel` would have each thread reset the process's warning filters.
        config = get_config()
        tasks = [joblib.delayed(copy_context().run)(_call_with, config, call) for call in calls]
        pool = joblib.Parallel(n_jobs, return_as=return_as, prefer="threads", require="sharedmem")
        yield from pool(tasks)
    else:
        tasks = [delayed(_catch_warnings)(call) for call in calls]
        for outcome in Parallel(n_jobs, return_as=return_as)(tasks):
            yield outcome.deliver()


def run_as_tasks(fits: Sequence[CandidateFit]) -> Iterator[tuple[int, dict[str, Any]]]:
    """Run fits on the current cluster, and yield the index and result of each as it finishes.

    Nothing is yielded for a task that fails. The caller runs those fits in this process, which
    helps if the workers cannot import the estimator, for example.
    """
    with using_cluster() as client, ExitStack() as stack:
        assert client is not None
        try:
            index_by_future = _submit_fits(client, fits, stack)
        except (pickle.PicklingError, TypeError) as error:
            logger.warning("the search runs in this process, as it cannot be pickled: %s", error)
            return
        completed = as_completed(index_by_future, loop=client.loop)
        for _ in index_by_future:
            future = client.sync(anext, completed)  # Unlike `next`, this has the scope's deadline.
            if (driver := current_driver()) is not None:
                driver.record_progress()
            index = index_by_future[future]
            try:
                # If the result has been lost meanwhile, this waits until Dask has it again.
                outcome = future.result()
            except (KilledWorker, CancelledError, ClusterError):
                raise  # A fit that has killed workers might kill this process too.
            except Exception as error:  # noqa: BLE001 - the caller repeats the fit
                logger.info("%s failed on a worker, and runs here: %r", fits[index].name, error)
                continue
            future.release()  # Dask would otherwise repeat the fit if its worker were lost.
            yield index, outcome.deliver()


def _submit_fits(
    client: Client, fits: Sequence[CandidateFit], stack: ExitStack
) -> dict[Future[Any], int]:
    """Submit the fits, and map each future to its fit's index. ``stack`` releases all futures."""
    sent_by_id: dict[int, Future[Any]] = {}

    def submit(key: Hashable, function: Callable[..., Any], *arguments: object) -> Future[Any]:
        call = pack_call(function, arguments, Future)
        future: Future[Any] = client.submit(*call, key=key, pure=False)
        stack.callback(future.release)
        return future

    def send_once(value: object) -> Future[Any]:
        """Send a value that many fits need, as a task that Dask can repeat."""
        if id(value) not in sent_by_id:
            key = key_about("search-data", "the data of the search")
            sent_by_id[id(value)] = submit(key, unchanged, value)
        return sent_by_id[id(value)]

    index_by_future = {}
    # Dask warns about large tasks, but the data is in this process and has to be sent somehow.
    with allow_sending(math.inf):
        for index, fit in enumerate(fits):
            large_options = {name: send_once(fit.options[name]) for name in _LARGE_OPTIONS}
            sent_fit = replace(
                fit, X=send_once(fit.X), y=send_once(fit.y), options=fit.options | large_options
            )
            future = submit(key_about(SEARCH_FIT, fit.name), _run_in_task, sent_fit, get_config())
            index_by_future[future] = index
    return index_by_future


def _run_in_task(fit: CandidateFit, config: Mapping[str, Any]) -> _Outcome[dict[str, Any]]:
    return _catch_warnings(partial(_call_with, config, fit.run))


def _call_with(config: Mapping[str, Any], call: Callable[[], T]) -> T:
    """Make a call with the scikit-learn configuration of another thread."""
    with config_context(**config):
        return call()
