"""What the training loops of all tree ensembles share.

Trees are grown in batches, and each request to the workers builds the histograms of many nodes.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from dask_dml._engine.data_summary import DataSummary
from dask_dml._engine.executor import Executor
from dask_dml._engine.local_executor import LocalExecutor
from dask_dml._engine.query import Query, Step
from dask_dml._engine.solver import Solver, State
from dask_dml._math.matrix.sampling import rank_rows
from dask_dml._utils.serialization import Encoded, decode
from dask_dml._utils.typing import Array
from dask_dml.ensemble._block_state import EnsembleObjective, InitBlockState, StartTrees
from dask_dml.ensemble._grower import GrownTrees, TreeGrower, TreeParameters
from dask_dml.ensemble._predictor import Ensemble, Trees

if TYPE_CHECKING:  # Workers import this module, and do without scikit-learn.
    from dask_dml.core._run import Run

# One request to the workers builds at most this many bytes of histograms, unless one node has more.
# If memory is short, each thread of a worker may need three times as much, in order to add them up.
MAX_HISTOGRAM_BYTES = 2**24
# The smallest split gain typically shrinks by this factor from one tree to the next.
GAIN_DECAY = 0.92
# The arrays of the trees get room for those still to come, which takes no memory until it is used.
_MAX_GROWTH = 4.0
_ROOM_FOR_LARGER_TREES = 1.1


class TrainingSetup(NamedTuple):
    """What an estimator needs in order to create its solver."""

    summary: DataSummary
    initial: Ensemble  # the bins and, for a warm start, the trees and baseline of the previous fit
    seed: int
    run: Run
    has_holdout: bool = False  # whether the blocks know which rows are for validation


@dataclass(frozen=True, kw_only=True)
class EnsembleState(State):
    """State of an `EnsembleSolver` between two batches of trees."""

    trees: Trees
    baseline: Array  # raw prediction before the first tree, shape (K,)
    sums: Array  # for a forest, the last out-of-bag sums; empty for boosting
    curve: Array  # for boosting, see `_early_stopping`; empty for a forest


class _TreeAppender:
    """Appends trees without copying all earlier ones each time, which would take quadratic time.

    The results are views of longer arrays, of which only the unused ends are written to later.
    """

    def __init__(self) -> None:
        self._latest: Trees | None = None
        self._buffers: dict[str, NDArray[Any]] = {}  # which begin with the arrays of `_latest`

    def append(self, trees: Trees, added: Trees, max_trees: int) -> Trees:
        """Return ``trees`` followed by the ``added`` ones. The fit ends at ``max_trees``."""
        if not len(trees):
            return added
        if trees is not self._latest:
            self._buffers = trees.arrays
        arrays = added.arrays
        # The indices of the added trees move past the nodes and bitsets of the others.
        arrays["roots"] = added.roots + np.array([len(trees.columns), 0])
        arrays["children"] = added.children + len(trees.columns)
        arrays["rules"] = added.rules + len(trees.words)
        growth = _ROOM_FOR_LARGER_TREES * min(max_trees / (len(trees) + len(added)), _MAX_GROWTH)
        joined = {
            name: self._extend(name, len(getattr(trees, name)), rows, growth)
            for name, rows in arrays.items()
        }
        self._latest = Trees(**joined)
        return self._latest

    def _extend(self, name: str, start: int, rows: NDArray[Any], growth: float) -> NDArray[Any]:
        """Write ``rows`` to a buffer from ``start`` on, and return the buffer up to their end."""
        buffer = self._buffers[name]
        stop = start + len(rows)
        if stop > len(buffer):
            self._buffers[name] = np.empty((int(growth * stop), *rows.shape[1:]), rows.dtype)
            self._buffers[name][:start] = buffer[:start]
        self._buffers[name][start:stop] = rows
        return self._buffers[name][:stop]


class EnsembleSolver(Solver[EnsembleState]):
    """Base class for solvers that grow an ensemble of ``max_iter`` iterations, batch by batch.

    A round of the fit is a whole batch, so checkpoints never fall inside one. The trees that are
    being grown are therefore kept here, and are no part of the state.
    """

    uses_blas = False
    _start_type: type[StartTrees] = StartTrees
    _trees_per_iteration = 1

    def __init__(
        self,
        setup: TrainingSetup,
        parameters: TreeParameters,
        init_step: InitBlockState,
        max_iter: int,
    ) -> None:
        self.init_step = init_step
        self._parameters = parameters
        self._max_iter = max_iter
        self._initial = setup.initial
        self._seed = setup.seed
        self._appender = _TreeAppender()
        # Once memory has been short, the blocks take turns for the rest of the fit.
        self._grows_locally = _can_grow_locally(setup.run.executor)
        self._grower: TreeGrower | None = None
        # The query that started the current batch, which a block repeats if it has lost its state.
        self._start: StartTrees | None = None
        # The most recently finished trees, whose leaf values the blocks add to their predictions.
        self._last: GrownTrees | None = None

    def restore(self, stored: Encoded) -> EnsembleState:
        classes = {cls.__name__: cls for cls in (EnsembleState, Trees)}
        state: EnsembleState = decode(stored, classes.__getitem__)
        initial = self.start()
        if state.baseline.shape != initial.baseline.shape:
            raise ValueError(f"the baseline has shape {state.baseline.shape}")
        if len(state.trees):  # A refit may have none yet.
            state.trees.check(self._parameters.layout, len(state.baseline))
        return state

    def steps(self, state: EnsembleState) -> list[Step]:
        return [self.init_step]

    def start_trees(self, state: EnsembleState) -> StartTrees:
        """Return the query that brings the blocks up to ``state``, and starts the next batch."""
        objective: Any = self._get_objective(state)
        return self._start_type(objective, len(state.trees), state.trees, self._last)

    def ask(self, state: EnsembleState) -> Query[Any]:
        """Ask to start a batch of trees or, while one is growing, for its next histograms."""
        if self._grower is None or self._start is None:
            self._start = self.start_trees(state)  # the `StartTrees` query for this state
            return self._start
        return self._ask_to_grow(self._start, self._grower)

    def _get_objective(self, state: EnsembleState) -> EnsembleObjective:
        """Return what the blocks need to know about the next batch of trees."""
        raise NotImplementedError

    def _ask_to_grow(self, start: StartTrees, grower: TreeGrower) -> Query[Any]:
        """Return the next query for the trees that are growing."""
        raise NotImplementedError

    def _make_grower(
        self, trees: Trees, n_trees: int, final_fraction: float, n_values: int, max_value: float
    ) -> TreeGrower:
        """Create the grower of the ``n_trees`` trees that follow ``trees``; see `TreeGrower`."""
        expected_min_gain = GAIN_DECAY * trees.last_min_gain
        limits = self._parameters.get_limits(expected_min_gain, final_fraction)
        paths = self._hash_trees(len(trees), n_trees)
        return TreeGrower(self._parameters, limits, paths, n_values=n_values, max_value=max_value)

    def _hash_trees(self, first: int, n_trees: int) -> NDArray[np.uint64]:
        """Return the `Node.path` of the roots of some consecutive trees."""
        return rank_rows(np.arange(first, first + n_trees), self._seed)

    def _add_batch(self, state: EnsembleState, trees: Trees, grown: GrownTrees) -> EnsembleState:
        """Add finished trees. The next query tells the blocks about them, and ends the round."""
        self._grower = None
        self._last = grown
        return replace(state, trees=self._append_trees(state, trees), is_between=True)

    def _append_trees(self, state: EnsembleState, added: Trees) -> Trees:
        return self._appender.append(state.trees, added, self._max_iter * self._trees_per_iteration)


def _can_grow_locally(executor: Executor) -> bool:
    """Whether `LocalGrowth` may be tried. An executor that wraps another must see every request."""
    return isinstance(executor, LocalExecutor) and not executor.source.columns.is_owned
