"""Training and prediction for custom models, whose code must not depend on where it runs.

Built-in queries accept blocks in any storage format, and know which arrays are shared. Custom code
gets blocks in one format, whichever container the data came in, and cannot modify shared arrays.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from copy import copy, deepcopy
from dataclasses import dataclass, fields, is_dataclass, replace
from functools import partial
from typing import Any, Self, TypeVar, cast

import numpy as np
from numpy.typing import ArrayLike, NDArray
from sklearn.exceptions import ConvergenceWarning
from sklearn.utils.validation import check_is_fitted

from dask_dml._call.runtime.fit_identity import identify_fit
from dask_dml._call.runtime.restart import call_with_restarts
from dask_dml._data.collections.conversion import check_finite
from dask_dml._data.collections.dask_arrays import flatten_samples
from dask_dml._data.collections.dask_frames import as_predictions
from dask_dml._data.inputs.coordinates import check_coordinates
from dask_dml._data.inputs.rows import Rows, open_rows
from dask_dml._data.values.targets import TargetKind
from dask_dml._engine.data_summary import DataSummary, DataSummaryQuery
from dask_dml._engine.executor import Executor, RoundResult
from dask_dml._engine.query import A, Block, Query, QueryWrapper, Step, of_inner
from dask_dml._engine.solver import MAX_ITER, S, Solver
from dask_dml._engine.sums import rebuild_sequence
from dask_dml._math.matrix.operations import BlockMatrix, as_csr, is_csr, project_centered
from dask_dml._utils.call_site import warn_at_call_site
from dask_dml.core._divergence import SMALL_LOSS, has_diverged
from dask_dml.core._estimator import Estimator
from dask_dml.errors import DataError, FitError, IncompatibleError

T = TypeVar("T")

# A solver's objective may be that of a mini-batch, or one that it maximizes, so only a fit that has
# not converged and has grown it by this factor counts as diverged.
_MAX_GROWTH = 1e3


def train(
    estimator: Estimator,
    make_solver: Callable[[DataSummary], Solver[S]],
    X: object,
    y: object = None,
    sample_weight: object = None,
) -> S:
    """Run a solver on the data, and return its final state.

    This also sets the fitted attributes that are listed in `Estimator`, and `classes_` if the
    estimator inherits from scikit-learn's `ClassifierMixin`. It warns after `MAX_ITER`.

    Parameters
    ----------
    estimator : Estimator
        The estimator being fitted. It provides the runtime, callbacks and checkpoint location.
    make_solver : callable
        Creates the solver from a `DataSummary`, which includes the class labels, and the mean and
        variance of each feature.
    X : array-like, sparse matrix, dask array, dask DataFrame, Dataset, path or URL
        Features of shape (n, p), or samples of any shape, such as images of shape (n, c, h, w).
        Queries get float32 if X is float32 or float16, and float64 otherwise.
    y : array-like, dask array or Series of shape (n,) or (n, T), optional
        Numbers, or for a classifier, labels of any type.
    sample_weight : array-like, dask array or Series of shape (n,), optional

    Raises
    ------
    DataError
        If the data contains missing or infinite values. The message names the column.
    IncompatibleError
        If a query or step modifies its own fields or a block's arrays.
    ClusterError
        If the cluster cannot run a fit.
    FitError
        If the solver reaches `MAX_ITER` with a thousand times its first objective.

    Examples
    --------
    >>> import numpy as np
    >>> from dask_dml.core import CONVERGED, Estimator, Query, RunParameters, Solver, State
    >>> from dask_dml.core import train, with_parameters
    >>> class SumOfSquares(Query):
    ...     def __call__(self, block):
    ...         return np.sum(block.X**2)
    >>> class OneRound(Solver):
    ...     def start(self):
    ...         return State()
    ...     def ask(self, state):
    ...         return SumOfSquares()
    ...     def tell(self, state, query, answer):
    ...         return State(value=float(answer), n_iter=1, reason=CONVERGED)
    >>> @with_parameters
    ... class Model(RunParameters, Estimator):
    ...     pass
    >>> model = Model()
    >>> train(model, lambda summary: OneRound(), [[1.0], [2.0], [3.0]]).value
    14.0
    >>> model.n_iter_
    1
    """
    estimator._check_arguments()
    rows, block_format = open_samples(estimator, X, y, sample_weight)
    return call_with_restarts(estimator, lambda: _train(estimator, make_solver, rows, block_format))


def _train(
    estimator: Estimator,
    make_solver: Callable[[DataSummary], Solver[S]],
    rows: Rows,
    block_format: BlockFormat,
) -> S:
    with estimator._open_run(rows, inputs={"the form of X": block_format}) as run:
        summary = run.summarize(DataSummaryQuery(estimator._target_kind, run.source.feature_names))
        solver = make_solver(summary.total)
        if run.checkpoints is not None and estimator.checkpoint is not None:
            # The solver holds whatever else the user's `fit` was given.
            run.checkpoints.check_identity(identify_fit(estimator, {"its solver": solver}))
        spec = run.describe(type(estimator).__name__)
        guarded = replace(run, executor=_GuardedExecutor(run.executor, block_format))
        state, passes = guarded.train(solver, spec, summary)
        if state.reason == MAX_ITER:
            _refuse_divergence(estimator, run.history.frame()["objective"])
    if state.reason == MAX_ITER:
        message = f"{type(estimator).__name__} has not converged in {state.n_iter} iterations"
        warn_at_call_site(f"{message}: allow more, or raise the tolerance", ConvergenceWarning)
    estimator.n_iter_ = state.n_iter
    estimator.n_passes_ = passes
    estimator.sample_shape_ = block_format.shape or (estimator.n_features_in_,)
    if estimator._target_kind is TargetKind.CLASSES:
        estimator.classes_ = summary.total.classes
    return state


def _refuse_divergence(estimator: Estimator, objectives: Iterable[float]) -> None:
    """Raise if the last objective is far above the first. Rounds without one have NaN."""
    known = [value for value in objectives if not np.isnan(value)]
    if known and has_diverged(known[-1], known[0], _MAX_GROWTH, floor=SMALL_LOSS):
        raise FitError(
            f"{type(estimator).__name__} has diverged: its objective went from {known[0]:.4g} to "
            f"{known[-1]:.4g}. Scale the features, or let the solver take shorter steps. If it "
            "maximizes, negate the value of its state"
        )


def ask(
    estimator: Estimator,
    query: Query[A],
    X: object,
    y: object = None,
    sample_weight: object = None,
    steps: Sequence[Step] = (),
) -> A:
    """Evaluate a query on every block of the data, and return the sum of the results.

    The query runs on the runtime of ``estimator``, which must be fitted. The ``steps`` are run on
    every block first. See `train` for the accepted inputs.

    Examples
    --------
    >>> from dask_dml.core import Query, ask
    >>> from dask_dml.linear_model import LogisticRegression
    >>> class ColumnTotals(Query):
    ...     def __call__(self, block):
    ...         return block.X.sum(axis=0)
    >>> X, y = [[0.0], [1.0], [2.0], [3.0]], [0, 1, 0, 1]
    >>> model = LogisticRegression().fit(X, y)
    >>> ask(model, ColumnTotals(), X, y).tolist()
    [6.0]
    """
    rows, block_format = open_samples(estimator, X, y, sample_weight)
    check_sample_shape(estimator, block_format)
    check_coordinates(estimator, X)
    guarded = [_GuardedStep(step, block_format) for step in steps]
    return estimator._run_query(
        _GuardedQuery(query, block_format), rows.X, rows.y, rows.sample_weight, steps=guarded
    )


def map_rows(
    estimator: Estimator, function: Callable[[Any], Any], X: object, meta: ArrayLike | None = None
) -> Any:
    """Apply a function to each block of samples, as a model's `predict` or `transform` does.

    Parameters
    ----------
    estimator : Estimator
        A fitted estimator. X must have the features that it was fitted on.
    function : callable
        Takes n samples, in the format of ``Block.X``, and returns an array with n rows.
    X : see `train`
    meta : ndarray, optional
        An example of the function's result. By default, the function is called on a sample of
        zeros to find the dtype and the shape.

    Returns
    -------
    ndarray, dask array or dask Series
        The result is lazy if X is. One value for each row of a dask DataFrame gives a Series.

    Raises
    ------
    DataError
        If X is not finite, or has other features or samples of another shape than in training.

    Examples
    --------
    >>> import dask.array as da
    >>> from dask_dml.cluster import KMeans
    >>> from dask_dml.core import map_rows
    >>> model = KMeans(1).fit([[0.0, 0.0], [2.0, 2.0]])
    >>> center = model.cluster_centers_[0]
    >>> offsets = map_rows(model, lambda X: X - center, da.zeros((4, 2), chunks=2))
    >>> offsets.shape, offsets[0].compute().tolist()
    ((4, 2), [-1.0, -1.0])
    """
    rows, block_format = open_samples(estimator, X)
    check_sample_shape(estimator, block_format)
    check_coordinates(estimator, X)
    if meta is None:
        zeros = np.zeros((1, estimator.n_features_in_), rows.dtype)
        with np.errstate(all="ignore"):
            meta = function(block_format.features(zeros))
    empty_result = np.asarray(meta)[:0]
    names = estimator._feature_schema.display_names
    apply = partial(_apply, function, block_format, empty_result, names)
    mapped = estimator._map_rows(apply, rows.X, empty_result.dtype, empty_result.shape[1:])
    return as_predictions(mapped, estimator)


def _apply(
    function: Callable[[BlockMatrix], BlockMatrix],
    block_format: BlockFormat,
    empty_result: NDArray[np.generic],
    names: Sequence[str],
    X: BlockMatrix,
) -> BlockMatrix:
    """Call the user's function on a block, unless the block has no rows."""
    if not X.shape[0]:
        return empty_result
    zeros = np.zeros(len(names))
    with np.errstate(invalid="ignore"):  # A row times zeros is finite only if all its values are.
        check_finite(project_centered(X, vectors=zeros[None], mean=zeros), X, names)
    return function(block_format.features(X))


