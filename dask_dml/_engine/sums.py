"""The results of blocks, and how they are added in an order that never varies."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextvars import ContextVar
from dataclasses import fields, is_dataclass
from functools import cache, lru_cache, reduce
from threading import Lock
from typing import Any, Generic, NamedTuple, Protocol, Self, TypeVar

from dask_dml._utils.batches import chunk_edges
from dask_dml.errors import IncompatibleError

T = TypeVar("T")
Node = tuple[int, int]  # (level, index) in a `TreeSum`; block i is the leaf (0, i)


class Summable(Protocol):
    """Protocol for query results, which support ``+``. Large ones also have ``nbytes``."""

    def __add__(self, other: Any, /) -> Any: ...


class Payload:
    """Base class for dataclasses that are sent between processes."""

    __slots__ = ()

    @property
    def nbytes(self) -> int:
        """Total size of the fields in bytes."""
        return count_bytes(values_of(self))


class SumRecord(Payload):
    """Base class for dataclasses of sums. Adding two records adds them field by field.

    Lists, tuples and dicts are added item by item. A field that is None in either record, because
    it was not requested, is None in the total.

    Examples
    --------
    >>> from dataclasses import dataclass
    >>> from dask_dml.core import SumRecord
    >>> @dataclass(frozen=True)
    ... class Totals(SumRecord):
    ...     n_samples: int
    ...     loss: float
    >>> Totals(2, 0.5) + Totals(3, 1.0)
    Totals(n_samples=5, loss=1.5)
    """

    __slots__ = ()

    def __add__(self, other: Self) -> Self:
        return type(self)(*map(add_results, values_of(self), values_of(other)))


def values_of(record: object) -> tuple[Any, ...]:
    """Return the field values of a dataclass, or an empty tuple for any other object."""
    kind: type = type(record)
    return tuple([getattr(record, name) for name in _field_names(kind)])


@cache
def _field_names(kind: type) -> tuple[str, ...]:
    return tuple(field.name for field in fields(kind)) if is_dataclass(kind) else ()


def add_results(a: Any, b: Any) -> Any:
    """Add two results. Lists, tuples and dicts are added item by item.

    If either is None, so is the sum. A key that only one of two dicts has keeps its value.
    """
    if a is None or b is None:
        return None
    # Subclasses that define their own addition, such as `Counter`, keep it.
    add_method = getattr(type(a), "__add__", None)
    if add_method is None and isinstance(a, dict):
        sums_of_shared_keys = {key: add_results(a[key], b[key]) for key in a.keys() & b.keys()}
        return a | b | sums_of_shared_keys
    would_concatenate = add_method is list.__add__ or add_method is tuple.__add__
    if not would_concatenate:
        return a + b
    if len(a) != len(b):
        raise IncompatibleError(
            f"the results of blocks are added item by item, but one has {len(a)} items and another "
            f"{len(b)}: to collect a value from each block, return {{block.number: value}}"
        )
    return rebuild_sequence(a, map(add_results, a, b))


def rebuild_sequence(template: T, items: Iterable[object]) -> T:
    """Return a list, tuple or named tuple of the same type as ``template``, with other items."""
    # The constructor of a named tuple takes the items one by one, and its `_make` takes them all.
    build: Callable[..., T] = getattr(type(template), "_make", type(template))
    return build(items)


def add_all(*results: Any) -> Any:
    """Add results from left to right. None stands for blocks without a result, and is skipped."""
    given = [result for result in results if result is not None]
    return reduce(add_results, given) if given else None


def get_zero(value: Any) -> Any:
    """Return a value's property ``zero``, if any. A field of a user's answer may have that name."""
    return value.zero if isinstance(getattr(type(value), "zero", None), property) else None


class Collected(list[T]):
    """A list whose items a sum collects in block order, instead of adding them."""

    def __add__(self, other: list[T]) -> Collected[T]:  # type: ignore[override]
        return Collected([*self, *other])


def count_bytes(value: object) -> int:
    """Return the size in bytes of the arrays and strings in nested lists, tuples and dicts."""
    if isinstance(value, dict):
        return sum(map(count_bytes, value.values()))
    if isinstance(value, tuple | list):
        return sum(map(count_bytes, value))
    if isinstance(value, str):
        return len(value)
    return int(getattr(value, "nbytes", 0))


# Replaces a partial sum that has to wait for its sibling with an equal one that takes less memory.
waiting_sums_pager = ContextVar[Callable[[Any], Any] | None]("waiting_sums_pager", default=None)


class TreeSum(Generic[T]):
    """A sum over blocks whose result does not depend on where or in which order they are added.

    Floating-point addition is not associative, so the additions follow a fixed binary tree over the
    block indices. Node ``(level, i)`` is the sum of blocks ``i * 2**level`` up to
    ``(i + 1) * 2**level``, computed as its left child plus its right child. A worker merges every
    pair of siblings that it holds and sends the remaining nodes, and the receiver continues the
    reduction. Several threads may add nodes at once.

    Sums of integers do not depend on their order. Such a value can say so with a property
    ``zero``, its neutral element. One node then carries the total and the others that zero, so that
    only one value is held and sent, however scattered the blocks are.

    Examples
    --------
    >>> total = TreeSum(3)
    >>> for block in (2, 0, 1):
    ...     total.add((0, block), 0.1 * (block + 1))
    >>> total.value
    0.6000000000000001
    """

    def __init__(self, n_blocks: int) -> None:
        if n_blocks < 1:
            raise ValueError(f"TreeSum(n_blocks=...) must be at least 1, got {n_blocks}")
        self.n_blocks = n_blocks
        self._root_level = (n_blocks - 1).bit_length()  # ceil(log2(n_blocks))
        self._nodes: dict[Node, T] = {}
        # Every node that was added, and all nodes above it. This set detects overlapping nodes.
        self._touched: set[Node] = set()
        self._carrier: Node | None = None  # of the total, if the values have a zero
        self._adding = Lock()

    def add(self, node: Node, value: T) -> None:
        """Insert a partial sum, and merge it up the tree as far as its siblings are available."""
        with self._adding:
            self._claim(node)
            self._merge_upward(node, value)

    def _merge_upward(self, node: Node, total: T) -> None:
        level, index = node
        zero = get_zero(total)
        while level < self._root_level:
            is_right_child = index % 2 == 1
            sibling = (level, index - 1 if is_right_child else index + 1)
            # At the right edge of the tree, a node may have no sibling, and moves up unchanged.
            has_sibling = _first_block(sibling) < self.n_blocks
            if sibling in self._nodes:
                other = self._nodes.pop(sibling)
                total = add_all(other, total) if is_right_child else add_all(total, other)
            elif has_sibling:
                may_wait_long = zero is None and (level > 0 or is_right_child)
                if may_wait_long and (page_out := waiting_sums_pager.get()):
                    total = page_out(total)
                break  # The merging goes on when the sibling arrives.
            level += 1
            index //= 2
        if zero is not None and self._carrier in self._nodes:
            self._nodes[self._carrier] = add_all(self._nodes[self._carrier], total)
            total = zero
        elif zero is not None:
            self._carrier = level, index
        self._nodes[level, index] = total

    def _claim(self, node: Node) -> None:
        """Mark a node as added. Raises ValueError if a block is unknown or would count twice."""
        level, index = node
        is_in_tree = 0 <= level <= self._root_level and 0 <= _first_block(node) < self.n_blocks
        if not is_in_tree:
            raise ValueError(f"node {node} is not in a tree of {self.n_blocks} blocks")
        n_levels_above = self._root_level - level
        path_to_root = [(level + n_up, index // 2**n_up) for n_up in range(n_levels_above + 1)]
        is_within_a_sum = not self._nodes.keys().isdisjoint(path_to_root)
        contains_a_sum = node in self._touched
        if contains_a_sum or is_within_a_sum:
            raise ValueError(f"node {node} was added before, or a part of it")
        self._touched.update(path_to_root)

    def update(self, nodes: Iterable[tuple[Node, T]]) -> None:
        """Add several nodes."""
        for node, value in nodes:
            self.add(node, value)

    @property
    def nodes(self) -> list[tuple[Node, T]]:
        """The nodes that have not been merged yet, in block order.

        Values with a property ``zero`` may be added in any order. The first node then carries
        their total, and the others carry that zero.
        """
        nodes = sorted(self._nodes, key=_first_block)
        values = [self._nodes[node] for node in nodes]
        zero = get_zero(values[0]) if len(values) > 1 else None
        if zero is not None:
            values = [add_all(*values)] + [zero] * (len(values) - 1)
        return list(zip(nodes, values, strict=True))

    @property
    def value(self) -> T:
        """The sum over all blocks. Raises a ValueError if a block is still missing."""
        if (self._root_level, 0) not in self._nodes:
            raise ValueError(f"some of {self.n_blocks} blocks have not been added")
        return self._nodes[self._root_level, 0]


class CoveredRun(NamedTuple):
    """A node of a `TreeSum`, and the positions of its blocks in some list."""

    node: Node
    start: int
    stop: int


@lru_cache(maxsize=64)  # A worker has the same blocks round after round.
def cover_blocks(n_blocks: int, numbers: tuple[int, ...]) -> tuple[CoveredRun, ...]:
    """Return the nodes that are left when the blocks with these ascending numbers are added."""
    counts = TreeSum[int](n_blocks)
    counts.update(((0, number), 1) for number in numbers)
    nodes, lengths = zip(*counts.nodes, strict=True)
    edges = chunk_edges(lengths)
    return tuple(map(CoveredRun, nodes, edges, edges[1:]))


def _first_block(node: Node) -> int:
    level, index = node
    return index << level
