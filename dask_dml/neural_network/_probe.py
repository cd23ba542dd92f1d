"""What one call on an example reveals about a module: its cost, and its last operation."""

from __future__ import annotations

from typing import Any, NamedTuple

import numpy as np

from dask_dml.neural_network._network import (
    Module,
    Network,
    Tensor,
    list_embeddings,
    seeded,
    single_threaded,
)

# Operations that may follow a module's last layer, as PyTorch's autograd names them.
_FINISHING = (
    "View", "ReshapeAlias", "UnsafeView", "Squeeze", "Unsqueeze", "Select", "Slice", "Clone",
    "ToCopy", "Clamp", "Mul", "Div", "Add", "Rsub", "Mean",
)  # fmt: skip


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
        ending=_name_ending(output),
    )


def _name_ending(output: Tensor) -> str:
    operation = output.grad_fn
    while _name_operation(operation) in _FINISHING:
        inputs = [each for each, _ in operation.next_functions if each is not None]
        operation = inputs[0] if len(inputs) == 1 else None
    name = _name_operation(operation)
    if name == "LogSoftmax":
        return "log-softmax"
    values = output.detach().numpy().reshape(2, -1)
    if not np.all((values >= 0.0) & (values <= 1.0)):
        return ""
    if name == "Sigmoid":
        return "sigmoid"
    # A mean of several softmax layers, for example, shows only in the values.
    is_distribution = values.shape[1] > 1 and np.allclose(values.sum(axis=1), 1.0, rtol=1e-6)
    return "softmax" if name == "Softmax" or is_distribution else ""


def _name_operation(operation: Any) -> str:
    return "" if operation is None else str(operation.name()).partition("Backward")[0]