@dataclass(frozen=True)
class BlockFormat:
    """Converts blocks from the way that they are stored to the way that custom code gets them."""

    shape: tuple[int, ...]  # the shape of a sample if it has several dimensions, and otherwise ()
    has_target: bool

    def features(self, X: BlockMatrix) -> BlockMatrix:
        """Return a block's samples as read-only floats of their original shape."""
        if is_csr(X):
            X = as_csr(X)
        elif isinstance(X, np.ndarray):
            dtype = np.float32 if X.dtype in (np.float16, np.float32) else np.float64
            X = np.asarray(X, dtype)
            if self.shape:
                X = X.reshape(len(X), *self.shape)
        return make_read_only(X)

    def __call__(self, block: Block) -> Block:
        """Return the block with read-only arrays, and with y as None unless there is a target."""
        y = block.y if self.has_target else None
        # X is left out here, because `features` converts it and makes it read-only itself.
        without_features = make_read_only(block._replace(X=None, y=y))
        return without_features._replace(X=self.features(block.X))


def open_samples(
    estimator: Estimator, X: object, y: object = None, sample_weight: object = None
) -> tuple[Rows, BlockFormat]:
    """Like `open_rows`, but also for samples of several dimensions, which are stored flat."""
    rows = _add_stored_target(estimator, open_rows(X, y, sample_weight))
    has_target = rows.y is not None
    if rows.dataset is not None:
        return rows, BlockFormat(_shape_unless_flat(rows.dataset.sample_shape), has_target)
    X = np.asarray(rows.X) if isinstance(rows.X, list | tuple) else rows.X
    if isinstance(X, np.ndarray) and X.dtype == np.float16:
        X = X.astype(np.float32)  # as for a frame; scikit-learn would choose float64
    shape: tuple[int, ...] = ()
    if hasattr(X, "shape") and getattr(X, "ndim", 0) > 2:
        shape = tuple(X.shape[1:])
        X = flatten_samples(X)
    return replace(rows, X=X), BlockFormat(shape, has_target)


