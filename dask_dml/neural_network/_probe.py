"""What one call on an example reveals about a module: its cost, and its last operation."""

from __future__ import annotations

from typing import NamedTuple

import numpy as np

from dask_dml.neural_network._network import (
    Module,
    Network,
    Tensor,
    list_embeddings,
    seeded,
    single_threaded,
)

# Operations that only rearrange their input, as PyTorch's autograd names them.
_RESHAPING = ("View", "Reshape", "Squeeze", "Unsqueeze", "Select", "Slice", "Clone", "Clamp")
_ENDINGS = {"Sigmoid": "sigmoid", "Softmax": "softmax", "LogSoftmax": "log-softmax"}


class Probe(NamedTuple):
    """The findings about a module."""

    n_outputs: int
    n_trainable: int  # the number of parameters that are not frozen
    sample_flops: float  # a rough count of the floating-point operations of a forward pass
    ending: str  # "sigmoid", "softmax", "log-softmax", or "" for anything else


def probe(network: Network, module: Module) -> Probe:
    """Examine a module that `Network.adapt_to` has accepted."""
    n_reuses: dict[Module, float] = {}

    def count_reuses(layer: Module, _: object, output: object) -> None:
        # A layer applies its weights once for each position, such as a pixel or a token.
        weight = getattr(layer, "weight", None)
        if (
            isinstance(output, torch.Tensor)
            and isinstance(weight, torch.Tensor)
            and weight.ndim > 1
        ):
            n_reuses[layer] = n_reuses.get(layer, 0.0) + output.numel() / len(weight) / 2

    layers = set(module.modules()).difference(list_embeddings(module))
    with single_threaded() as torch, seeded(torch, 0), torch.enable_grad():
        hookable = [each for each in layers if not isinstance(each, torch.jit.ScriptModule)]
        hooks = [layer.register_forward_hook(count_reuses) for layer in hookable]
        try:
            output = module(network.make_example(module))
        finally:
            for hook in hooks:
                hook.remove()
    products = [
        each.numel() * max(round(n_reuses.get(layer, 0.0)), 1)
        for layer in layers
        for each in layer.parameters(recurse=False)
    ]
    return Probe(
        n_outputs=output.numel() // 2,
        n_trainable=sum(each.numel() for each in module.parameters() if each.requires_grad),
        sample_flops=2.0 * sum(products),
        ending=_find_ending(output),
    )


def _find_ending(output: Tensor) -> str:
    operation = output.grad_fn
    while operation is not None and operation.name().startswith(_RESHAPING):
        operation = operation.next_functions[0][0]
    name = "" if operation is None else operation.name().partition("Backward")[0]
    if name in _ENDINGS:
        return _ENDINGS[name]
    # A mean of several softmax layers, for example, shows only in the values.
    values = output.detach().numpy().reshape(2, -1)
    is_distribution = values.shape[1] > 1 and values.min() > 0.0
    return "softmax" if is_distribution and np.allclose(values.sum(axis=1), 1.0, 1e-6) else ""
