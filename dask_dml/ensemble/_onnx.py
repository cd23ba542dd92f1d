"""Export of fitted trees to ONNX, for prediction from other languages and runtimes."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from os import PathLike
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from dask_dml._loss.losses import Link
from dask_dml.ensemble._binning import Binner
from dask_dml.ensemble._predictor import Ensemble, Trees

_TREES = "ai.onnx.ml"
# We target the oldest ONNX versions that have the operators we need, so that older runtimes can
# load the file.
_IR_VERSION, _VERSIONS = 8, {"": 13, _TREES: 4}


def write_onnx(
    path: str | PathLike[str],
    ensemble: Ensemble,
    link: Link,
    classes: NDArray[Any] | None,
    feature_names: Sequence[str],
    categories: Mapping[int, Sequence[str]],
) -> None:
    """Write an ensemble and its link function to an ONNX file; see `TreeEstimator.to_onnx`."""
    try:
        from onnx import TensorProto, helper, numpy_helper
    except ModuleNotFoundError as error:
        raise ModuleNotFoundError(
            "to_onnx needs the package onnx: pip install 'dask-dml[onnx]'", name="onnx"
        ) from error

    nodes, constants = list[Any](), list[Any]()

    def add(operator: str, inputs: Sequence[str], output: str, **fields: Any) -> str:
        domain = _TREES if operator in ("LabelEncoder", "TreeEnsembleRegressor") else ""
        for name, values in fields.items():
            if isinstance(values, np.ndarray):
                fields[name] = numpy_helper.from_array(values, name)
        nodes.append(helper.make_node(operator, inputs, [output], domain=domain, **fields))
        return output

    def constant(name: str, values: NDArray[Any]) -> str:
        constants.append(numpy_helper.from_array(values, name))
        return name

    binner, baseline = ensemble.binner, ensemble.baseline
    is_category, features, positions = binner.is_category > 0, "X", binner.columns
    if is_category.any():
        # The trees' input is the numeric features, unchanged, followed by the bin indices of the
        # categorical features.
        numbers = constant("numbers_at", binner.columns[~is_category])
        parts = [add("Gather", ["X", numbers], "numbers", axis=1)]
        for position in np.flatnonzero(is_category):
            start, name = binner.starts[position], f"categories_{binner.columns[position]}"
            known = binner.edges[start : start + binner.sizes[position] - 1]
            column = constant(f"{name}_at", binner.columns[position : position + 1])
            bins = {"keys_tensor": known, "values_tensor": np.arange(1.0, len(known) + 1)}
            column = add("Gather", ["X", column], name, axis=1)
            encoded = f"{name}_bins"
            parts.append(add("LabelEncoder", [column], encoded, **bins, default_tensor=np.zeros(1)))
        features = add("Concat", parts, "features", axis=1)
        positions = np.argsort(np.argsort(is_category, kind="stable"))
    # A binary classifier has one raw prediction, the log-odds. We prepend a constant 0 for the
    # first class, so that softmax gives the probabilities of both classes.
    n_before = int(link == "logit" and len(baseline) == 1)
    baseline = np.append(np.zeros(n_before), baseline)
    fields = _describe_nodes(ensemble.trees, binner, positions, n_before)
    fields |= {"n_targets": len(baseline), "base_values_as_tensor": baseline}
    scores = add("TreeEnsembleRegressor", [features], "scores", **fields)
    if classes is None:
        means = add("Exp", [scores], "means") if link == "log" else scores
        add("Squeeze", [means, constant("column", np.array([1]))], "predictions")
        outputs = [helper.make_tensor_value_info("predictions", TensorProto.FLOAT, [None])]
    else:
        is_text = classes.dtype.kind == "U"
        names = constant("classes", classes.astype(object) if is_text else classes)
        kind = constants[-1].data_type
        if link == "logit":
            probabilities = add("Softmax", [scores], "probabilities", axis=1)
        else:
            if len(baseline) == 1:
                others = add("Sub", [constant("one", np.ones(1, np.float32)), scores], "others")
                scores = add("Concat", [others, scores], "shares", axis=1)
            limits = [constant(f"limit{x}", np.array(x, np.float32)) for x in (1e-30, 1.0)]
            scores = add("Clip", [scores, *limits], "votes")
            total = add("ReduceSum", [scores, constant("columns", np.array([1]))], "total")
            probabilities = add("Div", [scores, total], "probabilities")
        best = add("ArgMax", [scores], "best", axis=1, keepdims=0)
        labels, shape = add("Gather", [names, best], "labels"), [None, max(len(classes), 2)]
        outputs = [
            helper.make_tensor_value_info(labels, kind, [None]),
            helper.make_tensor_value_info(probabilities, TensorProto.FLOAT, shape),
        ]
    X = helper.make_tensor_value_info("X", TensorProto.DOUBLE, [None, len(binner.columns)])
    model = helper.make_model(
        helper.make_graph(nodes, "trees", [X], outputs, constants),
        producer_name="dask_dml",
        ir_version=_IR_VERSION,
        opset_imports=[helper.make_opsetid(*version) for version in _VERSIONS.items()],
    )
    named = {feature_names[column]: [*names] for column, names in categories.items()}
    properties = {"feature_names": json.dumps([*feature_names]), "categories": json.dumps(named)}
    helper.set_model_props(model, properties)
    Path(path).write_bytes(model.SerializeToString())


class _Node(NamedTuple):
    """A tree node, with fields named after the ``nodes_*`` attributes in ONNX."""

    treeids: int
    nodeids: int
    modes: str
    featureids: int = 0
    values: float = 0.0
    truenodeids: int = 0
    falsenodeids: int = 0
    missing_value_tracks_true: int = 0


def _describe_nodes(
    trees: Trees, binner: Binner, positions: NDArray[np.int64], n_before: int
) -> dict[str, Any]:
    """Return the ONNX attributes that describe all nodes and leaves.

    Many runtimes support only threshold splits, so a categorical split is written as a chain of
    threshold tests on the bin index. There is one test wherever two adjacent bins go to different
    children. Each test leads either to one of the split's two children or to the next test.

    - ``positions``: for each feature of ``binner``, its column in the ONNX operator's input.
    - ``n_before``: 1 if a constant output for the first class precedes the trees' outputs, else 0.
    """
    nodes, ends = list[_Node](), [*trees.roots[1:, 0].tolist(), len(trees.columns)]
    lefts = trees.children.tolist()
    for t, (root, end) in enumerate(zip(trees.roots[:, 0].tolist(), ends, strict=True)):
        # A categorical split may need several ONNX nodes. The extra ones are numbered after the
        # tree's original nodes.
        original, extra = list[_Node](), list[_Node]()
        for node in range(root, end):
            if lefts[node] == node:
                original.append(_Node(t, node - root, "LEAF"))
                continue
            thresholds, go_left, missing_left = _split_into_ranges(trees, binner, node)
            feature, number = int(positions[trees.columns[node]]), node - root
            *targets, last = (lefts[node] - root + 1 - goes_left for goes_left in go_left)
            for k, (threshold, target) in enumerate(zip(thresholds, targets, strict=True)):
                follower = end - root + len(extra) + (k > 0)
                below = last if k + 1 == len(thresholds) else follower
                takes_missing = int(go_left[k] == missing_left)
                branch = _Node(
                    t, number, "BRANCH_LEQ", feature, threshold, target, below, takes_missing
                )
                (extra if k else original).append(branch)
                number = follower
        nodes += original + extra
    fields = zip(_Node._fields, zip(*nodes, strict=True), strict=True)
    attributes: dict[str, Any] = {f"nodes_{name}": values for name, values in fields}
    attributes["nodes_values_as_tensor"] = np.array(attributes.pop("nodes_values"))
    leaves = np.flatnonzero(trees.children == np.arange(len(lefts)))
    numbers = np.searchsorted(trees.roots[:, 0], leaves, side="right") - 1
    return attributes | {
        "target_treeids": numbers.tolist(),
        "target_nodeids": (leaves - trees.roots[numbers, 0]).tolist(),
        "target_ids": (trees.roots[numbers, 1] + n_before).tolist(),
        "target_weights_as_tensor": trees.values[leaves],
    }


def _split_into_ranges(
    trees: Trees, binner: Binner, node: int
) -> tuple[list[float], list[int], int]:
    """Decompose a split into ranges of values that go to the same child.

    Returns the upper threshold of every range except the last, whether each range goes left, and
    whether missing values go left.
    """
    column, first = trees.columns[node], trees.rules[node]
    words = trees.words[first : first + -(-binner.sizes[column] // 64)]
    go_left = np.unpackbits(words.view(np.uint8), bitorder="little")[: binner.sizes[column]]
    missing_left = int(go_left[0])
    if binner.is_category[column]:  # In the ONNX model, categorical features are bin indices.
        last = np.flatnonzero(go_left[1:] != go_left[:-1])
        return last.astype(float).tolist(), go_left[[*last, -1]].tolist(), missing_left
    go_left = go_left[1:]
    last = np.flatnonzero(go_left[1:] != go_left[:-1])
    if not len(last):  # The split separates missing values from all others.
        return [np.inf], [1 - missing_left, missing_left], missing_left
    thresholds = binner.edges[binner.starts[column] + last].tolist()
    return thresholds, go_left[[*last, -1]].tolist(), missing_left
