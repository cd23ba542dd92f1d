"""Fitted trees, stored as flat arrays, and prediction with them."""

from __future__ import annotations

from dataclasses import dataclass, fields, replace
from functools import cached_property
from typing import Any, NamedTuple, Self

import numpy as np
from numpy.typing import NDArray

from dask_dml._math import kernels
from dask_dml._math.matrix.operations import BlockMatrix, Csr
from dask_dml._utils.batches import batch_slices
from dask_dml._utils.serialization import check_arrays, require
from dask_dml._utils.threads import map_row_batches
from dask_dml._utils.typing import Array
from dask_dml.ensemble._binning import BinLayout, Binner

# Samples are predicted in batches of this size, so that each batch stays in the CPU cache.
_PIECE_ROWS = 4096
# The prediction kernel needs dense data. Sparse data is therefore converted in batches of at most
# this many values, after dropping the features that no tree uses.
_DENSE_BATCH_VALUES = 2**22
# See `Move` in _math/kernels/trees/predictions.cpp.
_MOVE = np.dtype(
    [
        ("column", np.int64),
        *((name, np.uint8) for name in ("old_slot", "new_slot", "low", "extent", "high")),
    ],
    align=True,
)
# See `Step` there.
_STEP = np.dtype(
    [("to_left_child", np.int32), ("column", np.uint16), ("low", np.uint8), ("extent", np.uint8)]
)


class TreeArrays(NamedTuple):
    """The arrays of a `Trees` object, in the form that the kernels read."""

    # `roots`, `ends` and `outputs` have one entry per tree. Tree t consists of the nodes
    # `roots[t]:ends[t]`, and contributes to output `outputs[t]`. `bitsets` concatenates the bitsets
    # that say which bins go left at each split. The other arrays have one entry per node.
    roots: NDArray[np.int64]
    ends: NDArray[np.int64]
    outputs: NDArray[np.int64]
    columns: NDArray[np.int64]
    children: NDArray[np.int64]
    bitset_starts: NDArray[np.int64]
    bitsets: NDArray[np.uint64]
    values: Array  # shape (nodes, V); a tree adds to V consecutive outputs


class MoveTable(NamedTuple):
    """A sequence of trees, translated into rules that SIMD code can apply to samples."""

    moves: NDArray[Any]  # the rules of all trees, with dtype `_MOVE`
    starts: NDArray[np.int64]  # The rules of tree t are `moves[starts[t] : starts[t + 1]]`.
    # A sample whose label (slot) is s after all the rules of tree t is at node `nodes[t, s]`.
    nodes: NDArray[np.int64]
    steps: NDArray[Any]  # for samples that walk down a tree, one for each node


