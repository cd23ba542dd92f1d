"""`TorchClassifier` and `TorchRegressor`, which train any PyTorch module by local SGD."""

from __future__ import annotations

import math
import warnings
from collections.abc import Callable
from dataclasses import field, replace
from functools import cached_property, partial
from typing import Any, Self

import numpy as np
from numpy.typing import NDArray
from scipy.special import softmax
from sklearn.base import ClassifierMixin, RegressorMixin, is_classifier
from sklearn.utils import check_random_state
from sklearn.utils.validation import check_is_fitted

from dask_dml._base.supervision import supervised
from dask_dml._data.block_source import ArraySource, Source
from dask_dml._data.inputs import Rows, open_rows
from dask_dml._data.targets import TargetKind
from dask_dml._engine.data_summary import DataSummary, DataSummaryQuery
from dask_dml._utils.param_validation import (
    Count,
    NotNegative,
    Positive,
    with_parameters,
    wrong_argument,
)
from dask_dml._utils.serialization import require
from dask_dml.core._custom import map_rows, open_samples
from dask_dml.core._estimator import Estimator, RunParameters
from dask_dml.errors import DataError, IncompatibleError
from dask_dml.metrics._standard import accuracy_score, r2_score
from dask_dml.neural_network._network import Network, get_weights, import_torch, single_threaded
from dask_dml.neural_network._solver import LocalSGD, Recipe

# Blocks whose targets differ by more than this (see `DataSummary.heterogeneity`) look sorted.
_MAX_HETEROGENEITY = 0.25
# Smaller blocks differ that much by chance.
_MIN_JUDGED_ROWS = 50


class _ShuffledRows(Rows):
    """Rows that are shuffled across the blocks if they are in memory."""

    def source(self, estimator: Any) -> Source:
        source = super().source(estimator)
        if not isinstance(source, ArraySource) or len(source.row_chunks) == 1:
            return source
        order = np.random.default_rng(0).permutation(len(source.y))
        weight = None if source.sample_weight is None else source.sample_weight[order]
        return replace(source, X=source.X[order], y=source.y[order], sample_weight=weight)


