"""The intermediate form of an exported model: a graph of expressions that are evaluated per row.

Every expression is a float64, except for an input of text. A missing value is NaN, which is NULL in
SQL. The functions here define all operations, apart from the arithmetic operators of `Expression`.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import reduce
from operator import add
from typing import Any, Literal, NamedTuple, TypeAlias

from numpy.typing import NDArray

# Times and durations are read as seconds. A "time" has no time zone, and an "instant" has one.
InputKind: TypeAlias = Literal["number", "text", "time", "instant", "duration"]
Operand: TypeAlias = "Expression | float"

# A sum of weights is raised to this before we divide by it.
MIN_TOTAL_WEIGHT = 1e-300


@dataclass(frozen=True, eq=False, repr=False)
class Expression:
    """An operation on other expressions. ``parameter`` holds whatever else it needs."""

    operation: str
    operands: tuple[Expression, ...] = ()
    parameter: Any = None

    @property
    def is_text(self) -> bool:
        return self.operation == "input" and self.parameter.kind == "text"

    def __add__(self, other: Operand) -> Expression:
        return _apply("add", self, other)

    def __sub__(self, other: Operand) -> Expression:
        return _apply("subtract", self, other)

    def __mul__(self, other: Operand) -> Expression:
        return _apply("multiply", self, other)

    def __truediv__(self, other: Operand) -> Expression:
        return _apply("divide", self, other)

    def __floordiv__(self, other: float) -> Expression:
        return floor(self / other)

    def __mod__(self, other: float) -> Expression:
        return self - self // other * other


class Input(NamedTuple):
    """A raw column."""

    name: str
    kind: InputKind


class CategoryValue(NamedTuple):
    """A category that is matched by value, not by text; see `spellings`. Times are microseconds."""

    kind: Literal["number", "time", "duration"]
    value: float


class LookupTable(NamedTuple):
    """The result for each known key, for all other keys, and for a missing key."""

    known: Mapping[Any, float]
    other: float
    missing: float

    def get(self, key: float) -> float:
        """Look up a number."""
        return self.missing if math.isnan(key) else self.known.get(key, self.other)


class SplitNode(NamedTuple):
    """A tree node that sends a value left if it is at most ``test``, or one of ``test``."""

    operand: int
    test: float | tuple[int, ...]
    is_missing_left: bool
    left: int
    right: int


# The root comes first, and children follow their parent. A leaf is its value.
Nodes: TypeAlias = Sequence[SplitNode | float]


@dataclass(frozen=True)
class GraphOutputs:
    """What a model predicts.

    If there are ``labels``, the only prediction is an index into them. ``is_matrix`` says whether
    the predictions have the shape (n, k) in Python, rather than (n,). ``scores`` are those of
    `decision_function`, which meta-estimators use but no format outputs. ``is_exact`` says
    whether every runtime computes the probabilities and scores as Python does, to the last bit.
    """

    predictions: Sequence[Expression]
    is_matrix: bool = False
    labels: NDArray[Any] | None = None
    probabilities: Sequence[Expression] = ()
    scores: Sequence[Expression] = ()
    is_exact: bool = False


@dataclass(frozen=True)
class Graph:
    """A whole pipeline."""

    inputs: Sequence[Expression]
    outputs: GraphOutputs

    @property
    def input_columns(self) -> list[Input]:
        """The name and kind of each input."""
        return [expression.parameter for expression in self.inputs]

    @property
    def input_names(self) -> list[str]:
        """The name of each input."""
        return [column.name for column in self.input_columns]

    def topological_order(self) -> list[Expression]:
        """List all expressions, each after its operands."""
        done: dict[Expression, None] = {}  # an ordered set
        # Recursion would be too deep for a sum of a thousand trees.
        stack = [*self.inputs, *self.outputs.predictions, *self.outputs.probabilities][::-1]
        while stack:
            pending_operands = [operand for operand in stack[-1].operands if operand not in done]
            if pending_operands:
                stack.extend(reversed(pending_operands))
            else:
                done[stack.pop()] = None
        return list(done)


def constant(value: float) -> Expression:
    """Return the same value for every row."""
    return Expression("constant", parameter=float(value))


def _apply(operation: str, *operands: Operand, parameter: object = None) -> Expression:
    wrapped = (x if isinstance(x, Expression) else constant(x) for x in operands)
    return Expression(operation, tuple(wrapped), parameter)


def floor(x: Expression) -> Expression:
    """Round down."""
    return _apply("floor", x)


def absolute(x: Expression) -> Expression:
    """Return the absolute value."""
    return _apply("absolute", x)


def exp(x: Expression) -> Expression:
    """Return the exponential."""
    return _apply("exp", x)


def log(x: Expression) -> Expression:
    """Return the natural logarithm of a positive number."""
    return _apply("log", x)


def asinh(x: Expression) -> Expression:
    """Return the inverse hyperbolic sine."""
    return _apply("asinh", x)


def float32(x: Expression) -> Expression:
    """Round to the nearest float32."""
    return _apply("float32", x)


def has_zone(time: Expression) -> Expression:
    """Return 1 where an input is an absolute time, and 0 where it is a local time."""
    return _apply("has_zone", time)


def if_less(x: Operand, y: Operand, then: Operand, otherwise: Operand) -> Expression:
    """Choose ``then`` if x < y. That is false if either is missing."""
    return _apply("if_less", x, y, then, otherwise)


def if_missing(x: Expression, then: Operand, otherwise: Operand) -> Expression:
    """Choose ``then`` if x is missing."""
    return _apply("if_missing", x, then, otherwise)


def equals(x: Expression, value: float) -> Expression:
    """Return 1 if x has the value, and otherwise 0, even if x is missing."""
    return _apply("equals", x, parameter=float(value))


def lookup(x: Expression, known: Mapping[Any, float], other: float, missing: float) -> Expression:
    """Return ``known.get(x, other)`` for a number or text x, or ``missing`` if x is missing."""
    if x.operation == "lookup":
        return _merge_lookups(x, LookupTable(known, other, missing))
    # Keys that give `other` are redundant, unless they override a `CategoryValue`.
    if not any(isinstance(key, CategoryValue) for key in known):
        # The empty string stays, because `to_onnx` must know if it differs from a missing value.
        known = {key: value for key, value in known.items() if value != other or key == ""}
    known = {key: float(value) for key, value in known.items()}
    return _apply("lookup", x, parameter=LookupTable(known, float(other), float(missing)))


def _merge_lookups(inner_lookup: Expression, outer: LookupTable) -> Expression:
    """Return one lookup that has the effect of ``inner_lookup`` followed by ``outer``."""
    (x,) = inner_lookup.operands
    inner: LookupTable = inner_lookup.parameter
    known = {key: outer.get(value) for key, value in inner.known.items()}
    return lookup(x, known, outer.get(inner.other), outer.get(inner.missing))


def tree(operands: Sequence[Expression], nodes: Nodes) -> Expression:
    """Return the value of the leaf that a row reaches."""
    return Expression("tree", tuple(operands), nodes)


def dot(operands: Sequence[Expression], weights: Iterable[float]) -> Expression:
    """Return a weighted sum. The terms for the one-hot features of a column become one lookup."""
    terms = []
    term_weights = []
    weights_by_column: dict[Expression, dict[float, float]] = {}
    for x, weight in zip(operands, map(float, weights), strict=True):
        if x.operation == "equals":
            (column,) = x.operands
            weight_by_code = weights_by_column.setdefault(column, {})
            weight_by_code[x.parameter] = weight_by_code.get(x.parameter, 0.0) + weight
        else:
            terms.append(x)
            term_weights.append(weight)
    for column, weight_by_code in weights_by_column.items():
        terms.append(lookup(column, weight_by_code, other=0.0, missing=0.0))
        term_weights.append(1.0)
    return _apply("dot", *terms, parameter=term_weights)


def maximum(operands: Sequence[Expression]) -> Expression:
    """Return the largest value. Either all operands are missing, or none."""
    return _apply("maximum", *operands) if len(operands) > 1 else operands[0]


def index_of(x: Expression, operands: Sequence[Expression]) -> Expression:
    """Return the index of the first operand that equals x, which is missing if x is."""
    return _apply("index_of", x, *operands)


# -- built from the operations above --------------------------------------------------------------


def fill(x: Expression, value: float) -> Expression:
    """Replace missing values."""
    return if_missing(x, then=value, otherwise=x)


def finite(x: Expression) -> Expression:
    """Turn infinite values into missing ones."""
    return if_less(absolute(x), math.inf, then=x, otherwise=math.nan)


def if_equal(x: Expression, value: float, then: Operand, otherwise: Operand) -> Expression:
    """Choose ``then`` if x has the value."""
    return if_less(0.0, equals(x, value), then, otherwise)


def clip(x: Expression, low: float, high: float) -> Expression:
    """Limit x to a range; a missing value stays missing."""
    clipped = x
    if high != math.inf:
        clipped = if_less(high, x, then=high, otherwise=clipped)
    if low != -math.inf:
        clipped = if_less(x, low, then=low, otherwise=clipped)
    return clipped


def argmax(scores: Sequence[Expression]) -> Expression:
    """Return the index of the first largest score."""
    return index_of(maximum(scores), scores)


def normalize(weights: Sequence[Expression]) -> list[Expression]:
    """Divide non-negative weights by their sum."""
    total = clip(reduce(add, weights), MIN_TOTAL_WEIGHT, math.inf)
    return [weight / total for weight in weights]


def softmax(scores: Sequence[Expression]) -> list[Expression]:
    """Turn the scores of all classes into probabilities."""
    largest = maximum(scores)
    return normalize([exp(score - largest) for score in scores])


def sigmoid(x: Expression) -> Expression:
    """Turn log-odds into a probability."""
    return constant(1.0) / (exp(x * -1.0) + 1.0)


def step_function(x: Expression, edges: Sequence[float], values: Sequence[float]) -> Expression:
    """Return ``values[k]`` if k of the sorted edges are at most x; missing values stay missing."""
    nodes: list[SplitNode | float] = []
    # Build a binary search tree. `ranges[i]` has the lowest and highest k below node i. The list
    # doubles as a queue: the loop appends each node's children, and reaches them later.
    ranges = [(0, len(edges))]
    for low, high in ranges:
        if low == high:
            nodes.append(float(values[low]))
            continue
        middle = (low + high) // 2
        # A split tests x <= below, which is the same as x < edge.
        below = math.nextafter(edges[middle], -math.inf)
        left = len(ranges)
        nodes.append(
            SplitNode(operand=0, test=below, is_missing_left=False, left=left, right=left + 1)
        )
        ranges += [(low, middle), (middle + 1, high)]
    return if_missing(x, math.nan, tree([x], nodes))