@dataclass(frozen=True)
class Trees:
    """A sequence of t trees whose m nodes are concatenated into flat arrays.

    Children come after their parent, and a right child directly follows its left sibling. A leaf is
    marked by being its own child. The field names are also the keys in saved models.
    """

    # For each tree, the index of its root node and of the model output that it predicts; (t, 2).
    roots: NDArray[np.int64]
    # The feature that each node splits on, as an index into `Binner.columns`; shape (m,).
    columns: NDArray[np.int64]
    children: NDArray[np.int64]  # left child of each node, shape (m,)
    # Each split is stored as a bitset, in which bit b is set if bin b goes left. `words` holds all
    # bitsets end to end, and `rules[i]` is the index in `words` where node i's bitset starts.
    rules: NDArray[np.int64]
    words: NDArray[np.uint64]
    # The value of each node, shape (m,). For trees that predict K outputs at once, it is (m, K).
    values: Array
    gains: Array  # gain of each node's split, shape (m,)
    weights: Array  # number of training samples in each node, shape (m,)

    @classmethod
    def none(cls) -> Self:
        """Return an empty sequence of trees."""
        numbers = np.empty(0, np.int64)
        floats = np.empty(0)
        roots = np.empty((0, 2), np.int64)
        words = np.empty(0, np.uint64)
        return cls(
            roots=roots,
            columns=numbers,
            children=numbers,
            rules=numbers,
            words=words,
            values=floats,
            gains=floats,
            weights=floats,
        )

    def __len__(self) -> int:
        return len(self.roots)

    @property
    def last_min_gain(self) -> float:
        """Smallest split gain in the last tree, or 0 if that tree has no splits."""
        if not len(self):
            return 0.0
        last_root = self.roots[-1, 0]
        return kernels.find_min_gain(self.gains[last_root:])

    def take(self, first: int, stop: int) -> Self:
        """Return the trees with indices from ``first`` up to, but not including, ``stop``."""
        first_node, first_word = self._locate(first)
        stop_node, stop_word = self._locate(stop)
        nodes = slice(first_node, stop_node)
        taken = type(self)(
            roots=self.roots[first:stop],
            columns=self.columns[nodes],
            children=self.children[nodes],
            rules=self.rules[nodes],
            words=self.words[first_word:stop_word],
            values=self.values[nodes],
            gains=self.gains[nodes],
            weights=self.weights[nodes],
        )
        if first == 0:  # No index changes, so nothing is copied.
            return taken
        return replace(
            taken,
            roots=taken.roots - np.array([first_node, 0], np.int64),
            children=taken.children - first_node,
            rules=taken.rules - first_word,
        )

    def _locate(self, tree: int) -> tuple[int, int]:
        """Return the index of a tree's first node, and where its bitsets start in ``words``.

        For the index past the last tree, these are the total numbers of nodes and of words.
        """
        if tree == len(self):
            return len(self.columns), len(self.words)
        stop = self.roots.item(tree + 1, 0) if tree + 1 < len(self) else len(self.columns)
        # A tree's last node is a leaf, whose dummy bitset comes before those of the tree's splits.
        return self.roots.item(tree, 0), self.rules.item(stop - 1)

    @property
    def is_split(self) -> NDArray[np.bool_]:
        """Which nodes are not leaves."""
        return np.asarray(self.children != np.arange(len(self.children)))

    @property
    def tree_of_node(self) -> NDArray[np.intp]:
        """The index of each node's tree."""
        return np.repeat(np.arange(len(self)), np.diff(self.roots[:, 0], append=len(self.columns)))

    def check(self, layout: BinLayout, n_outputs: int) -> None:
        """Raise ValueError unless these arrays are well-formed trees for the given features."""
        n_nodes = len(self.columns)
        columns = self.columns
        children = self.children
        check_arrays(np.int64, (len(self), 2), roots=self.roots)
        check_arrays(np.int64, (n_nodes,), columns=columns, children=children, rules=self.rules)
        check_arrays(np.float64, (n_nodes,), gains=self.gains, weights=self.weights)
        is_multi_output = self.values.ndim > 1
        check_arrays(
            np.float64, (n_nodes, n_outputs) if is_multi_output else (n_nodes,), values=self.values
        )

        root_nodes, outputs = self.roots.T
        require(len(root_nodes) and root_nodes[0] == 0, "roots")
        tree_sizes = np.diff(root_nodes, append=n_nodes)
        require((tree_sizes > 0).all(), "roots")
        require(root_nodes.min() >= 0 and outputs.min() >= 0, "roots")
        # A tree that predicts all outputs at once must start at output 0.
        require(outputs.max() < (1 if is_multi_output else n_outputs), "roots")
        require(columns.min() >= 0 and columns.max() < len(layout.n_words), "columns")
        self._check_children()
        self._check_bitsets(layout)

    def _check_children(self) -> None:
        """Require breadth-first order: a tree's split i has the children 2 i + 1 and 2 i + 2."""
        is_split = self.is_split
        tree_of_node = self.tree_of_node
        n_splits = np.bincount(tree_of_node, weights=is_split)
        require(np.array_equal(np.bincount(tree_of_node), 2 * n_splits + 1), "children")

        root_of_node = self.roots[tree_of_node, 0]
        n_earlier_splits = is_split.cumsum() - is_split
        split_in_tree = n_earlier_splits - n_earlier_splits[root_of_node]
        expected = root_of_node + 2 * split_in_tree + 1
        is_after_parent = expected > np.arange(len(expected))
        is_valid = (self.children == expected) & is_after_parent
        require(is_valid[is_split].all(), "children")

    def _check_bitsets(self, layout: BinLayout) -> None:
        """Require that each tree has a dummy bitset for its leaves, and then one for each split."""
        is_split = self.is_split
        tree_of_node = self.tree_of_node
        dummy_length = layout.n_words[0]
        lengths = np.where(is_split, layout.n_words[self.columns], 0)
        split_words_before = lengths.cumsum() - lengths
        dummy_words_before = (tree_of_node + 1) * dummy_length
        starts = split_words_before + dummy_words_before
        dummy_starts = starts[self.roots[:, 0]] - dummy_length
        expected = np.where(is_split, starts, dummy_starts[tree_of_node])
        # `rules` has the index in `words` at which each node's bitset starts.
        require(np.array_equal(self.rules, expected), "rules")
        check_arrays(np.uint64, (starts[-1] + lengths[-1],), words=self.words)

    def add_predictions(
        self, bins: NDArray[np.uint8] | Csr, layout: BinLayout, raw_predictions: Array
    ) -> None:
        """Add each tree's leaf values for the binned samples to ``raw_predictions`` (K, n)."""
        if not len(self):
            return
        if isinstance(bins, np.ndarray):
            self._add_dense(bins, layout, raw_predictions)
            return

        # The kernel needs dense data, so convert the features in use, one batch of rows at a time.
        used_features, trees = self._renumbered
        bins = bins[:, used_features]
        layout = layout.take(used_features)
        batch_rows = max(_DENSE_BATCH_VALUES // len(used_features), 1)
        for batch in batch_slices(bins.shape[0], batch_rows):
            contiguous = raw_predictions[:, batch].copy()
            trees._add_dense(layout.densify(bins[batch]), layout, contiguous)
            raw_predictions[:, batch] = contiguous

    def _add_dense(self, bins: NDArray[np.uint8], layout: BinLayout, out: Array) -> None:
        kernels.add_predictions(
            np.ascontiguousarray(bins),
            layout=layout,
            trees=self.kernel_arrays,
            table=self._moves,
            raw_predictions=out,
        )

    @cached_property
    def _renumbered(self) -> tuple[NDArray[np.int64], Trees]:
        """The features that the trees use, and the same trees for data that has only those."""
        used, columns = np.unique(self.columns, return_inverse=True)
        return used, replace(self, columns=columns.astype(np.int64))

    @property
    def arrays(self) -> dict[str, NDArray[Any]]:
        """A new dict of the fields, by their names."""
        return {field.name: getattr(self, field.name) for field in fields(self)}

    def __getstate__(self) -> dict[str, Any]:
        # The cached tables are as large as the trees themselves, and quick to rebuild.
        return self.arrays

    @cached_property
    def kernel_arrays(self) -> TreeArrays:
        """The trees as a `TreeArrays` named tuple, which can be passed to kernels."""
        roots, outputs = self.roots.T.copy()
        return TreeArrays(
            roots=roots,
            ends=np.append(roots, len(self.columns))[1:],  # Each tree ends where the next starts.
            outputs=outputs,
            columns=self.columns,
            children=self.children,
            bitset_starts=self.rules,
            bitsets=self.words,
            values=self.values.reshape(len(self.values), -1),
        )

    @cached_property
    def _moves(self) -> MoveTable:
        """The trees in the format of the SIMD prediction kernel.

        Each split becomes one or more "moves". A move sends the node's samples to the left child if
        their bin lies in a given range.
        """
        # The splits' bitsets are stored end to end, so each ends where the next one starts.
        # `rules` has the start of each node's bitset in `words`.
        boundaries = np.append(np.unique(self.rules), [len(self.words)])
        bitset_ends = boundaries[np.searchsorted(boundaries, self.rules, side="right")]
        table = MoveTable(
            moves=np.empty(self._count_bit_runs(bitset_ends), _MOVE),
            starts=np.zeros(len(self) + 1, np.int64),
            nodes=np.zeros((len(self), kernels.MAX_SLOTS), np.int64),
            steps=np.zeros(len(self.children), _STEP),
        )
        kernels.build_moves(self.kernel_arrays, bitset_ends, table)
        return table

    def _count_bit_runs(self, bitset_ends: NDArray[Any]) -> int:
        """Count the runs of set bits in the splits' words, which bounds the number of moves."""
        # A run starts at each set bit whose lower neighbor is not set.
        run_starts = self.words & ~(self.words << np.uint64(1))
        n_runs_before = np.append(0, np.cumsum(np.bitwise_count(run_starts), dtype=np.int64))
        n_runs = n_runs_before[bitset_ends] - n_runs_before[self.rules]
        return int(n_runs[self.is_split].sum())


@dataclass(frozen=True)
class Ensemble:
    """A fitted model: the trees, the binner they were grown with, and the baseline prediction."""

    binner: Binner
    trees: Trees
    baseline: Array  # raw prediction before the first tree, shape (K,)

    def check(self) -> None:
        """Raise ValueError unless the model is well formed."""
        check_arrays(np.float64, (self.baseline.size,), baseline=self.baseline)
        layout = self.binner.layout  # This checks the binner.
        self.trees.check(layout, len(self.baseline))

    def apply(self, X: BlockMatrix) -> NDArray[np.int64]:
        """Return the index of each sample's leaf within each tree, shape (n, trees)."""
        trees = self.trees
        first_nodes = self.trees.roots[:, 0]
        indices = np.arange(len(trees.columns)) - first_nodes[trees.tree_of_node]
        # Reuse the prediction kernel: give each tree an output of its own, and replace each node's
        # value with its index.
        roots = np.column_stack([first_nodes, np.arange(len(trees))])
        numbered = replace(trees, roots=roots, values=indices.astype(np.float64))
        return Ensemble(self.binner, numbered, np.zeros(len(trees))).raw_predict(X).astype(np.int64)

    def raw_predict(self, X: BlockMatrix) -> Array:
        """Return the raw predictions, shape (n, K), for samples of shape (n, p)."""

        def predict_batch(batch: BlockMatrix) -> Array:
            raw_predictions = np.repeat(self.baseline[:, None], batch.shape[0], axis=1)
            self.trees.add_predictions(self.binner(batch), self.binner.layout, raw_predictions)
            return raw_predictions

        return np.concatenate(map_row_batches(predict_batch, X, _PIECE_ROWS), axis=1).T
