"""SGD on sparse blocks, each of which changes only the coefficients of its working set.

A key's *coverage* is the fraction of the rows that are in blocks with that key. Two rules follow:

- The blocks with a key also apply the penalty that the others owe it, so nothing has to visit the
  keys that a block lacks (Niu et al. 2011, "Hogwild!").
- The blocks' mean change suits a frequent feature, which each block fits by itself. A rare one
  needs their sum. So the mean is multiplied by a *gain* between the two. Loss and penalty get the
  same gain, so the minimum stays where it is.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import NamedTuple

import numpy as np
import scipy.sparse

from dask_dml._engine.data_summary import DataSummary, EncodedQuery
from dask_dml._engine.query import Block, Step
from dask_dml._engine.sgd.local_sgd import BlockUpdate, StepSums
from dask_dml._engine.sums import SumRecord
from dask_dml._engine.working_set import RenumberColumns
from dask_dml._numerics.matrix.keyed import KeyedValues, Keys
from dask_dml._numerics.matrix.operations import Csr
from dask_dml._utils.typing import Array
from dask_dml.core._run import Run
from dask_dml.linear_model._objective.local_steps import LinearSteps, Walk, open_block
from dask_dml.linear_model._objective.step_rule import (
    HUBER,
    LOG,
    PASSIVE,
    SQUARED_HINGE,
    SQUARED_INSENSITIVE,
    StepRule,
)

# The largest second derivative of each loss. Those with a kink have none.
_MAX_HESSIANS = {LOG: 0.25, HUBER: 1.0, SQUARED_HINGE: 2.0, SQUARED_INSENSITIVE: 2.0}
# Exchanging a key takes at least as long as stepping over this many stored values.
_VALUES_PER_KEY = 4
# A raised learning rate adds noise, and gains do not, so sparse blocks raise theirs less.
_RAISED_FRACTION = 0.25


class KeyUsage(NamedTuple):
    """How the whole data uses each of some terms."""

    coverage: Array
    # The row sums of the Gram matrix of ``abs(X)``, divided by the number of rows. As a diagonal
    # matrix they bound that of X, however the features are correlated (Gershgorin).
    gram_bound: Array


@dataclass(frozen=True)
class UsageSums(SumRecord):
    """The fields of `KeyUsage` times the number of rows, and the sizes of the blocks."""

    by_term: KeyedValues
    n_keys: int
    n_values: int


class MeasureUsage(EncodedQuery[UsageSums]):
    """Computes the `UsageSums`."""

    what = "use of the features"
    is_aggregate = True

    def __call__(self, block: Block) -> UsageSums:
        encoded, terms = open_block(block)
        X: Csr = encoded.X
        magnitudes = scipy.sparse.csr_array((np.abs(X.data), X.indices, X.indptr), X.shape)
        row_norms = 1.0 + magnitudes.sum(axis=1, dtype=np.float64)  # with the intercept
        if encoded.weight is not None:
            row_norms *= encoded.weight
        gram_sums = np.append(magnitudes.T @ row_norms, row_norms.sum())
        by_term = np.stack([np.full(len(terms), X.shape[0]), gram_sums])
        return UsageSums(KeyedValues(terms, by_term), n_keys=X.shape[1], n_values=X.nnz)


@dataclass(frozen=True, eq=False)
class KeepUsage(Step):
    """Keeps the `KeyUsage` of a block's terms."""

    usage: Array  # of all terms, shape (2, q)

    name = "usage"
    reads = frozenset({"kept"})

    def __call__(self, block: Block) -> KeyUsage:
        _, terms = open_block(block)
        return KeyUsage(*self.usage.take(terms, axis=1))


def prepare_blocks(run: Run, summary: DataSummary, nonzero: Keys) -> tuple[DataSummary, float]:
    """Give each block what `SparseSteps` needs. The columns ``nonzero`` start with a coefficient.

    Returns the summary of all columns that are trained, and the fraction of its rows for which it
    pays a block to exchange its keys.
    """
    assert summary.columns is not None
    adopted = {}
    has_values = summary.longest_row > 0  # If not, the summary's only column is a placeholder.
    absent = np.setdiff1d(nonzero, summary.columns, assume_unique=True) if has_values else nonzero
    if len(absent):  # Some block must apply their penalty.
        adopted[int(np.argmax(summary.row_chunks))] = absent
        summary = summary._including(absent)
    assert summary.columns is not None
    run.executor.derive(RenumberColumns(summary.columns, adopted))
    sums = run.run_query(MeasureUsage())
    run.executor.derive(KeepUsage(sums.by_term.to_array(len(summary.columns) + 1) / summary.n_rows))
    return summary, min(_VALUES_PER_KEY * sums.n_keys / max(sums.n_values, 1), 1.0)


def adapt_to_gains(rule: StepRule, stable_eta: float) -> StepRule:
    """Return the rule for several sparse blocks. Steps above ``stable_eta`` overshoot their row."""
    raised_fraction = 1.0 if rule.absolute else _RAISED_FRACTION  # see `_compute_gains`
    return rule._replace(safe_eta=raised_fraction * rule.safe_eta, max_eta=stable_eta)


