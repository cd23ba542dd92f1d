"""Runs the fits of other libraries' estimators as Dask tasks."""

from __future__ import annotations

import logging
import pickle
from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from concurrent.futures import CancelledError
from contextlib import ExitStack
from dataclasses import replace
from typing import Any

import dask
from distributed import Client, Future, KilledWorker, as_completed
from sklearn import config_context, get_config

from dask_dml._compat.stdlib import redirect_warnings
from dask_dml._engine.job_context import current_driver
from dask_dml._faults.scope import using_cluster
from dask_dml._partitions.compute import key_about
from dask_dml._partitions.dask_frames import unchanged
from dask_dml._utils.call_site import warn_at_call_site
from dask_dml._utils.packing import pack_call
from dask_dml.errors import ClusterError
from dask_dml.model_selection._candidate_fits import (
    CandidateFit,
)

logger = logging.getLogger(__name__)

# These options of `fit_and_score` grow with the number of samples, and many fits share them.
_LARGE_OPTIONS = ("train", "test", "fit_params", "score_params")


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
                result, caught_warnings = future.result()
            except (KilledWorker, CancelledError, ClusterError):
                raise  # A fit that has killed workers might kill this process too.
            except Exception as error:  # noqa: BLE001 - the caller repeats the fit
                logger.info("%s failed on a worker, and runs here: %r", fits[index].name, error)
                continue
            future.release()  # Dask would otherwise repeat the fit if its worker were lost.
            for message, category in caught_warnings:
                warn_at_call_site(message, category)
            yield index, result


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
    with dask.config.set({"distributed.admin.large-graph-warning-threshold": "1 PB"}):
        for index, fit in enumerate(fits):
            large_options = {name: send_once(fit.options[name]) for name in _LARGE_OPTIONS}
            sent_fit = replace(
                fit, X=send_once(fit.X), y=send_once(fit.y), options=fit.options | large_options
            )
            future = submit(key_about("search-fit", fit.name), _run_in_task, sent_fit, get_config())
            index_by_future[future] = index
    return index_by_future


def _run_in_task(fit: CandidateFit, config: Mapping[str, Any]) -> tuple[dict[str, Any], list[Any]]:
    """Run a fit with the caller's scikit-learn configuration; return its result and warnings."""
    caught: list[Any] = []
    with config_context(**config), redirect_warnings(lambda *warning: caught.append(warning)):
        return fit.run(), caught
