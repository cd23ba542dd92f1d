"""Translates a graph of expressions to ONNX. Each expression becomes a tensor of shape (n,)."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import ArrayLike, DTypeLike, NDArray

from dask_dml._tools.export.expressions import (
    Expression,
    Graph,
    GraphOutputs,
    LookupTable,
    Nodes,
    SplitNode,
)
from dask_dml._utils.lazy_import import import_extra
from dask_dml._utils.version import __version__
from dask_dml.errors import IncompatibleError

if TYPE_CHECKING:
    from onnx import NodeProto, TensorProto, ValueInfoProto

_ML = "ai.onnx.ml"
# These are the first versions in which trees have float64 values and sets of categories.
_IR_VERSION = 10
_OPSETS = {"": 21, _ML: 5}
# Modes of the splits of a TreeEnsemble.
_AT_MOST = 0
_MEMBER = 6
_OPERATORS = {
    "add": "Add", "subtract": "Sub", "multiply": "Mul", "divide": "Div",
    "floor": "Floor", "absolute": "Abs", "exp": "Exp", "log": "Log", "maximum": "Max",
}  # fmt: skip
_PREDICTION = "prediction"
_PROBABILITIES = "probabilities"
# ONNX has no operator that raises an error, but a runtime names the node that has failed.
_REFUSAL = (
    "A row has a missing or infinite value or an unknown category, which this model does not "
    "accept: fill in or drop such rows"
)


def to_onnx(graph: Graph) -> bytes:
    """Return the contents of an ONNX file."""
    onnx = _import_onnx()
    names = graph.input_names
    if reserved := [name for name in names if name in ("", _PREDICTION, _PROBABILITIES)]:
        raise IncompatibleError(
            f"column {reserved[0]!r} cannot be an input in ONNX, where a name must not be empty or "
            "that of an output: rename the column, and fit again"
        )
    # Internal names start with more underscores than any column's, so the two cannot collide.
    most_underscores = max(len(name) - len(name.lstrip("_")) for name in names)
    writer = _OnnxWriter(prefix="_" * (most_underscores + 1))
    for expression in graph.topological_order():
        writer.tensors[expression] = writer.translate(expression)
    outputs = _declare_outputs(writer, graph.outputs)
    inputs = [_declare_input(name, kind) for name, kind in graph.input_columns]
    model = onnx.helper.make_model(
        onnx.helper.make_graph(
            writer.nodes, "pipeline", inputs, outputs, initializer=writer.constants
        ),
        producer_name="dask_dml",
        producer_version=__version__,
        ir_version=_IR_VERSION,
        opset_imports=[onnx.helper.make_opsetid(*opset) for opset in _OPSETS.items()],
    )
    return bytes(model.SerializeToString())


def _import_onnx() -> Any:
    return import_extra("onnx", "onnx", "export to ONNX")


def _declare_input(name: str, kind: str) -> ValueInfoProto:
    onnx = _import_onnx()
    dtype = onnx.TensorProto.STRING if kind == "text" else onnx.TensorProto.DOUBLE
    declaration: ValueInfoProto = onnx.helper.make_tensor_value_info(
        name, dtype, ["n"], doc_string=kind
    )
    return declaration


def _declare_outputs(writer: _OnnxWriter, outputs: GraphOutputs) -> list[ValueInfoProto]:
    """Add the nodes for the prediction and any probabilities, and return their declarations."""
    double = _import_onnx().TensorProto.DOUBLE
    dtype = double
    shape: list[str | int] = ["n"]
    if outputs.is_matrix:
        prediction = writer.stack(outputs.predictions)
        shape.append(len(outputs.predictions))
    elif outputs.labels is not None:
        prediction, dtype = _take_labels(writer, outputs.labels, index=outputs.predictions[0])
    else:
        prediction = writer.tensors[outputs.predictions[0]]
    declared = [writer.output(prediction, _PREDICTION, dtype, shape)]
    if outputs.probabilities:
        matrix = writer.stack(outputs.probabilities)
        shape = ["n", len(outputs.probabilities)]
        declared.append(writer.output(matrix, _PROBABILITIES, double, shape))
    return declared


def _take_labels(writer: _OnnxWriter, labels: NDArray[Any], index: Expression) -> tuple[str, int]:
    """Add the nodes for ``labels[index]``, and return that tensor's name and ONNX type."""
    if labels.dtype == object:
        labels = np.array(labels.tolist())  # NumPy infers the type of the objects.
    classes = writer.constant(labels, object if labels.dtype.kind in "UT" else labels.dtype)
    dtype = writer.constants[-1].data_type  # that of `classes`, which was just added
    # A label cannot be missing in ONNX, so that case fails on an index that is out of bounds.
    is_missing = writer.add("IsNaN", writer.tensors[index])
    position = writer.add("Where", is_missing, writer.constant(len(labels)), writer.tensors[index])
    prediction = writer.add("Gather", classes, writer.cast(position, np.int64))
    writer.nodes[-1].name = _REFUSAL
    return prediction, dtype