@dataclass(frozen=True, kw_only=True, eq=False)
class SparseSteps(LinearSteps):
    """`LinearSteps` on working sets.

    For averaged SGD, `state` ends with one more array: the number of steps in each key's sum. With
    a parameter server, that depends on how often the key's blocks have reported.
    """

    reads = frozenset({"kept"})
    is_aggregate = True
    is_sparse = True

    def list_keys(self, block: Block) -> Keys:
        _, terms = open_block(block)
        return terms

    def __call__(self, block: Block) -> StepSums:
        encoded, terms = open_block(block)
        n_rows = len(encoded.target)
        own = replace(self, state=self.state.take(terms, axis=2))
        update = own.compute_update(block, weight=n_rows / self.schedule.n_rows)
        change = KeyedValues(terms, self.schedule.n_rows * update.change)
        return StepSums(n_rows, state=np.empty(0), losses=n_rows * update.losses, change=change)

    def compute_update(self, block: Block, weight: float) -> BlockUpdate:
        encoded, _ = open_block(block)
        usage: KeyUsage = block.kept[KeepUsage.name]
        rule = self.rule
        before = self.state[:-1] if rule.is_averaged else self.state
        steps = replace(self, state=before)
        order = self.schedule.select_rows(block.number, len(encoded.target), self.part)
        walk = steps.walk(encoded, order)
        change = walk.state - before
        if usage.coverage.min() < 1.0:
            # Steps on empty rows show what the other blocks would do to keys that they lack.
            idle = steps.walk(
                encoded._replace(X=_make_empty_like(encoded.X)), np.arange(len(order))
            )
            change += (idle.state - before) * (1.0 / usage.coverage - 1.0)

        # A slow block has a large weight, but its steps must never be amplified.
        gains = self._compute_gains(walk, usage)
        weights = np.minimum(weight, np.minimum(usage.coverage, 1.0 / gains))
        change *= weights
        change[0] *= gains
        if rule.is_averaged:
            n_steps = (
                max(self.stop - max(self.start, rule.average_from), 0.0) if len(order) else 0.0
            )
            counts = np.broadcast_to(n_steps * weights / usage.coverage, change[:1].shape)
            change = np.concatenate([change, counts])
        return BlockUpdate(change, walk.losses, rule.penalty(before[0], 1.0 / usage.coverage[:-1]))

    def _compute_gains(self, walk: Walk, usage: KeyUsage) -> Array | float:
        """Return how much further sequential SGD would get than this walk, for each key.

        Along a direction with the curvature h, a walk of the length t covers about ``h t / (1 + h
        t)`` of the way to the minimum.
        """
        rule = self.rule
        # With an L1 penalty, a gain would push a coefficient that is clipped to zero beyond it.
        if rule.absolute or not 0.0 < walk.length < walk.sequential_length:
            return 1.0
        length = walk.length / (1.0 - rule.momentum)
        ratio = walk.sequential_length / walk.length

        def compute_gain(curvature: Array | float) -> Array | float:
            return 1.0 + (ratio - 1.0) / (1.0 + ratio * length * curvature)

        gains = 1.0 / usage.coverage  # the mean over the blocks with the key, as for embeddings
        if rule.loss in _MAX_HESSIANS and rule.schedule < PASSIVE:
            max_hessian = _MAX_HESSIANS[rule.loss] * self.class_weight.max()
            gains = np.maximum(gains, compute_gain(max_hessian * usage.gram_bound))
        return np.minimum(gains, compute_gain(rule.strength))

    @classmethod
    def from_dense(cls, steps: LinearSteps) -> SparseSteps:
        """Start from the state of other steps."""
        state = steps.state
        if steps.rule.is_averaged:
            counts = np.full_like(state[:1], max(steps.stop - steps.rule.average_from, 0.0))
            state = np.concatenate([state, counts])
        return cls(**vars(replace(steps, state=state)))

    def to_dense(self) -> LinearSteps:
        """Undo `from_dense` after training."""
        state = self.state.copy()
        if self.rule.absolute:
            # A sum of changes is hardly ever exactly zero, so apply what the penalty is still due.
            applied = state[2 if self.rule.is_averaged else 1]
            coef = state[0, :, :-1]
            unpaid = applied[:, -1:] + np.sign(coef) * applied[:, :-1]
            coef[np.abs(coef) <= unpaid] = 0.0
        if self.rule.is_averaged:
            counts = state[-1]
            mean = np.divide(state[1], counts, out=state[0].copy(), where=counts > 0.0)
            state[1] = mean * max(self.stop - self.rule.average_from, 0.0)
            state = state[:-1]
        return LinearSteps(**vars(replace(self, state=state)))


def _make_empty_like(X: Csr) -> Csr:
    """Return a matrix without values, for the same compiled kernel as X."""
    return scipy.sparse.csr_array((X.data[:0], X.indices[:0], np.zeros_like(X.indptr)), X.shape)
