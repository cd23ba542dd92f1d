"""Fitted trees, stored as flat arrays, and prediction with them."""

from __future__ import annotations

import threading
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, fields
from functools import cached_property
from typing import TYPE_CHECKING, Any, Self

import numpy as np
from numpy.typing import NDArray

from dask_dml._utils.resources import n_cores
from dask_dml._utils.typing import Array
from dask_dml.ensemble._binning import Binner

if TYPE_CHECKING:
    from dask_dml.ensemble._kernels.predictions import Moves, TreeArrays

# Samples are predicted in batches of this size, so that each batch stays in the CPU cache.
_PIECE_ROWS = 4096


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
    values: Array  # value of each node, shape (m,)
    gains: Array  # gain of each node's split, shape (m,)
    weights: Array  # number of training samples in each node, shape (m,)

    @classmethod
    def none(cls) -> Self:
        """Return an empty sequence of trees."""
        numbers, floats = np.empty(0, np.int64), np.empty(0)
        roots, words = np.empty((0, 2), np.int64), np.empty(0, np.uint64)
        return cls(roots, numbers, numbers, numbers, words, floats, floats, floats)

    def __len__(self) -> int:
        return len(self.roots)

    def __add__(self, other: Self) -> Self:
        arrays = {field.name: getattr(other, field.name) for field in fields(self)}
        arrays["roots"] = other.roots + np.array([len(self.columns), 0])
        arrays["children"] = other.children + len(self.columns)
        arrays["rules"] = other.rules + len(self.words)
        return type(self)(**{k: np.concatenate([getattr(self, k), v]) for k, v in arrays.items()})

    @property
    def last_min_gain(self) -> float:
        """Smallest split gain in the last tree, or 0 if that tree has no splits."""
        gains = self.gains[self.roots[-1, 0] :] if len(self) else self.gains
        return float(gains[gains > 0.0].min(initial=np.inf)) if gains.any() else 0.0

    def take(self, first: int, stop: int) -> Self:
        """Return the trees with indices from ``first`` up to, but not including, ``stop``."""
        nodes = np.append(self.roots[:, 0], len(self.columns))[[first, stop]]
        # Find where each tree's split bitsets start in `words`. A tree's leaves all point to a
        # dummy bitset that comes first, so the start is the tree's smallest entry in `rules`.
        starts = np.minimum.reduceat(self.rules, self.roots[:, 0])
        words = np.append(starts, len(self.words))[[first, stop]]
        arrays = {field.name: getattr(self, field.name)[slice(*nodes)] for field in fields(self)}
        arrays |= {
            "roots": self.roots[first:stop] - [nodes[0], 0],
            "words": self.words[slice(*words)],
        }
        arrays |= {"children": arrays["children"] - nodes[0], "rules": arrays["rules"] - words[0]}
        return type(self)(**arrays)

    def add_predictions(
        self, bins: NDArray[np.uint8], n_narrow: int, raw_predictions: Array
    ) -> None:
        """Add each tree's leaf values for the binned samples to ``raw_predictions`` (K, n)."""
        from dask_dml.ensemble._kernels.predictions import add_predictions

        add_predictions(bins, n_narrow, self.kernel_arrays, self._moves, raw_predictions)

    @cached_property
    def kernel_arrays(self) -> TreeArrays:
        """The trees as a `TreeArrays` named tuple, which can be passed to numba kernels."""
        from dask_dml.ensemble._kernels.predictions import TreeArrays

        roots, outputs = self.roots.T.copy()
        return TreeArrays(
            roots=roots,
            ends=np.append(roots, len(self.columns))[1:],
            outputs=outputs,
            columns=self.columns,
            children=self.children,
            bitset_starts=self.rules,
            bitsets=self.words,
            values=self.values,
        )

    @cached_property
    def _moves(self) -> Moves:
        """The trees in the format of the SIMD prediction kernel.

        Each split becomes one or more "moves". A move sends the node's samples to the left child if
        their bin lies in a given range.
        """
        from dask_dml.ensemble._kernels.predictions import MAX_SLOTS, MOVE, Moves, build_moves

        # The splits' bitsets are stored end to end, so each ends where the next one starts.
        firsts = np.append(np.unique(self.rules), len(self.words))
        ends = firsts[np.searchsorted(firsts, self.rules, side="right")]
        # Count the moves to allocate: one for each run of consecutive set bits in a 64-bit word.
        n_ranges = np.bitwise_count(self.words & ~(self.words << np.uint64(1)))
        before = np.append(0, np.cumsum(n_ranges, dtype=np.int64))
        is_split = self.children != np.arange(len(self.children))
        moves = Moves(
            moves=np.empty((before[ends] - before[self.rules])[is_split].sum(), MOVE),
            starts=np.zeros(len(self) + 1, np.int64),
            nodes=np.zeros((len(self), MAX_SLOTS), np.int64),
        )
        build_moves(self.kernel_arrays, ends, moves)
        return moves


@dataclass(frozen=True)
class Ensemble:
    """A fitted model: the trees, the binner they were grown with, and the baseline prediction."""

    binner: Binner
    trees: Trees
    baseline: Array  # raw prediction before the first tree, shape (K,)

    def raw_predict(self, X: Any) -> Array:
        """Return the raw predictions, shape (n, K), for samples of shape (n, p)."""

        def predict_batch(first: int) -> Array:
            bins = self.binner(X[first : first + _PIECE_ROWS])
            raw_predictions = np.repeat(self.baseline[:, None], len(bins), axis=1)
            self.trees.add_predictions(bins, self.binner.n_narrow, raw_predictions)
            return raw_predictions

        first, *others = range(0, max(X.shape[0], 1), _PIECE_ROWS)
        pieces = [predict_batch(first)]
        # Use all cores only when called from the main thread. Any other thread, such as a Dask
        # worker's, is assumed to belong to a thread pool that already keeps the cores busy.
        is_main_thread = threading.current_thread() is threading.main_thread()
        with ThreadPoolExecutor(n_cores() if is_main_thread else 1) as pool:
            pieces += pool.map(predict_batch, others)
        return np.concatenate(pieces, axis=1).T
