"""Meta-estimators that let any scikit-learn estimator predict or train block by block."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Mapping
from contextlib import closing, suppress
from copy import deepcopy
from dataclasses import field, replace
from functools import partial
from inspect import signature
from typing import TYPE_CHECKING, Any, Self

import dask.array as da
import numpy as np
import scipy.sparse
from dask.delayed import Delayed, delayed
from dask.utils import M
from numpy.typing import NDArray
from sklearn.base import BaseEstimator, ClassifierMixin, MetaEstimatorMixin, RegressorMixin, clone
from sklearn.exceptions import NotFittedError
from sklearn.metrics import check_scoring
from sklearn.model_selection import GridSearchCV
from sklearn.pipeline import Pipeline, make_pipeline
from sklearn.preprocessing import TargetEncoder
from sklearn.utils import check_random_state, get_tags
from sklearn.utils.metaestimators import available_if

from dask_dml._call.fit_wrapper import FitsNearWorkers
from dask_dml._call.runtime.runtime import default_runtime
from dask_dml._call.runtime.supervision import supervised
from dask_dml._data.blocks.block_source import DaskSource, dask_source
from dask_dml._data.collections.base_dataset import BaseDataset
from dask_dml._data.collections.compute import compute_tasks, snapshot_function, to_parts
from dask_dml._data.collections.conversion import lazy_arrays
from dask_dml._data.collections.coordinates import read_coordinates
from dask_dml._data.collections.dask_arrays import (
    align_row_chunks,
    flatten_samples,
    known_lengths,
    map_row_blocks,
)
from dask_dml._data.collections.dask_frames import (
    as_partition_argument,
    as_predictions,
    open_blocks,
)
from dask_dml._data.encoding.encoders import NamedBlock
from dask_dml._data.inputs.containers import container_of
from dask_dml._data.inputs.coordinates import check_coordinates, remember_coordinates
from dask_dml._data.inputs.interop import (
    arguments_to_memory,
    as_foreign_input,
    route_weights,
    takes_lazy_data,
    to_memory,
)
from dask_dml._data.inputs.raw_input import (
    get_raw_columns,
    read_like_training,
    remember_raw_columns,
)
from dask_dml._data.inputs.rows import Rows, open_rows
from dask_dml._data.readers.read_frame import are_table_files, open_for_model
from dask_dml._data.values.masks import widen_and_fill
from dask_dml._distributed.locality import load_into_this_process
from dask_dml._distributed.tasks import new_run_id
from dask_dml._engine.executor import Executor
from dask_dml._engine.local_executor import LocalExecutor
from dask_dml._engine.query import Block
from dask_dml._utils.compat.stdlib import filtering_warnings, ordering_catchers
from dask_dml._utils.param_validation import no_effect, with_parameters
from dask_dml._utils.pipelines import check_can_predict, get_wrapped
from dask_dml.errors import DataError, IncompatibleError
from dask_dml.metrics._nested_models import check_whole_frame, skip_batch_checks
from dask_dml.metrics._scorer import adapt_to_lazy_data, resolve_scoring, uses_only_predictions
from dask_dml.preprocessing import TableVectorizer


def _by_blocks(name: str, result: str) -> Any:
    """Create a method that calls the wrapped estimator's method ``name`` on each block of rows."""

    @ordering_catchers
    def method(self: ParallelPostFit, X: Any) -> Any:
        return self._map(name, X)

    method.__name__ = name
    method.__qualname__ = f"ParallelPostFit.{name}"
    method.__doc__ = f"Return {result}, computed block by block and lazily if X is lazy."
    return available_if(lambda self: hasattr(self._model, name))(method)


def _may_cross_fit(wrapper: ParallelPostFit) -> bool:
    """Whether the wrapper needs `fit_transform`, because it may encode by target means.

    Calling `fit` and then `transform` would leak the training rows' targets into their features.
    """
    if isinstance(wrapper, Incremental) or not hasattr(wrapper.estimator, "fit_transform"):
        return False
    nested = wrapper.get_params(deep=True).values()
    return any(isinstance(estimator, TableVectorizer | TargetEncoder) for estimator in nested)


