"""Everything that calls PyTorch: building a module, training it on some rows, and predicting.

Weights travel and are stored as dicts of NumPy arrays. PyTorch is optional, so it is imported by
the functions that use it.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from copy import deepcopy
from dataclasses import dataclass
from typing import Any, TypeAlias

import numpy as np
from numpy.typing import NDArray

from dask_dml._matrix.operations import as_dense
from dask_dml._utils.lazy_import import import_extra
from dask_dml.errors import IncompatibleError

Weights: TypeAlias = dict[str, NDArray[Any]]

# PyTorch has one random generator for all threads of a process.
_GENERATOR = threading.RLock()
_PREDICTED_ROWS = 512  # rows in each forward pass of a prediction


def import_torch(name: str = "torch") -> Any:
    """Import PyTorch, or another package of the same extra."""
    return import_extra(name, "torch", "every process that runs a neural network")


@contextmanager
def single_threaded() -> Iterator[Any]:
    """Yield torch, limited to one thread. Rounding depends on the number of threads."""
    torch = import_torch()
    n_threads = torch.get_num_threads()
    torch.set_num_threads(1)
    try:
        yield torch
    finally:
        torch.set_num_threads(n_threads)


@contextmanager
def _seeded(torch: Any, seed: int) -> Iterator[None]:
    """Make initial weights and dropout deterministic, although replicas run in several threads."""
    with _GENERATOR:
        before = torch.default_generator.get_state()
        torch.default_generator.manual_seed(seed)
        try:
            yield
        finally:
            torch.default_generator.set_state(before)


def get_weights(module: Any) -> Weights:
    """Copy a module's parameters and buffers."""
    return {name: np.array(tensor.numpy()) for name, tensor in module.state_dict().items()}


def get_dtype(module: Any) -> np.dtype[Any]:
    """Return the float type of a module's parameters."""
    is_double = any(str(each.dtype) == "torch.float64" for each in module.parameters())
    return np.dtype(np.float64 if is_double else np.float32)


@dataclass(frozen=True)
class Network:
    """A recipe for a user's module, and for turning rows into its inputs."""

    make_module: Callable[[], Any]
    shape: tuple[int, ...]  # the shape of a sample
    has_integers: bool  # whether the training data had an integer dtype

    def build(self, weights: Weights | None = None, seed: int = 0) -> Any:
        """Create a module in evaluation mode, with the given weights or with new ones."""
        with single_threaded() as torch, _seeded(torch, seed):
            module = self.make_module()
            if not isinstance(module, torch.nn.Module):
                raise IncompatibleError(
                    f"make_module returned {type(module).__name__}: return a torch.nn.Module"
                )
            # The function may return existing layers, as for fine-tuning, which must not change.
            with suppress(RuntimeError, TypeError):  # Some modules cannot be copied.
                module = deepcopy(module)
            module.eval()
            if weights is None:
                self._probe(module)
                return module
        try:
            module.load_state_dict({name: torch.tensor(each) for name, each in weights.items()})
        except RuntimeError as error:
            raise IncompatibleError(
                "make_module builds a module that does not match the trained weights: pass the "
                f"function that was used in fit. {error}"
            ) from error
        return module

    def _probe(self, module: Any) -> None:
        """Check that a module accepts the samples. This also initialises any lazy layers."""
        torch = import_torch()
        for name, tensor in module.state_dict().items():
            if tensor.device.type != "cpu" or tensor.dtype in (torch.bfloat16, torch.float16):
                raise IncompatibleError(
                    f"the module's {name} is {tensor.dtype} on {tensor.device}: make_module must "
                    "return a float32 or float64 module on the CPU"
                )
        if any(getattr(part, "sparse", None) is True for part in module.modules()):
            raise IncompatibleError("AdamW needs dense gradients: give the embeddings sparse=False")
        try:
            with torch.no_grad():
                output = module(self.as_input(module, np.zeros((2, *self.shape))))
        except (RuntimeError, IndexError, TypeError) as error:
            raise IncompatibleError(
                f"the module fails on samples of shape {self.shape} ({error}): reshape X, or adapt "
                "the module's first layer"
            ) from error
        if not isinstance(output, torch.Tensor) or output.shape[:1] != (2,):
            raise IncompatibleError(
                f"the module returns {getattr(output, 'shape', type(output).__name__)} for 2 "
                "samples: return one tensor with a row for each sample"
            )

    def as_input(self, module: Any, X: Any) -> Any:
        """Convert rows to the module's float type, or to int64 if they are indices to embed."""
        torch, dtype = import_torch(), get_dtype(module)
        embeddings = torch.nn.Embedding | torch.nn.EmbeddingBag
        if self.has_integers and any(isinstance(part, embeddings) for part in module.modules()):
            dtype = np.dtype(np.int64)
        return torch.from_numpy(np.array(as_dense(X), dtype).reshape(-1, *self.shape))

    def forward(self, module: Any, X: Any) -> NDArray[np.float64]:
        """Return the outputs for at least one row, shape (n, n_outputs)."""
        with single_threaded() as torch, torch.no_grad():
            outputs = []
            for first in range(0, X.shape[0], _PREDICTED_ROWS):
                inputs = self.as_input(module, X[first : first + _PREDICTED_ROWS])
                outputs.append(module(inputs).reshape(len(inputs), -1).numpy())
        return np.concatenate(outputs, dtype=np.float64)

    def train(
        self,
        module: Any,
        data: tuple[Any, NDArray[Any], NDArray[Any]],
        steps: Sequence[tuple[NDArray[Any], float, int]],
        weight_decay: float,
    ) -> float:
        """Train a module with AdamW, and return the weighted sum of the losses on the way.

        - ``data``: X, the targets and the weights. Integer targets are class indices.
        - ``steps``: for each step, the rows of its mini-batch, its learning rate and its seed.
        """
        (X, y, weight), total, dtype = data, 0.0, get_dtype(module)
        with single_threaded() as torch, torch.enable_grad():
            optimizer = torch.optim.AdamW(
                module.parameters(), weight_decay=weight_decay, fused=True
            )
            module.train()
            for rows, learning_rate, seed in steps:
                inputs = self.as_input(module, X[rows])
                with _seeded(torch, seed):
                    outputs = module(inputs).reshape(len(rows), -1)
                losses = _compute_losses(torch, outputs, torch.from_numpy(y[rows]))
                loss = losses @ torch.from_numpy(weight[rows].astype(dtype))
                optimizer.zero_grad()
                (loss / len(rows)).backward()
                optimizer.param_groups[0]["lr"] = learning_rate
                optimizer.step()
                total += loss.item()
        return total


def _compute_losses(torch: Any, outputs: Any, targets: Any) -> Any:
    """Return each sample's squared error, or its cross-entropy if the targets are classes."""
    functions = torch.nn.functional
    if targets.is_floating_point():
        return (outputs - targets.reshape(outputs.shape).to(outputs.dtype)).square().mean(dim=1)
    if outputs.shape[1] > 1:
        return functions.cross_entropy(outputs, targets, reduction="none")
    logits, targets = outputs[:, 0], targets.to(outputs.dtype)
    return functions.binary_cross_entropy_with_logits(logits, targets, reduction="none")