@with_parameters
class _TorchEstimator(RunParameters, Estimator):
    """Base class of the estimators that train a PyTorch module.

    Parameters
    ----------
    make_module : callable
        Returns a new `torch.nn.Module` on the CPU. The module gets batches of samples in their
        original shape, as floats. If X holds integers and the module has an embedding layer, it
        gets them as int64.
    epochs : int
        The number of passes over the data.
    batch_size : int
        The number of samples in each step of a replica.
    learning_rate : float
        The initial learning rate of AdamW, as you would choose it for a single process. It is
        multiplied by the square root of the number of replicas, and falls to zero along a cosine.
    weight_decay : float
        AdamW's weight decay.
    max_replicas : int
        The maximum number of blocks that train at the same time, each on a replica of the module.
        More replicas keep more workers busy, but may need more epochs. The result does not depend
        on the number of workers.
    random_state : int, RandomState or None
        Seed for the initial weights, the mini-batches and dropout. Results are reproducible even if
        this is None.

    Attributes
    ----------
    module_ : torch.nn.Module
        The trained module, in evaluation mode.
    sample_shape_ : tuple of int
    n_iter_ : int
        The number of epochs.
    """

    make_module: Callable[[], Any] = field(kw_only=False)
    epochs: Count = 10
    batch_size: Count = 32
    learning_rate: Positive = 1e-3
    weight_decay: NotNegative = 0.0
    max_replicas: Count = 8
    random_state: Any = None

    _fitted_numbers = ("n_iter", "n_passes")

    def fit(self, X: Any, y: Any = None, sample_weight: Any = None) -> Self:
        """Train a new module.

        Parameters
        ----------
        X : array-like, sparse matrix, dask array, dask DataFrame, Dataset, path or URL
            Samples of any shape, such as (n, p) or (n, channels, height, width). Data in memory is
            shuffled. Lazy data should be in random order, and gets a warning if it looks sorted.
        y : array-like, dask array or Series of shape (n,)
            The targets; for a regressor also of shape (n, T). Omit them for a dataset.
        sample_weight : array-like, dask array or Series of shape (n,), optional

        Raises
        ------
        IncompatibleError
            If the module does not accept the samples, or its outputs do not match the targets.
        FitError
            If training diverges.
        """
        self._check_arguments()
        rows, form = open_samples(self, X, y, sample_weight)
        has_integers = _holds_integers(rows.X if rows.dataset is None else rows.dataset.X)
        if isinstance(rows.X, np.ndarray) and rows.X.dtype.itemsize <= 2 and has_integers:
            rows = replace(rows, X=rows.X.astype(np.float32))  # half the memory of the default
        seed = int(check_random_state(self.random_state or 0).randint(2**31 - 1))
        shuffled = _ShuffledRows(rows.X, rows.y, rows.sample_weight, coordinates=rows.coordinates)
        with single_threaded(), self._open_run(shuffled) as run:
            summary = run.summarise(DataSummaryQuery(self._target_kind, run.source.feature_names))
            self._check_rows(summary.total)
            network = Network(
                self.make_module, form.shape or summary.total.mean.shape, has_integers
            )
            module = network.build(seed=seed)
            if not any(each.requires_grad for each in module.parameters()):
                raise IncompatibleError("make_module returned a module with nothing to train")
            self._check_outputs(
                network.forward(module, np.zeros((1, *network.shape))).shape[1], summary.total
            )
            classes = summary.total.classes if is_classifier(self) else None
            rates = float(self.learning_rate), float(self.weight_decay)
            recipe = Recipe(network, classes, int(self.batch_size), *rates, seed)
            solver = LocalSGD(
                recipe, module, summary.total, int(self.epochs), int(self.max_replicas)
            )
            state, passes = run.train(solver, run.describe("local SGD with AdamW"), summary)
        self.sample_shape_, self._has_integers = network.shape, has_integers
        self._target_shape = (len(summary.total.targets),) if summary.total.targets else ()
        self.module_, self.n_iter_, self.n_passes_ = (
            network.build(state.weights),
            state.n_iter,
            passes,
        )
        if classes is not None:
            self.classes_ = classes
        return self

    @supervised
    def score(self, X: Any, y: Any = None, sample_weight: Any = None) -> float:
        """Return the accuracy of a classifier, or the R2 of a regressor; see `fit`."""
        rows = open_rows(X, y, sample_weight)
        y, weight = rows.target_and_weight(self)
        metric = accuracy_score if is_classifier(self) else r2_score
        return float(metric(y, self.predict(X), sample_weight=weight))

    def _map_outputs(self, finish: Callable[[Any], Any], X: Any) -> Any:
        """Apply ``finish`` to the module's outputs for each block, lazily if X is lazy."""
        check_is_fitted(self)
        width = len(self.classes_) if is_classifier(self) else math.prod(self._target_shape)
        predict = _Predictor(self._network, get_weights(self.module_), finish)
        return map_rows(self, predict, X, meta=finish(np.zeros((1, width))))

    @property
    def _network(self) -> Network:
        return Network(self.make_module, self.sample_shape_, self._has_integers)

    @property
    def _max_iter(self) -> int:
        return int(self.epochs)

    def _check_arguments(self) -> None:
        super()._check_arguments()
        if not callable(self.make_module) or isinstance(self.make_module, import_torch().nn.Module):
            expected = "a function that returns a new module, such as lambda: nn.Linear(4, 2)"
            raise wrong_argument(self, "make_module", expected, TypeError)

    def _check_rows(self, summary: DataSummary) -> None:
        if max(summary.row_chunks) < 2:
            raise DataError("X has only 1 sample in each block: pass more rows, or larger chunks")
        is_judged = summary.n_rows >= _MIN_JUDGED_ROWS * len(summary.row_chunks)
        if is_judged and summary.heterogeneity > _MAX_HETEROGENEITY:
            warnings.warn(
                "the rows look sorted by the target: each block sees different values of y, which "
                "gives a much worse network. Shuffle the rows first, as in order = "
                "rng.permutation(len(y)) and fit(X[order], y[order])",
                UserWarning,
                stacklevel=4,
            )

    def _check_outputs(self, n_outputs: int, summary: DataSummary) -> None:
        raise NotImplementedError

    def _state(self) -> dict[str, Any]:
        content = import_torch("safetensors.numpy").save(get_weights(self.module_))
        return super()._state() | {
            "safetensors": np.frombuffer(content, np.uint8),
            "sample_shape": self.sample_shape_,
            "target_shape": self._target_shape,
            "has_integers": self._has_integers,
        }

    def _restore(self, state: dict[str, Any]) -> None:
        super()._restore(state)
        self.sample_shape_, self._target_shape = (
            tuple(state["sample_shape"]),
            tuple(state["target_shape"]),
        )
        self._has_integers = bool(state["has_integers"])
        require(np.prod(self.sample_shape_) == self.n_features_in_, "sample_shape")
        try:
            weights = import_torch("safetensors.numpy").load(state["safetensors"].tobytes())
        except import_torch("safetensors").SafetensorError as error:
            raise ValueError(str(error)) from error
        self.module_ = self._network.build(weights)


def _holds_integers(X: Any) -> bool:
    dtypes = X.dtypes if hasattr(X, "iloc") and X.ndim == 2 else [getattr(X, "dtype", None)]
    return all(getattr(dtype, "kind", "") in ("i", "u") for dtype in dtypes)