@with_parameters
class ParallelPostFit(MetaEstimatorMixin, BaseEstimator):
    """Meta-estimator for parallel, block-wise prediction and transformation with any estimator.

    The estimator may already be fitted. Otherwise `fit` trains it locally on data that fits in
    memory, which lets the wrapper be a pipeline step. The estimator's fitted attributes are also
    available on the wrapper. For prediction, the model is sent to each worker once.

    Parameters
    ----------
    estimator : scikit-learn compatible estimator
        It receives chunks if X is an array, which may hold images, and partitions of a DataFrame.
    scoring : str, callable or None
        The metric for `score`, as in scikit-learn. None uses the estimator's own `score` method.
    predict_meta, predict_proba_meta, transform_meta : array or DataFrame, optional
        An example of the output of each method. By default, the output type is inferred from a
        dummy row or, if the estimator rejects that, by computing the first block.

    Examples
    --------
    >>> import dask.array as da
    >>> from dask_dml.wrappers import ParallelPostFit
    >>> from sklearn.tree import DecisionTreeClassifier
    >>> model = ParallelPostFit(DecisionTreeClassifier()).fit([[0.0], [1.0]], ["no", "yes"])
    >>> model.predict(da.ones((4, 1), chunks=2)).compute().tolist()
    ['yes', 'yes', 'yes', 'yes']
    """

    estimator: Any = field(default=None, kw_only=False)
    scoring: Any = field(default=None, kw_only=False)
    predict_meta: Any = None
    predict_proba_meta: Any = None
    transform_meta: Any = None

    _coordinates = None  # see `remember_coordinates`; an annotation would make it a parameter

    predict = _by_blocks("predict", "the predictions")
    predict_proba = _by_blocks("predict_proba", "the class probabilities")
    predict_log_proba = _by_blocks("predict_log_proba", "the class log-probabilities")
    decision_function = _by_blocks("decision_function", "the decision scores")
    score_samples = _by_blocks("score_samples", "the score of each sample")
    transform = _by_blocks("transform", "the transformed data")

    @supervised
    def fit(self, X: Any, y: Any = None, **options: Any) -> Self:
        """Fit the estimator locally, after loading lazy input into memory.

        Parameters
        ----------
        X, y : see the estimator
        **options
            Further arguments for the estimator's `fit`.
        """
        self._fit_in_memory(self.estimator.fit, X, y, options)
        return self

    @available_if(_may_cross_fit)
    @supervised
    def fit_transform(self, X: Any, y: Any = None, **options: Any) -> Any:
        """Fit a transformer that encodes by target means, and return its cross-fitted features.

        Lazy data stays lazy if the transformer accepts it, and is otherwise loaded into memory.

        Parameters
        ----------
        X, y, **options : see `fit`
        """
        if not takes_lazy_data(self.estimator):
            return self._fit_in_memory(self.estimator.fit_transform, X, y, options)
        features = self.estimator.fit_transform(X, y, **options)
        remember_coordinates(self, read_coordinates(X))
        return features

    def _fit_in_memory(
        self, method: Callable[..., Any], X: object, y: object, options: dict[str, Any]
    ) -> Any:
        """Load the data and the options, and call the estimator's `fit` or `fit_transform`."""
        rows = _open_rows(X, y)
        dataset = _open_if_dataset(X)
        if dataset is not None and takes_lazy_data(self.estimator):
            remember_raw_columns(self, None)
            return method(dataset, y, **options)  # It keeps the store's columns itself.
        names = _dataset_names(X)
        options = route_weights(self.estimator, rows.sample_weight, options)
        X, y, options = arguments_to_memory(self.estimator, rows.X, rows.y, options)
        X = as_foreign_input(X, self.estimator, names)
        result = method(X, y, **options)
        remember_coordinates(self, rows.coordinates)
        remember_raw_columns(self, dataset)
        return result

    @supervised
    def score(self, X: Any, y: Any = None, sample_weight: Any = None) -> Any:
        """Compute the metric given by `scoring`, or else the estimator's own score.

        Metrics are computed from block-wise predictions. For a custom `score` method, or a callable
        ``scorer(estimator, X, y)``, all data is loaded into memory.

        Parameters
        ----------
        X, y, sample_weight : see the estimator
        """
        model = self._model
        X = self._read_like_training(X)
        rows = _open_rows(X, y, sample_weight)
        check_coordinates(self, X)
        scoring = _default_scoring(model) if self.scoring is None else self.scoring
        scorer = check_scoring(model, resolve_scoring(scoring))
        weight_kwargs = {} if rows.sample_weight is None else {"sample_weight": rows.sample_weight}
        # Given this wrapper in place of the model, the scorer gets lazy predictions.
        if rows.is_lazy and uses_only_predictions(scorer):
            return adapt_to_lazy_data(scorer)(self, X, rows.y, **weight_kwargs)
        if rows.is_lazy and scoring is None and takes_lazy_data(model):
            return scorer(model, X, y, **weight_kwargs)  # calls the model's own `score`
        names = self._block_names(X)
        X, y, weight_kwargs = arguments_to_memory(model, rows.X, rows.y, weight_kwargs)
        return scorer(model, as_foreign_input(X, model, names), y, **weight_kwargs)

    def set_output(self, *, transform: Any = None) -> Self:
        """Set the output container of `transform`, as in scikit-learn."""
        # Going through a pipeline makes this work for any estimator, because `Pipeline.set_output`
        # skips steps that are not transformers.
        make_pipeline(self.estimator, self._model).set_output(transform=transform)
        return self

    @property
    def _model(self) -> BaseEstimator:
        return vars(self).get("estimator_", self.estimator)

    if not TYPE_CHECKING:  # with `__getattr__`, mypy would accept any attribute name

        def __getattr__(self, name: str) -> Any:
            """Forward fitted attributes to the wrapped estimator."""
            model = vars(self).get("estimator_", vars(self).get("estimator"))
            is_learned = name.endswith("_") and not name.startswith("_") and name != "estimator_"
            if is_learned or name == "get_feature_names_out":
                return getattr(model, name)
            is_hidden_by_available_if = hasattr(type(self), name)
            if is_hidden_by_available_if:
                raise AttributeError(
                    f"The wrapped estimator {model} does not have a {name!r} method: use another"
                )
            return super().__getattribute__(name)  # raises the usual error

    def __sklearn_is_fitted__(self) -> bool:
        try:
            check_can_predict(self._model)
        except NotFittedError:
            return False
        return True

    def __sklearn_tags__(self) -> Any:
        return super().__sklearn_tags__() if self.estimator is None else get_tags(self.estimator)

    def _block_names(self, X: object) -> list[str] | None:
        """Return the feature names if X is a dataset and the estimator was fitted with names."""
        receivers = [self._model, *get_wrapped(self._model)]
        has_names = any(hasattr(receiver, "feature_names_in_") for receiver in receivers)
        if has_names and (stored := get_raw_columns(self)) is not None:
            return list(stored.feature_names)
        return _dataset_names(X) if has_names else None

    def _read_like_training(self, X: object) -> Any:
        """Encode raw rows for an estimator of another package that was fitted on a store."""
        X = read_like_training(self, X)
        if isinstance(X, NamedBlock) and get_raw_columns(self) is not None:
            return as_foreign_input(X.plain, self._model, self._block_names(X))
        return X

    def _map(self, method: str, X: object) -> object:
        """Apply a method of the estimator to all blocks."""
        model = self._model
        check_can_predict(model)
        X = self._read_like_training(X)
        rows = _open_rows(open_for_model(model, X).frame if _are_files(X) else X)
        check_coordinates(self, X)
        if not rows.is_lazy:
            return getattr(model, method)(widen_and_fill(X))
        # A column may look unusable in one partition, so a leading `TableVectorizer` checks the
        # whole frame instead. We may turn off its checks of partitions only in a copy.
        if rows.container.table is not None:
            check_whole_frame(model, rows.X)
            model = deepcopy(model)
            skip_batch_checks(model)
        return self._map_lazily(
            model, method, rows, names=self._block_names(X), keeps_index=not _are_files(X)
        )

    def _map_lazily(
        self,
        model: BaseEstimator,
        method: str,
        rows: Rows,
        *,
        names: list[str] | None,
        keeps_index: bool,
    ) -> object:
        """Apply a method to each block lazily.

        The result is a Dask frame if the method returns pandas objects. Dense vectors and matrices
        keep X's index if ``keeps_index`` is true. Anything else gives a plain dask array.
        """
        blocks = open_blocks(rows.X)
        encoding = getattr(blocks, "encoding", None)
        input_frame = encoding.frame if encoding is not None and encoding.is_raw else None
        meta = self._infer_meta(model, method, blocks, frame=input_frame, names=names)
        apply = partial(_apply, model, method, names=names, empty=meta)
        if hasattr(meta, "iloc"):
            from dask_dml._utils.compat.dask import frame_of_array

            input_frame = frame_of_array(blocks) if input_frame is None else input_frame
            shared_apply = as_partition_argument(snapshot_function(apply))
            # Each partition calls `partition.pipe(apply)`. As an argument, `apply` can be lazy.
            return input_frame.map_partitions(M.pipe, shared_apply, meta=meta)
        if keeps_index and isinstance(meta, np.ndarray):
            mapped = rows.container.map_raw(apply, meta)
            return as_predictions(mapped, self._model) if method == "predict" else mapped
        result = map_row_blocks(apply, blocks, meta.dtype, meta.shape[1:])
        if scipy.sparse.issparse(meta):  # Tell Dask that the chunks are sparse.
            return da.Array(result.dask, result.name, result.chunks, meta=meta)
        return result

    def _infer_meta(
        self,
        model: BaseEstimator,
        method: str,
        blocks: da.Array,
        frame: Any,
        names: list[str] | None,
    ) -> Any:
        """Return an empty result of a method, which Dask uses as ``meta``.

        It comes from the user's example, or else a dummy row, or else the first block with rows.
        ``frame`` is the Dask frame behind ``blocks``, or None for an array.
        """
        given = getattr(self, f"{method}_meta", None)
        if given is not None:
            return given[:0]
        row = _make_dummy_row(blocks, frame)
        apply = partial(_apply, model, method, names=names, empty=None)
        meta = None
        # A model may raise any exception on a dummy row, and its warnings would be misleading.
        with suppress(Exception), filtering_warnings("ignore"):
            meta = _without_rows(apply, row)
        if meta is None:
            parts = blocks.to_delayed().ravel() if frame is None else frame.to_delayed()
            meta = _compute_meta(apply, parts)
        if meta is None:
            raise DataError(
                f"X has no rows, so the type of the result of {type(model).__name__}.{method} is "
                f"unknown: pass an example of it as {type(self).__name__}({method}_meta=...)"
            )
        if isinstance(meta, list):
            raise IncompatibleError(
                f"{type(model).__name__}.{method} returns a matrix for each of several targets, "
                "but lazy predictions support only one: wrap a separate model for each target"
            )
        return meta


