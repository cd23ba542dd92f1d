"""Building a user's module, turning rows into its inputs, and predicting with it.

Weights travel and are stored as NumPy arrays. PyTorch is optional, so it is imported by the
functions that use it.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from copy import deepcopy
from dataclasses import dataclass, replace
from itertools import product
from typing import Any, TypeAlias

import numpy as np
from numpy.typing import NDArray

from dask_dml._math.matrix.operations import BlockMatrix, as_dense
from dask_dml._utils.batches import batch_slices
from dask_dml._utils.forks import freed_after_fork
from dask_dml._utils.lazy_import import import_extra
from dask_dml.errors import DataError, IncompatibleError

Weights: TypeAlias = dict[str, NDArray[Any]]
# PyTorch's types, which cannot be imported here.
Module: TypeAlias = Any
Tensor: TypeAlias = Any

# PyTorch has one random generator for all threads of a process.
_GENERATOR_LOCK = freed_after_fork(threading.RLock())
EXAMPLE_ROWS = 2  # rows of the input on which a module is tried before training
_PREDICTED_ROWS = 512  # rows in each forward pass of a prediction
_INPUT_ERRORS = (RuntimeError, IndexError, TypeError)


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
def seeded(torch: Any, seed: int) -> Iterator[None]:
    """Make initial weights and dropout deterministic, although replicas run in several threads."""
    with _GENERATOR_LOCK:
        before = torch.default_generator.get_state()
        torch.default_generator.manual_seed(seed)
        try:
            yield
        finally:
            torch.default_generator.set_state(before)


def get_weights(module: Module) -> Weights:
    """Copy a module's parameters and buffers, in the C order that safetensors assumes."""
    return {
        name: np.array(tensor.numpy(), order="C") for name, tensor in module.state_dict().items()
    }


def copy_module(module: Module, shared: Iterable[Tensor] = ()) -> Module | None:
    """Deep-copy a module, except for the ``shared`` tensors; return None if that fails."""
    try:
        copied = deepcopy(module, {id(tensor): tensor for tensor in shared})
    except (RuntimeError, TypeError, ValueError):
        return None
    for parameter in copied.parameters():
        if parameter.grad_fn is not None:  # TorchScript's copies depend on the originals.
            parameter.detach_().requires_grad_()
    return copied


def get_dtype(module: Module) -> np.dtype[Any]:
    """Return the float type of a module's parameters."""
    is_double = any(str(parameter.dtype) == "torch.float64" for parameter in module.parameters())
    return np.dtype(np.float64 if is_double else np.float32)


def list_embeddings(module: Module) -> list[Module]:
    """Return the layers that look up rows by id."""
    nn = import_torch().nn
    return [part for part in module.modules() if isinstance(part, nn.Embedding | nn.EmbeddingBag)]