def _add_stored_target(estimator: Estimator, rows: Rows) -> Rows:
    """Let y default to the target of the dataset that X is, or was transformed from."""
    dataset = rows.origin
    if rows.y is not None or dataset is None or dataset.y is None:
        return rows
    # An unsupervised model may be fitted on a dataset with text labels, and then ignores them.
    is_supervised = estimator._target_kind is not TargetKind.NONE
    return replace(rows, y=dataset.y) if is_supervised or dataset.y.dtype.kind in "biuf" else rows


def _shape_unless_flat(sample_shape: tuple[int, ...]) -> tuple[int, ...]:
    return sample_shape if len(sample_shape) > 1 else ()


def check_sample_shape(estimator: Estimator, block_format: BlockFormat) -> None:
    """Raise a `DataError` if the samples have other dimensions than those of the training data.

    Two flat shapes always pass here. Their lengths are compared later, with the feature names.
    """
    check_is_fitted(estimator)
    fitted_shape = vars(estimator).get("sample_shape_", (estimator.n_features_in_,))
    if block_format.shape != _shape_unless_flat(fitted_shape):
        actual = f"samples of shape {block_format.shape}" if block_format.shape else "flat samples"
        raise DataError(
            f"X has {actual}, but {type(estimator).__name__} was fitted on samples of shape "
            f"{fitted_shape}: use X.reshape{(-1, *fitted_shape)}, where the X of a dataset "
            "is dataset.X"
        )