@with_parameters
class Incremental(FitsNearWorkers, ParallelPostFit):
    """Meta-estimator for incremental learning with any estimator that has `partial_fit`.

    The model visits the blocks one after another, moving between workers as needed. The result is
    the same if a worker dies during training. `partial_fit` is called once per chunk of an array or
    partition of a DataFrame. Prediction works as in `ParallelPostFit`.

    Parameters
    ----------
    estimator : estimator with `partial_fit`
        It is cloned before training, so the original is not modified.
    shuffle_blocks : bool
        Whether to visit the blocks in random order.
    random_state : int, RandomState or None
        Seed for shuffling the blocks.

    Attributes
    ----------
    estimator_ : estimator
        The fitted copy.

    Examples
    --------
    >>> import dask.array as da
    >>> from dask_dml.wrappers import Incremental
    >>> from sklearn.linear_model import SGDClassifier
    >>> X = da.arange(100, chunks=20)[:, None] / 50 - 1
    >>> model = Incremental(SGDClassifier(random_state=0), random_state=0).fit(X, X[:, 0] > 0)
    >>> model.classes_.tolist()
    [False, True]
    """

    shuffle_blocks: bool = True
    random_state: Any = None
    assume_equal_chunks: Any = no_effect(True)

    _is_placed_by_size = True

    def fit(self, X: Any, y: Any = None, **options: Any) -> Self:
        """Train a fresh clone of the estimator in one pass over the data.

        Parameters
        ----------
        X : array-like, sparse matrix, Dask array, Dask DataFrame, Dataset, path or URL
            Training data of shape (n_samples, n_features).
        y : array-like, Dask array or Series of shape (n_samples,), optional
        **options
            Arguments for `partial_fit`. If ``classes`` is needed but not given, it is inferred in
            an initial pass over y.

        Raises
        ------
        IncompatibleError
            If the estimator has no `partial_fit`.
        """
        self._learn(clone(self.estimator), X, y, options)
        remember_coordinates(self, read_coordinates(X))
        remember_raw_columns(self, _open_if_dataset(X))
        return self

    def partial_fit(self, X: Any, y: Any = None, **options: Any) -> Self:
        """Continue training on more data; see `fit`."""
        if "estimator_" not in vars(self):
            return self.fit(X, y, **options)
        check_coordinates(self, X)
        self._learn(self._model, self._read_like_training(X), y, options)
        remember_coordinates(self, self._coordinates or read_coordinates(X))
        return self

    def _learn(
        self, model: BaseEstimator, X: object, y: object, options: Mapping[str, Any]
    ) -> None:
        """Set `estimator_` to the result of training ``model`` for one pass."""
        _require_partial_fit(model)
        if self.scoring is not None:
            check_scoring(model, resolve_scoring(self.scoring))  # fail early, before training
        options = dict(options)
        rows = _open_rows(X, y, options.pop("sample_weight", None))
        options = dict(zip(options, to_memory(*options.values()), strict=True))
        takes_classes = "classes" in signature(model.partial_fit).parameters
        needs_classes = takes_classes and not ("classes" in options or hasattr(model, "classes_"))

        if not rows.container.is_lazy:
            X, y, weight = to_memory(rows.X, rows.y, rows.sample_weight)
            if needs_classes and y is not None:
                options["classes"] = np.unique(np.asarray(y))
            block = Block(0, X, y, weight)
            self.estimator_: BaseEstimator = _fit_block(
                deepcopy(model), block, options=options, has_target=y is not None
            )
            return

        sample_shape = ()
        samples = rows.container.collection
        if samples.ndim > 2:  # Images travel as flat rows.
            sample_shape = samples.shape[1:]
            rows = replace(rows, X=flatten_samples(samples))
        source, classes = self._open_source(rows, needs_classes)
        if needs_classes:
            options["classes"] = classes
        learn = partial(
            _fit_block, options=options, has_target=rows.y is not None, shape=sample_shape
        )
        with closing(_open_executor(source)) as executor:
            self.estimator_ = executor.chain(learn, model)

    def _open_source(self, rows: Rows, needs_classes: bool) -> tuple[DaskSource, Any]:
        """Return the blocks in training order, and the classes if they are needed."""
        blocks = open_blocks(rows.X)
        # A source always has a target, so an unsupervised model gets a placeholder.
        y = Rows(blocks).without_target().y if rows.y is None else rows.y
        arrays = lazy_arrays(X=blocks, y=y, sample_weight=rows.sample_weight)
        y_lengths = known_lengths(arrays["y"])
        # If y's chunk lengths are unknown, y came from a Series and is assumed to be partitioned
        # like X. If they are known, y is an array, whose chunks may differ from those of X.
        shares_partitions = y_lengths is None
        classes = None
        if needs_classes or y_lengths is None:
            y_lengths, classes = _scan_target(y, needs_classes)
        if shares_partitions:
            arrays = {name: _assume_lengths(array, y_lengths) for name, array in arrays.items()}

        arrays = align_row_chunks(**arrays)
        selected = self._order_blocks(arrays["X"].chunks[0])
        arrays = {name: array.blocks[selected] for name, array in arrays.items()}
        source = dask_source(
            arrays["X"], arrays["y"], arrays.get("sample_weight"), feature_names=None
        )
        return replace(source, min_parts=0), classes  # Chunks are not split into smaller blocks.

    def _order_blocks(self, lengths: tuple[int, ...]) -> list[int]:
        """Return the numbers of the blocks that have rows, in training order."""
        order = np.flatnonzero(lengths)
        if self.shuffle_blocks:
            check_random_state(self.random_state).shuffle(order)
        return order.tolist() or [0]  # An array needs at least one block.