@dataclass(frozen=True)
class Network:
    """A recipe for a user's module, and for turning rows into its inputs."""

    make_module: Callable[[], Module]
    shape: tuple[int, ...]  # the shape of a sample
    takes_ids: bool = False  # whether the module gets int64 instead of floats
    example_value: int = 1  # fills the samples of `make_example`; 0 often means padding

    def build(self, weights: Weights | None = None, seed: int = 0) -> Module:
        """Create a module in evaluation mode, with the given weights or with new ones."""
        with single_threaded() as torch, seeded(torch, seed):
            module = self.make_module()
            if not isinstance(module, torch.nn.Module):
                raise IncompatibleError(
                    f"make_module returned {type(module).__name__}: return a torch.nn.Module"
                )
            # The function may return existing layers, as for fine-tuning, which must not change.
            copied = copy_module(module)
            if copied is not None:
                module = copied
        if weights is not None:
            try:
                module.load_state_dict(
                    {name: torch.tensor(values) for name, values in weights.items()}
                )
            except RuntimeError as error:
                raise IncompatibleError(
                    "make_module builds a module that does not match the trained weights: pass the "
                    f"function that was used in fit. {error}"
                ) from error
        module.eval()
        return module

    def adapt_to(self, module: Module, has_integers: bool, seed: int) -> Network:
        """Try a module on example inputs, and return a `Network` for the first that it accepts.

        The examples are floats or integer ids, filled with ones or zeros. ``has_integers`` is
        whether X has an integer dtype. The trial also initializes any lazy layers.
        """
        _check_tensors(module)
        # This guess only decides what is tried first. Ids may also come as floats, for example from
        # a table that has other numbers too.
        expects_ids = has_integers and bool(list_embeddings(module))
        errors = []
        for takes_ids, example_value in product((expects_ids, not expects_ids), (1, 0)):
            network = replace(self, takes_ids=takes_ids, example_value=example_value)
            try:
                with single_threaded() as torch, seeded(torch, seed), torch.no_grad():
                    output = module(network.make_example(module))
            except _INPUT_ERRORS as error:
                errors.append(error)
                continue
            if not isinstance(output, torch.Tensor) or output.shape[:1] != (EXAMPLE_ROWS,):
                raise IncompatibleError(
                    f"the module returns {getattr(output, 'shape', type(output).__name__)} for "
                    f"{EXAMPLE_ROWS} samples: return one tensor with a row for each sample"
                )
            return network
        raise IncompatibleError(
            f"the module fails on samples of shape {self.shape} ({errors[0]}): reshape X, or adapt "
            "the module's first layer"
        ) from errors[0]

    def make_example(self, module: Module) -> Tensor:
        """Return an input of `EXAMPLE_ROWS` samples."""
        return self._as_input(module, np.full((EXAMPLE_ROWS, *self.shape), self.example_value))

    def call(self, module: Module, X: BlockMatrix) -> Tensor:
        """Return the outputs for at least one row, shape (n, n_outputs)."""
        inputs = self._as_input(module, X)
        try:
            return module(inputs).reshape(len(inputs), -1)
        except IndexError as error:
            if not (embeddings := list_embeddings(module)):
                raise
            sizes = sorted({layer.num_embeddings for layer in embeddings})
            raise DataError(
                f"X has values from {inputs.min():g} to {inputs.max():g}, but the module's "
                f"embeddings have {sizes} rows ({error}): number the ids from 0, and map unknown "
                "ones to a row of their own"
            ) from error

    def predict(self, module: Module, X: Any) -> NDArray[np.float64]:
        """Like `call`, for any number of rows and without gradients."""
        with single_threaded() as torch, torch.no_grad():
            outputs = [
                self.call(module, X[batch]).numpy()
                for batch in batch_slices(X.shape[0], _PREDICTED_ROWS)
            ]
        return np.concatenate(outputs, dtype=np.float64)

    def _as_input(self, module: Module, X: BlockMatrix) -> Tensor:
        """Convert rows to a tensor with the dtype and the sample shape that the module takes."""
        values = np.asarray(as_dense(X))
        if self.takes_ids and values.dtype.kind == "f":
            is_fractional = ~np.isfinite(values) | (values != np.trunc(values))
            if is_fractional.any():
                raise DataError(
                    f"X has the value {values[is_fractional][0]:g}, but the module "
                    "takes integers: pass whole numbers, without scaling them"
                )
        dtype = np.int64 if self.takes_ids else get_dtype(module)
        return import_torch().from_numpy(np.array(values, dtype).reshape(-1, *self.shape))


def _check_tensors(module: Module) -> None:
    torch = import_torch()
    for name, tensor in module.state_dict().items():
        if tensor.device.type != "cpu" or tensor.dtype in (torch.bfloat16, torch.float16):
            raise IncompatibleError(
                f"the module's {name} is {tensor.dtype} on {tensor.device}: make_module must "
                "return a float32 or float64 module on the CPU"
            )
    if any(getattr(part, "sparse", None) is True for part in module.modules()):
        raise IncompatibleError("AdamW needs dense gradients: give the embeddings sparse=False")
    if not any(parameter.requires_grad for parameter in module.parameters()):
        raise IncompatibleError("make_module returned a module with nothing to train")