class _OnnxWriter:
    """Collects nodes and constants. Their names start with ``prefix``, which no column's may."""

    def __init__(self, prefix: str) -> None:
        self._onnx = _import_onnx()
        self.nodes: list[NodeProto] = []
        self.constants: list[TensorProto] = []
        self.tensors: dict[Expression, str] = {}
        self._prefix = prefix
        self._matrices: dict[tuple[Expression, ...], str] = {}

    def constant(self, values: ArrayLike, dtype: DTypeLike = np.float64) -> str:
        name = f"{self._prefix}c{len(self.constants)}"
        self.constants.append(self._onnx.numpy_helper.from_array(np.array(values, dtype), name))
        return name

    def add(self, operator: str, *inputs: str, domain: str = "", **attributes: object) -> str:
        """Append a node to the graph, and return the name of its output."""
        name = f"{self._prefix}{len(self.nodes)}"
        for key, value in attributes.items():
            if isinstance(value, np.ndarray):
                attributes[key] = self._onnx.numpy_helper.from_array(value)
        self.nodes.append(
            self._onnx.helper.make_node(operator, inputs, [name], domain=domain, **attributes)
        )
        return name

    def output(
        self, tensor: str, name: str, dtype: int, shape: Sequence[str | int]
    ) -> ValueInfoProto:
        self.nodes.append(self._onnx.helper.make_node("Identity", [tensor], [name]))
        declaration: ValueInfoProto = self._onnx.helper.make_tensor_value_info(name, dtype, shape)
        return declaration

    def cast(self, tensor: str, dtype: DTypeLike = np.float64) -> str:
        onnx_dtype = self._onnx.helper.np_dtype_to_tensor_dtype(np.dtype(dtype))
        return self.add("Cast", tensor, to=onnx_dtype)

    def stack(self, expressions: Sequence[Expression]) -> str:
        """Return a matrix with these columns."""
        key = tuple(expressions)
        if key not in self._matrices:
            axis = self.constant([1], np.int64)
            columns = [self.add("Unsqueeze", self.tensors[column], axis) for column in key]
            self._matrices[key] = self.add("Concat", *columns, axis=1)
        return self._matrices[key]

    def flatten(self, column: str) -> str:
        return self.add("Squeeze", column, self.constant([1], np.int64))

    def translate(self, expression: Expression) -> str:
        """Add the nodes of an expression whose operands are done, and return its tensor's name."""
        operands = expression.operands
        parameter = expression.parameter
        x = [self.tensors[operand] for operand in operands]
        match expression.operation:
            case "input":
                return str(parameter.name)
            case "constant":
                return self.constant(parameter)
            case "has_zone":  # In ONNX, times with a zone are always given in UTC.
                return self.constant(1.0)
            case "asinh":
                return self._asinh(x[0])
            case "float32":
                return self.cast(self.cast(x[0], np.float32))
            case "if_less":
                left, right, then, otherwise = x
                return self.add("Where", self.add("Less", left, right), then, otherwise)
            case "if_missing":
                value, then, otherwise = x
                return self.add("Where", self.add("IsNaN", value), then, otherwise)
            case "equals":
                return self.cast(self.add("Equal", x[0], self.constant(parameter)))
            case "lookup":
                return self._lookup(operands[0], parameter)
            case "tree":
                return self._tree(self.stack(operands), parameter)
            case "dot":
                weights = self.constant(np.reshape(parameter, (-1, 1)))
                return self.flatten(self.add("MatMul", self.stack(operands), weights))
            case "index_of":
                # Find the first operand among the others. Without a match, ArgMax gives 0.
                is_equal = self.add("Equal", self.stack(operands[1:]), self.stack(operands[:1]))
                matches = self.cast(is_equal, np.int32)
                index = self.cast(self.add("ArgMax", matches, axis=1, keepdims=0))
                return self.add("Where", self.add("IsNaN", x[0]), x[0], index)
            case operation:
                return self.add(_OPERATORS[operation], *x)

    def _asinh(self, x: str) -> str:
        """Compute sign(x) * log(|x| + sqrt(x**2 + 1)); ONNX Runtime has asinh only for float32."""
        abs_x = self.add("Abs", x)
        root = self.add("Sqrt", self.add("Add", self.add("Mul", x, x), self.constant(1.0)))
        # For huge values, the square overflows. But there, the root rounds to |x| anyway.
        root = self.add("Where", self.add("Less", abs_x, self.constant(1e100)), root, abs_x)
        return self.add("Mul", self.add("Sign", x), self.add("Log", self.add("Add", abs_x, root)))

    def _lookup(self, x: Expression, table: LookupTable) -> str:
        """Find each value's position among the table's keys, and take the result there."""
        results = dict(table.known)
        tensor = self.tensors[x]
        if x.is_text:
            # ONNX cannot parse text, so the keys that are a `CategoryValue` are left out.
            results = {key: value for key, value in results.items() if isinstance(key, str)}
            empty_string_result = results.setdefault("", table.missing)
            if not np.array_equal(empty_string_result, table.missing, equal_nan=True):
                raise IncompatibleError(
                    f"column {x.parameter.name!r} has the empty string as a category, but in ONNX "
                    "it stands for a missing value: replace it with None, and fit again"
                )
            key_attribute: dict[str, Any] = {"keys_strings": list(results)}
        else:
            results[math.nan] = table.missing
            key_attribute = {"keys_tensor": np.array(list(results), np.float64)}
        positions = self.add(
            "LabelEncoder",
            tensor,
            domain=_ML,
            **key_attribute,
            values_tensor=np.arange(len(results), dtype=np.int64),
            default_tensor=np.array([len(results)], np.int64),
        )
        # An unknown value gets the position after the last key, which holds `table.other`.
        return self.add("Gather", self.constant([*results.values(), table.other]), positions)

    def _tree(self, matrix: str, nodes: Nodes) -> str:
        if len(nodes) == 1:  # ONNX has no tree without a split.
            root = SplitNode(operand=0, test=0.0, is_missing_left=False, left=1, right=2)
            nodes = [root, nodes[0], nodes[0]]
        splits = [node for node in nodes if isinstance(node, SplitNode)]
        # ONNX numbers the splits and the leaves separately.
        is_leaf = np.array([not isinstance(node, SplitNode) for node in nodes])
        onnx_ids = np.where(is_leaf, is_leaf.cumsum(), (~is_leaf).cumsum()) - 1
        left, right = np.array([(split.left, split.right) for split in splits]).T

        modes = np.full(len(splits), _AT_MOST, np.uint8)
        thresholds = np.zeros(len(splits))
        members: list[float] = []  # all sets of categories, each followed by NaN
        for i, split in enumerate(splits):
            if isinstance(split.test, tuple):
                modes[i] = _MEMBER
                members += [*split.test, math.nan]
            else:
                thresholds[i] = split.test

        column = self.add(
            "TreeEnsemble",
            matrix,
            domain=_ML,
            n_targets=1,
            tree_roots=[0],
            nodes_featureids=[split.operand for split in splits],
            nodes_modes=modes,
            nodes_splits=thresholds,
            nodes_missing_value_tracks_true=[int(split.is_missing_left) for split in splits],
            nodes_truenodeids=onnx_ids[left].tolist(),
            nodes_trueleafs=is_leaf[left].astype(int).tolist(),
            nodes_falsenodeids=onnx_ids[right].tolist(),
            nodes_falseleafs=is_leaf[right].astype(int).tolist(),
            leaf_targetids=[0] * int(is_leaf.sum()),
            leaf_weights=np.array([node for node in nodes if not isinstance(node, SplitNode)]),
            membership_values=np.array(members, np.float64) if members else None,
        )
        return self.flatten(column)