def _require_partial_fit(model: BaseEstimator) -> None:
    if hasattr(model, "partial_fit"):
        return
    name = type(model).__name__
    advice = f"fit it to a sample of the rows with ParallelPostFit({name}(...))"
    if isinstance(model, Pipeline):
        advice = "wrap its last step alone, make_pipeline(..., Incremental(...))"
    raise IncompatibleError(
        f"Incremental(estimator={name}(...)): {name} has no partial_fit, and so cannot "
        f"learn block by block: {advice}, or use an estimator like SGDClassifier"
    )


def _open_executor(source: DaskSource) -> Executor:
    """Return an executor for one pass, which runs in this process if the data is small."""
    if local_source := load_into_this_process(source):
        return LocalExecutor(local_source)
    return default_runtime().executor(source, new_run_id(), expected_rounds=1)


def _assume_lengths(array: da.Array, lengths: tuple[int, ...]) -> da.Array:
    """Give an array the chunk lengths of y, if it has equally many chunks of unknown length.

    This avoids a pass over X just to count its rows. If X turns out to have other lengths,
    `partial_fit` raises an error.
    """
    if known_lengths(array) is not None or array.numblocks[0] != len(lengths):
        return array
    return da.Array(array.dask, array.name, (lengths, *array.chunks[1:]), meta=array._meta)


