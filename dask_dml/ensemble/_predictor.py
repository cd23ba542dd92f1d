"""Finished trees as plain arrays, and their predictions."""

from __future__ import annotations

import threading
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, fields
from functools import cached_property
from typing import Any, Literal, Self

import numpy as np
from numpy.typing import NDArray
from scipy.special import expit, softmax

from dask_dml._utils.resources import n_cores
from dask_dml._utils.typing import Array
from dask_dml.ensemble._binning import Binner

# Rows that are scored at a time, whose values and bins stay in the cache of a CPU.
_PIECE_ROWS = 4096

# How scores become predictions: as they are, by `exp`, by `softmax`, or as shares of votes.
Link = Literal["identity", "log", "logit", "share"]


@dataclass(frozen=True)
class Trees:
    """Trees, whose nodes stand one after the other.

    The right child of a node follows the left one. The child of a leaf is the leaf itself.
    Other children follow their parents.
    """

    roots: NDArray[np.int64]  # root and output of each tree, shape (t, 2)
    columns: NDArray[np.int64]  # column of the split, by its place in `Binner`, shape (m,)
    children: NDArray[np.int64]  # shape (m,)
    rules: NDArray[np.int64]  # first word of the rule, shape (m,)
    words: NDArray[np.uint64]  # bit b is 1 if rows with bin b go left
    values: Array  # prediction at each node, shape (m,)
    gains: Array  # by how much the split lowers the objective, shape (m,)
    weights: Array  # number of rows, shape (m,)

    @classmethod
    def none(cls) -> Self:
        """Return no trees."""
        numbers, floats = np.empty(0, np.int64), np.empty(0)
        roots, words = np.empty((0, 2), np.int64), np.empty(0, np.uint64)
        return cls(roots, numbers, numbers, numbers, words, floats, floats, floats)

    def __len__(self) -> int:
        return len(self.roots)

    def __add__(self, other: Self) -> Self:
        own = {field.name: getattr(other, field.name) for field in fields(self)}
        own["roots"] = other.roots + np.array([len(self.columns), 0])
        own["children"] = other.children + len(self.columns)
        own["rules"] = other.rules + len(self.words)
        return type(self)(**{k: np.concatenate([getattr(self, k), v]) for k, v in own.items()})

    @property
    def last_gain(self) -> float:
        """Least gain of a split in the last tree; 0 if there is none."""
        gains = self.gains[self.roots[-1, 0] :] if len(self) else self.gains
        return float(gains[gains > 0.0].min(initial=np.inf)) if gains.any() else 0.0

    def take(self, first: int, stop: int) -> Self:
        """Return the trees from a first one to the one before ``stop``."""
        nodes = np.append(self.roots[:, 0], len(self.columns))[[first, stop]]
        # The rule of leaves is the first one of each tree.
        starts = np.minimum.reduceat(self.rules, self.roots[:, 0])
        words = np.append(starts, len(self.words))[[first, stop]]
        own = {field.name: getattr(self, field.name)[slice(*nodes)] for field in fields(self)}
        own |= {"roots": self.roots[first:stop] - [nodes[0], 0], "words": self.words[slice(*words)]}
        own |= {"children": own["children"] - nodes[0], "rules": own["rules"] - words[0]}
        return type(self)(**own)

    def add_predictions(self, bins: NDArray[np.uint8], n_narrow: int, scores: Array) -> None:
        """Add the predictions for binned rows to the scores (K, n), one tree after the other."""
        from dask_dml.ensemble._kernels.predictions import add_predictions

        nodes = self.roots, self.columns, self.children, self.rules, self.words, self.values
        add_predictions(bins, n_narrow, *nodes, *self._moves, scores)

    @cached_property
    def _moves(self) -> tuple[NDArray[np.int32], NDArray[np.int64], NDArray[np.int64]]:
        """The trees in the form in which they predict fastest."""
        from dask_dml.ensemble._kernels.predictions import PLACES, find_moves

        # A rule ends where the next one begins.
        firsts = np.append(np.unique(self.rules), len(self.words))
        ends = firsts[np.searchsorted(firsts, self.rules, side="right")]
        # Each move begins at a bit that does not follow another one in its word.
        n_ranges = np.bitwise_count(self.words & ~(self.words << np.uint64(1)))
        before = np.append(0, np.cumsum(n_ranges, dtype=np.int64))
        is_split = self.children != np.arange(len(self.children))
        moves = np.empty(((before[ends] - before[self.rules])[is_split].sum(), 6), np.int32)
        starts = np.zeros(len(self) + 1, np.int64)
        nodes = np.zeros((len(self), PLACES), np.int64)
        own = self.roots, self.columns, self.children, self.rules, ends, self.words
        find_moves(*own, moves, starts, nodes)
        return moves, starts, nodes


@dataclass(frozen=True)
class Ensemble:
    """Trees with the bins that they were grown on."""

    binner: Binner
    trees: Trees
    baseline: Array  # scores without trees, shape (K,)

    def score(self, X: Any) -> Array:
        """Return the scores (n, K) of rows (n, p)."""

        def score_piece(first: int) -> Array:
            bins = self.binner(X[first : first + _PIECE_ROWS])
            scores = np.repeat(self.baseline[:, None], len(bins), axis=1)
            self.trees.add_predictions(bins, self.binner.n_narrow, scores)
            return scores

        first, *others = range(0, max(X.shape[0], 1), _PIECE_ROWS)
        pieces = [score_piece(first)]
        # Other threads, such as those of Dask, have neighbours that are at work already.
        is_alone = threading.current_thread() is threading.main_thread()
        with ThreadPoolExecutor(n_cores() if is_alone else 1) as pool:
            pieces += pool.map(score_piece, others)
        return np.concatenate(pieces, axis=1).T


def apply_link(link: Link, scores: Array) -> Array:
    """Turn scores (n, K) into expected values (n,), or into the probabilities of all classes."""
    if link == "identity":
        return scores[:, 0]
    if link == "log":
        return np.asarray(np.exp(scores[:, 0]))
    if link == "logit":
        if scores.shape[1] == 1:
            return np.hstack([expit(-scores), expit(scores)])
        return np.asarray(softmax(scores, axis=1))
    shares = np.clip(scores, 0.0, 1.0)
    if scores.shape[1] == 1:
        return np.hstack([1.0 - shares, shares])
    shares = np.maximum(shares, 1e-300)  # there may be no votes at all
    return np.asarray(shares / shares.sum(axis=1, keepdims=True))
