"""The loss of a network: the default one, or a user's ``criterion``."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from contextlib import suppress
from copy import copy
from dataclasses import dataclass
from functools import partial
from typing import Any

import cloudpickle
import numpy as np
from numpy.typing import NDArray

from dask_dml._utils.functions import SavedFunction
from dask_dml.errors import DataError, IncompatibleError
from dask_dml.neural_network._network import Tensor, import_torch


@dataclass(frozen=True, eq=False)
class Criterion:
    """Computes the weighted loss of a batch."""

    # Returns the loss of each sample, or of each of its outputs, or else their sum or mean.
    function: Callable[[Tensor, Tensor], Tensor] | None
    classes: NDArray[Any] | None  # None for regression

    @classmethod
    def from_argument(cls, criterion: Any, classes: NDArray[Any] | None) -> Criterion:
        """Wrap an estimator's ``criterion``: a loss module, its class, a function or None."""
        if isinstance(criterion, SavedFunction):
            criterion()  # Raises an error that says how to load the model.
        function = criterion() if isinstance(criterion, type) else criterion
        if hasattr(function, "reduction"):
            function = copy(function)
            function.reduction = "none"
        elif function is not None and _takes_reduction(function):
            function = partial(function, reduction="none")
        try:
            cloudpickle.dumps(function)
        except Exception as error:
            raise IncompatibleError(
                f"criterion cannot be pickled, so it cannot be sent to workers ({error}): keep "
                "locks, open files and the like out of it"
            ) from error
        return cls(function, classes)

    def encode(self, y: NDArray[Any]) -> NDArray[Any]:
        """Return class indices, or floats."""
        if self.classes is None:
            return np.array(y, np.float64)
        return np.searchsorted(self.classes, y).astype(np.int64)

    def sum_losses(self, outputs: Tensor, y: NDArray[Any], weight: NDArray[Any] | None) -> Tensor:
        """Return the total loss, given outputs of shape (n, n_outputs) and encoded targets."""
        torch = import_torch()
        targets = torch.from_numpy(y)
        if self.classes is None or outputs.shape[1] == 1:
            targets = targets.to(outputs.dtype)
            outputs = outputs.reshape(targets.shape)
        losses = self._compute(outputs, targets)
        if losses.ndim == 0:
            if weight is not None:
                raise IncompatibleError(
                    "criterion returns one number for a batch, so sample_weight cannot be applied: "
                    "return the loss of each sample"
                )
            return losses if self._returns_sum(outputs.detach(), targets) else losses * len(y)
        losses = losses.reshape(len(y), -1).mean(dim=1)
        if weight is None:
            return losses.sum()
        return (losses * torch.from_numpy(weight).to(losses.dtype)).sum()

    def _returns_sum(self, outputs: Tensor, targets: Tensor) -> bool:
        """Whether a loss that is one number is a sum, which doubles if the batch is repeated."""
        torch = import_torch()
        once = self._compute(outputs, targets)
        twice = self._compute(torch.cat([outputs, outputs]), torch.cat([targets, targets]))
        return bool(once != 0.0 and abs(twice - 2.0 * once) < abs(twice - once))

    def _compute(self, outputs: Tensor, targets: Tensor) -> Tensor:
        torch = import_torch()
        functions = torch.nn.functional
        if self.function is None:
            if self.classes is None:
                return (outputs - targets).square()
            if outputs.ndim == 2:
                return functions.cross_entropy(outputs, targets, reduction="none")
            return functions.binary_cross_entropy_with_logits(outputs, targets, reduction="none")
        given = (
            f"outputs of shape {tuple(outputs.shape)} and targets of shape {tuple(targets.shape)} "
            f"({targets.dtype})"
        )
        try:
            losses = self.function(outputs, targets)
        except (RuntimeError, TypeError, ValueError, IndexError) as error:
            raise IncompatibleError(
                f"criterion fails on {given}: {error}. Choose one that takes these"
            ) from error
        if not isinstance(losses, torch.Tensor) or losses.shape[:1] not in ((), (len(targets),)):
            found = getattr(losses, "shape", type(losses).__name__)
            raise IncompatibleError(
                f"criterion returns {found} for {given}: return a tensor with the loss of each "
                "sample, or with their mean"
            )
        return losses

    def check_logits(self, ending: str) -> None:
        """Raise an error unless a classifier's outputs are what the loss and `predict` expect."""
        if ending in ("sigmoid", "softmax"):
            raise IncompatibleError(
                f"make_module returns a module that ends in a {ending}, but a classifier must "
                "return logits: remove that layer. The default criterion and predict_proba apply "
                "it themselves"
            )
        torch = import_torch()
        function = getattr(self.function, "func", self.function)
        functions = torch.nn.functional
        takes_logs = isinstance(function, torch.nn.NLLLoss) or function is functions.nll_loss
        takes_probabilities = (
            isinstance(function, torch.nn.BCELoss) or function is functions.binary_cross_entropy
        )
        if takes_probabilities or (takes_logs and ending != "log-softmax"):
            raise IncompatibleError(
                "criterion expects probabilities or their logarithms, but the module returns "
                "logits: use CrossEntropyLoss, or BCEWithLogitsLoss for a single output"
            )

    def check_labels(self, labels: NDArray[Any], argument: str, known_from: str) -> None:
        """Raise a `DataError` if some labels are not among the classes."""
        assert self.classes is not None
        known = set(self.classes.tolist())
        if unknown := [label for label in labels.tolist() if label not in known]:
            raise DataError(
                f"{argument} has the classes {unknown[:10]}, but {known_from} has only "
                f"{self.classes.tolist()[:10]}: remove these rows, or train on all classes"
            )


def _takes_reduction(function: Callable[..., Any]) -> bool:
    with suppress(ValueError):  # A compiled function has no signature.
        return "reduction" in inspect.signature(function).parameters
    return False