def _are_files(X: object) -> bool:
    # Only a single path counts, because a list of strings may be text documents.
    return isinstance(X, str | os.PathLike) and are_table_files(X)


def _open_rows(X: object, y: object = None, sample_weight: object = None) -> Rows:
    """Open any supported input; a dataset is unpacked into X, target and sample weights."""
    rows = open_rows(X, y, sample_weight, reads_files=_are_files(X))
    return rows.collections("a wrapped estimator")


def _open_if_dataset(X: object) -> BaseDataset | None:
    return None if _are_files(X) else open_rows(X).dataset


def _dataset_names(X: object) -> list[str] | None:
    """Return the feature names if X is a dataset, and otherwise None."""
    return container_of(_open_if_dataset(X)).names


def _default_scoring(model: BaseEstimator) -> Any:
    """Return a ``scoring`` value equivalent to the model's `score` method, or None if unknown."""
    method = getattr(type(model), "score", None)
    if type(model) is Pipeline:
        return _default_scoring(model.steps[-1][1])
    # All of scikit-learn's hyperparameter searches inherit the same `score` method.
    if method is GridSearchCV.score and hasattr(model, "best_estimator_"):
        if model.scoring is None:
            return _default_scoring(model.best_estimator_)
        scorer = model.scorer_[model.refit] if isinstance(model.scorer_, dict) else model.scorer_
        return scorer if uses_only_predictions(scorer) else None
    return {ClassifierMixin.score: "accuracy", RegressorMixin.score: "r2"}.get(method)


