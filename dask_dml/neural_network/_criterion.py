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
            # This placeholder in a loaded model raises an error that says how to get the function.
            criterion()
        try:
            function = criterion() if isinstance(criterion, type) else criterion
        except TypeError as error:
            raise IncompatibleError(
                f"criterion is a class that needs arguments ({error}): pass an instance"
            ) from error
        # Ask for the loss of each sample where possible, so that we can weight them.
        if "reduction" in getattr(function, "__dict__", ()):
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
        """Convert targets to class indices for a classifier, or to floats for a regressor."""
        if self.classes is None:
            return np.array(y, np.float64)
        return np.searchsorted(self.classes, y).astype(np.int64)

    def sum_losses(self, outputs: Tensor, y: NDArray[Any], weight: NDArray[Any] | None) -> Tensor:
        """Return the total loss, given outputs of shape (n, n_outputs) and encoded targets.

        If there is a loss for each output, a sample's loss is their mean.
        """
        torch = import_torch()
        targets = torch.from_numpy(y)
        # A regression or a single logit needs outputs and targets of the same dtype and shape.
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
            return self._as_sum(losses, outputs, targets)
        losses = losses.reshape(len(y), -1).mean(dim=1)
        if weight is None:
            return losses.sum()
        return (losses * torch.from_numpy(weight).to(losses.dtype)).sum()

    def _as_sum(self, loss: Tensor, outputs: Tensor, targets: Tensor) -> Tensor:
        """Return the sum of a batch's losses, given a number that is their sum or their mean.

        To find out which it is, we try the criterion on the first and the last sample.
        """
        values = outputs.detach()
        last = len(targets) - 1

        def compute_for(rows: list[int]) -> float:
            return float(self._compute(values[rows], targets[rows]))

        # Repeating the samples doubles a sum, and leaves a mean unchanged.
        first_loss = compute_for([0])
        last_loss = compute_for([last])
        repeated_pair_loss = compute_for([0, last, 0, last])
        pair_loss = compute_for([0, last])
        is_sum = abs(repeated_pair_loss - 2.0 * pair_loss) < abs(repeated_pair_loss - pair_loss)

        # Any mean of two losses lies between them, unless the criterion broadcasts by mistake.
        mean = pair_loss / 2.0 if is_sum else pair_loss
        midpoint = (first_loss + last_loss) / 2.0
        half_range = abs(first_loss - last_loss) / 2.0
        margin = 1e-3 * (abs(first_loss) + abs(last_loss)) + 1e-6
        if abs(mean - midpoint) > half_range + margin:
            raise IncompatibleError(
                f"criterion gives {first_loss:.4g} and {last_loss:.4g} for two samples, but "
                f"{pair_loss:.4g} for both: return their mean. It gets "
                f"{_describe(outputs, targets)}, so do not reshape only one of them"
            )
        return loss if is_sum else loss * len(targets)

    def _compute(self, outputs: Tensor, targets: Tensor) -> Tensor:
        """Apply the default loss, or else the user's criterion, whose result is then checked."""
        torch = import_torch()
        if self.function is None:
            return self._compute_default(outputs, targets)
        try:
            losses = self.function(outputs, targets)
        except (RuntimeError, TypeError, ValueError, IndexError) as error:
            raise IncompatibleError(
                f"criterion fails on {_describe(outputs, targets)}: {error}. Choose one that "
                "takes these"
            ) from error
        valid_shapes = (), (len(targets),), (len(targets), 1), outputs.shape
        if not isinstance(losses, torch.Tensor) or losses.shape not in valid_shapes:
            returned = getattr(losses, "shape", type(losses).__name__)
            raise IncompatibleError(
                f"criterion returns {returned} for {_describe(outputs, targets)}: return a tensor "
                "with the loss of each sample, or with their mean"
            )
        if outputs.requires_grad and not losses.requires_grad:
            raise IncompatibleError(
                "criterion returns a tensor without a gradient: use only differentiable operations "
                "of PyTorch on the outputs"
            )
        return losses

    def _compute_default(self, outputs: Tensor, targets: Tensor) -> Tensor:
        """Return the squared errors of a regressor, or the cross-entropies of a classifier."""
        functional = import_torch().nn.functional
        if self.classes is None:
            return (outputs - targets).square()
        has_logit_per_class = outputs.ndim == 2  # `sum_losses` has flattened a single logit.
        if has_logit_per_class:
            return functional.cross_entropy(outputs, targets, reduction="none")
        return functional.binary_cross_entropy_with_logits(outputs, targets, reduction="none")

    def check_logits(self, ending: str) -> None:
        """Raise an error unless a classifier's outputs are what the loss and `predict` expect.

        ``ending`` names the module's last operation, as in `Probe.ending`.
        """
        if ending in ("sigmoid", "softmax"):
            raise IncompatibleError(
                f"make_module returns a module that ends in a {ending}, but a classifier must "
                "return logits: remove that layer. The default criterion and predict_proba apply "
                "it themselves"
            )
        torch = import_torch()
        function = getattr(self.function, "func", self.function)  # unwraps a partial
        functional = torch.nn.functional
        takes_logs = isinstance(function, torch.nn.NLLLoss) or function is functional.nll_loss
        takes_probabilities = (
            isinstance(function, torch.nn.BCELoss) or function is functional.binary_cross_entropy
        )
        if takes_probabilities or (takes_logs and ending != "log-softmax"):
            raise IncompatibleError(
                "criterion expects probabilities or their logarithms, but the module returns "
                "logits: use CrossEntropyLoss, or BCEWithLogitsLoss for a single output"
            )

    def check_labels(self, labels: NDArray[Any], argument: str, known_from: str) -> None:
        """Raise a `DataError` if some labels are not among the classes."""
        assert self.classes is not None
        classes = set(self.classes.tolist())
        if unknown := [label for label in labels.tolist() if label not in classes]:
            raise DataError(
                f"{argument} has the classes {unknown[:10]}, but {known_from} has only "
                f"{self.classes.tolist()[:10]}: remove these rows, or train on all classes"
            )


def _describe(outputs: Tensor, targets: Tensor) -> str:
    return (
        f"outputs of shape {tuple(outputs.shape)} and targets of shape {tuple(targets.shape)} "
        f"({targets.dtype})"
    )


def _takes_reduction(function: Callable[..., Any]) -> bool:
    with suppress(ValueError):  # A compiled function has no signature.
        return "reduction" in inspect.signature(function).parameters
    return False
