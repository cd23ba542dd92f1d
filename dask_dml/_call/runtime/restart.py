"""What a fit does when a worker proves faulty: it starts again without that worker.

Anything may have been derived from the wrong answers: bins, class weights, the choice of solver.
The whole call is therefore repeated, and no model needs to know about it. The call's scope has the
event that names the worker, which keeps it out of the next attempt; see `list_faulty_workers`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from functools import partial
from itertools import tee
from typing import Any, TypeVar

import numpy as np
from sklearn.utils import check_random_state

from dask_dml._call.monitoring.history import History
from dask_dml._call.runtime.study import get_site
from dask_dml._call.runtime.supervision import open_scope
from dask_dml._engine.executor import Executor
from dask_dml._engine.miscalculation import MiscalculationError
from dask_dml._utils.context import set_within
from dask_dml.errors import ClusterError, FitError

T = TypeVar("T")
_Generator = np.random.RandomState | np.random.Generator

# Dask's asyncio tasks hold on to their context, so the estimator itself would be kept alive.
_estimator_id: ContextVar[int | None] = ContextVar("restartable_estimator_id", default=None)


def call_with_restarts(estimator: object, fit: Callable[[], T]) -> T:
    """Call a function that fits an estimator, and call it again whenever a worker proves faulty.

    Each attempt starts from the same attributes of the estimator, and the same random states. If
    calls on the same estimator are nested, only the outermost one is repeated.
    """
    if _estimator_id.get() == id(estimator):
        return fit()
    attributes = vars(estimator)
    attributes_before = dict(attributes)
    rewinds = list(map(_save_generator, _iter_generators(attributes.values())))
    cv = attributes.get("cv")
    # Each attempt must see all splits of ``cv=splitter.split(X)``, which can be read only once.
    splits = cv if isinstance(cv, Iterator) else None
    with open_scope(estimator), set_within(_estimator_id, id(estimator)):
        while True:
            if splits is not None:
                attributes["cv"], splits = tee(splits)
            try:
                return fit()
            except MiscalculationError as error:
                attributes.clear()
                attributes.update(attributes_before)
                if get_site() is not None and not error.is_fatal:
                    error.make_fatal("One site cannot start again alone: replace that worker")
                if error.is_fatal:
                    raise
                for rewind in rewinds:
                    rewind()
            finally:
                if splits is not None:
                    attributes["cv"] = cv


def _iter_generators(attributes: Iterable[Any]) -> Iterator[_Generator]:
    """Yield the random generators among an estimator's attributes, and those of its splitters."""
    for attribute in attributes:
        is_random_splitter = hasattr(attribute, "split") and hasattr(attribute, "random_state")
        source = attribute.random_state if is_random_splitter else attribute
        if isinstance(source, _Generator):
            yield source
        elif is_random_splitter and source is None:
            yield check_random_state(None)  # NumPy's global generator


def _save_generator(generator: _Generator) -> Callable[[], None]:
    """Return a function that puts a random generator back into its present state."""
    if isinstance(generator, np.random.RandomState):
        return partial(generator.set_state, generator.get_state(legacy=False))
    return partial(setattr, generator.bit_generator, "state", generator.bit_generator.state)


@contextmanager
def finishing_run(executor: Executor, history: History) -> Iterator[None]:
    """Check the last answers of a run, also if it ends in an error that they may have caused."""
    try:
        yield
    except (MiscalculationError, ClusterError):
        raise
    except Exception as error:
        if isinstance(error, FitError) and error.worker:
            raise  # It already names the worker that has failed.
        # The error may blame the data or the settings for what a faulty worker has done.
        with suppress(ClusterError, OSError):
            executor.finish_run()  # In that case, this raises MiscalculationError instead.
        raise
    history.audits, faults = executor.finish_run()
    history.add_faults(faults, number=-1)  # No round's row or callback has told of them.