def _apply(
    model: BaseEstimator, method: str, X: Any, *, names: list[str] | None, empty: Any
) -> Any:
    """Call a method of the model on the block X.

    If X has no rows, return ``empty`` instead, since scikit-learn rejects empty input.
    """
    return getattr(model, method)(as_foreign_input(X, model, names)) if X.shape[0] else empty


def _make_dummy_row(blocks: da.Array, frame: Any) -> object:
    if frame is not None:
        from dask.dataframe.dispatch import meta_nonempty

        # Dask's dummy frame has two rows. Keep only the first, because the second has NaNs.
        return meta_nonempty(frame._meta).iloc[:1]
    row = np.ones((1, *blocks.shape[1:]), blocks.dtype)
    return row if isinstance(blocks._meta, np.ndarray) else scipy.sparse.csr_array(row)


def _compute_meta(apply: Callable[[Any], Any], parts: Iterable[Delayed]) -> Any:
    """Return the emptied result for the first part that has rows, or None if none has."""
    for part in parts:
        task = delayed(partial(_without_rows, apply), pure=False)(part)
        (meta,) = compute_tasks([task], is_local=False)
        if meta is not None:
            return meta
    return None


def _without_rows(apply: Callable[[Any], Any], X: object) -> Any:
    """Return ``apply(X)`` cut to zero rows, or None if it returns None."""
    result = apply(X)
    return None if result is None else result[:0]


def _scan_target(y: Any, needs_classes: bool) -> tuple[tuple[int, ...], NDArray[Any]]:
    """Read y once; return the lengths of its chunks, and its classes (empty unless needed)."""
    read = delayed(partial(_read_labels, needs_classes))
    # Convert y on its own, so that reading the labels does not compute X as well.
    (column,) = lazy_arrays(y=y).values()
    results = compute_tasks([read(chunk) for chunk in to_parts(column).ravel()], is_local=False)
    lengths, labels = zip(*results, strict=True)
    return lengths, np.unique(np.concatenate(labels))


def _read_labels(needs_classes: bool, values: NDArray[Any]) -> tuple[int, NDArray[Any]]:
    """Return the length of a chunk of y, and its distinct labels if they are needed."""
    labels = np.unique(values) if needs_classes else values[:0]
    return len(values), labels


def _fit_block(
    model: BaseEstimator,
    block: Block,
    *,
    options: Mapping[str, Any],
    has_target: bool,
    shape: tuple[int, ...] = (),
) -> BaseEstimator:
    """Call `partial_fit` for a block. A ``shape`` restores samples, such as images, from rows."""
    X = block.X.reshape(-1, *shape) if shape else as_foreign_input(block.X, model)
    weight = block.sample_weight
    arguments = options if weight is None else {**options, "sample_weight": weight}
    model.partial_fit(X, block.y if has_target else None, **arguments)
    return model
