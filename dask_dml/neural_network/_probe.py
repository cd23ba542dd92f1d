"""What one call on an example reveals about a module: its cost, and its last operation."""

from __future__ import annotations

from typing import Any, NamedTuple

import numpy as np

from dask_dml.neural_network._network import (
    EXAMPLE_ROWS,
    Module,
    Network,
    Tensor,
    import_torch,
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
    """Run a module on an example, to learn its outputs, its cost and its last operation.

    `Network.adapt_to` must have accepted the module.
    """
    # Embeddings only look rows up, so their weights cost no arithmetic.
    layers = set(module.modules()).difference(list_embeddings(module))
    output, positions_by_layer = _run_counting_positions(network, module, layers)
    n_multiply_adds = 0
    for layer in layers:
        n_weights = sum(tensor.numel() for tensor in layer.parameters(recurse=False))
        n_uses = max(round(positions_by_layer.get(layer, 0.0)), 1)
        n_multiply_adds += n_weights * n_uses
    return Probe(
        n_outputs=output.numel() // EXAMPLE_ROWS,
        n_trainable=sum(tensor.numel() for tensor in module.parameters() if tensor.requires_grad),
        sample_flops=2.0 * n_multiply_adds,
        ending=_name_ending(output),
    )


def _run_counting_positions(
    network: Network, module: Module, layers: set[Module]
) -> tuple[Tensor, dict[Module, float]]:
    """Return the output for an example, and how often ``layers`` apply their weights per sample."""
    torch = import_torch()
    positions_by_layer: dict[Module, float] = {}

    def count_reuses(layer: Module, _: object, output: object) -> None:
        # A layer applies its weights once for each position, such as a pixel or a token.
        weight = getattr(layer, "weight", None)
        if not (isinstance(output, torch.Tensor) and isinstance(weight, torch.Tensor)):
            return
        if weight.ndim > 1:
            n_output_channels = len(weight)
            n_positions = output.numel() / n_output_channels / EXAMPLE_ROWS
            positions_by_layer[layer] = positions_by_layer.get(layer, 0.0) + n_positions

    with single_threaded(), seeded(torch, 0), torch.enable_grad():
        hookable = [layer for layer in layers if not isinstance(layer, torch.jit.ScriptModule)]
        hooks = [layer.register_forward_hook(count_reuses) for layer in hookable]
        try:
            output = module(network.make_example(module))
        finally:
            for hook in hooks:
                hook.remove()
    return output, positions_by_layer


def _name_ending(output: Tensor) -> str:
    """Return "sigmoid", "softmax" or "log-softmax" if the module ends in one, and otherwise "".

    We walk back from the output through autograd's graph, past reshaping and simple arithmetic.
    """
    operation = output.grad_fn
    while _name_operation(operation) in _FINISHING:
        inputs = [node for node, _ in operation.next_functions if node is not None]
        operation = inputs[0] if len(inputs) == 1 else None
    name = _name_operation(operation)
    if name == "LogSoftmax":
        return "log-softmax"
    values = output.detach().numpy().reshape(EXAMPLE_ROWS, -1)
    if not np.all((values >= 0.0) & (values <= 1.0)):
        return ""
    if name == "Sigmoid":
        return "sigmoid"
    # A mean of several softmax layers, for example, shows only in the values.
    is_distribution = values.shape[1] > 1 and np.allclose(values.sum(axis=1), 1.0, rtol=1e-6)
    return "softmax" if name == "Softmax" or is_distribution else ""


def _name_operation(operation: Any) -> str:
    return "" if operation is None else str(operation.name()).partition("Backward")[0]