def make_read_only(value: T) -> T:
    """Return a copy of nested containers and objects, with read-only views of their arrays."""
    return cast(T, _make_read_only(value))


def _make_read_only(value: object) -> object:
    """Rebuild a nested value with read-only arrays. The original stays writable."""
    if isinstance(value, np.ndarray):
        view = _normalize_memory(value).view()
        view.flags.writeable = False
        return view
    if type(value) is dict:
        return {key: _make_read_only(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return rebuild_sequence(value, map(_make_read_only, value))
    names = _list_attributes(value)
    if not names:
        return value
    copied = copy(value)
    for name in names:
        # Unlike `setattr`, this works on frozen dataclasses.
        object.__setattr__(copied, name, _make_read_only(getattr(value, name)))
    return copied


def _normalize_memory(array: NDArray[np.generic]) -> NDArray[np.generic]:
    """Return an array whose sums do not depend on whether it has been sent to another worker.

    Dask delivers arrays unaligned and contiguous, which changes the order in which NumPy adds.
    """
    if array.ndim == 1:
        return np.require(array, requirements=["ALIGNED", "C_CONTIGUOUS"])
    return array if array.flags.aligned else array.copy(order="K")


def _list_attributes(value: object) -> list[str]:
    """Name the attributes in which `make_read_only` looks for arrays. Most objects have none."""
    if is_csr(value):
        return ["data", "indices", "indptr"]
    if is_dataclass(value) and not isinstance(value, type):
        return [field.name for field in fields(value)]
    return list(getattr(value, "__dict__", ())) if isinstance(value, Query | Step) else []


def call_guarded(function: Callable[..., T], *arguments: object) -> T:
    """Call custom code, and explain NumPy's error if it writes to a read-only array."""
    try:
        return function(*arguments)
    except ValueError as error:
        if "read-only" not in str(error):
            raise
        raise IncompatibleError(
            f"{getattr(function, '__name__', type(function).__name__)} modifies an array that "
            f"other blocks or later rounds also use, and which is therefore read-only ({error}): "
            "work on a copy, as in point = point.copy()"
        ) from error


@dataclass(frozen=True)
class _GuardedQuery(QueryWrapper[A]):
    """Runs a custom query on a formatted block, with all shared arrays read-only."""

    inner: Query[A]
    block_format: BlockFormat

    is_aggregate = of_inner("is_aggregate")

    def __call__(self, block: Block) -> A:
        return call_guarded(make_read_only(self.inner), self.block_format(block))

    def finish(self, total: A) -> A:
        return self.inner.finish(total)

    def _snapshot(self) -> Self:
        return deepcopy(self)  # A solver may go on to update the query's arrays in place.


@dataclass(frozen=True)
class _GuardedStep(Step):
    """Like `_GuardedQuery`, for a step."""

    inner: Step
    block_format: BlockFormat

    name = of_inner("name")
    reads = of_inner("reads")
    is_stateful = of_inner("is_stateful")

    def __call__(self, block: Block) -> object:
        return call_guarded(make_read_only(self.inner), self.block_format(block))

    def for_block(self, number: int) -> Step:
        return replace(self, inner=self.inner.for_block(number))


class _GuardedExecutor(Executor):
    def __init__(self, inner: Executor, block_format: BlockFormat) -> None:
        super().__init__(inner)
        self._block_format = block_format

    def run_round(self, query: Query[A], round: int = -1) -> RoundResult[A]:
        return self.inner.run_round(_GuardedQuery(query, self._block_format), round)

    def derive(self, step: Step) -> None:
        self.inner.derive(_GuardedStep(step, self._block_format))