class _Predictor:
    """Predicts blocks. It holds plain weights, so that refitting does not change lazy results."""

    def __init__(self, network: Network, weights: Any, finish: Callable[[Any], Any]) -> None:
        self._parts = network, weights, finish

    def __reduce__(self) -> tuple[Any, ...]:
        return _Predictor, self._parts

    @cached_property
    def _module(self) -> Any:
        return self._parts[0].build(self._parts[1])

    def __call__(self, X: Any) -> Any:
        network, _, finish = self._parts
        outputs = network.forward(self._module, X)
        if not np.isfinite(outputs).all():
            raise DataError(
                "the module's outputs are NaN or infinite for some samples: fill in or drop any "
                "missing or infinite values of X before predict"
            )
        return finish(outputs)


@with_parameters
class TorchClassifier(ClassifierMixin, _TorchEstimator):
    """Trains a PyTorch module as a classifier, by local SGD on the cross-entropy.

    The module returns one logit for each class, in the order of `classes_`. For two classes, it may
    instead return the logit of the second.

    Attributes
    ----------
    classes_ : ndarray of shape (n_classes,)

    Notes
    -----
    In each round, a few blocks train a replica of the module on their own rows, and the updates are
    averaged with momentum (Douillard et al. 2023, "DiLoCo"). Only CPUs are supported.

    Examples
    --------
    >>> import numpy as np
    >>> from dask_dml.neural_network import TorchClassifier
    >>> from torch import nn
    >>> images = np.random.default_rng(0).random((1_000, 1, 4, 4), np.float32)
    >>> labels = np.where(images[:, 0, 0, 0] > 0.5, "bright", "dark")
    >>> def make_module():
    ...     return nn.Sequential(nn.Flatten(), nn.Linear(16, 2))
    >>> model = TorchClassifier(make_module, learning_rate=0.05).fit(images, labels)
    >>> model.score(images, labels) > 0.9
    True
    """

    score = _TorchEstimator.score

    def predict(self, X: Any) -> Any:
        """Return the most probable class of each sample, shape (n,); lazy if X is lazy."""
        check_is_fitted(self)
        return self._map_outputs(partial(_predict_labels, self.classes_), X)

    def predict_proba(self, X: Any) -> Any:
        """Return the class probabilities, float64 of shape (n, n_classes); lazy if X is lazy."""
        return self._map_outputs(_compute_probabilities, X)

    def _check_outputs(self, n_outputs: int, summary: DataSummary) -> None:
        n_classes = len(summary.classes)
        if n_classes < 2:
            raise DataError(f"y has only one class, {summary.classes.tolist()}: pass two or more")
        if n_outputs != n_classes and (n_outputs, n_classes) != (1, 2):
            raise IncompatibleError(
                f"the module returns {n_outputs} outputs for each sample, but y has {n_classes} "
                f"classes: give its last layer {n_classes} outputs"
            )


def _compute_probabilities(logits: NDArray[Any]) -> NDArray[Any]:
    return np.asarray(softmax(np.pad(logits, [(0, 0), (int(logits.shape[1] == 1), 0)]), axis=1))


def _predict_labels(classes: NDArray[Any], logits: NDArray[Any]) -> NDArray[Any]:
    return np.asarray(classes[_compute_probabilities(logits).argmax(axis=1)])


@with_parameters
class TorchRegressor(RegressorMixin, _TorchEstimator):
    """Trains a PyTorch module as a regressor, by local SGD on the squared error.

    The module returns one output for each target. As in plain PyTorch, training works best if X and
    y are standardised. See `TorchClassifier` for the method.

    Examples
    --------
    >>> import numpy as np
    >>> from dask_dml.neural_network import TorchRegressor
    >>> from torch import nn
    >>> X = np.random.default_rng(0).normal(size=(1_000, 2))
    >>> model = TorchRegressor(lambda: nn.Linear(2, 1), learning_rate=0.05).fit(X, X @ [2.0, -1.0])
    >>> model.predict([[1.0, 1.0]]).round(1)
    array([1.])
    """

    _target_kind = TargetKind.NUMBERS
    _is_multi_output = True

    score = _TorchEstimator.score

    def predict(self, X: Any) -> Any:
        """Return the predictions, float64 of shape (n,) or (n, T) like y; lazy if X is lazy."""
        check_is_fitted(self)
        return self._map_outputs(partial(_reshape_rows, self._target_shape), X)

    def _check_outputs(self, n_outputs: int, summary: DataSummary) -> None:
        if n_outputs != (n_targets := len(summary.targets) or 1):
            raise IncompatibleError(
                f"the module returns {n_outputs} outputs for each sample, but y has {n_targets} "
                f"columns: give its last layer {n_targets} outputs"
            )


def _reshape_rows(shape: tuple[int, ...], outputs: NDArray[Any]) -> NDArray[Any]:
    return outputs.reshape(len(outputs), *shape)
