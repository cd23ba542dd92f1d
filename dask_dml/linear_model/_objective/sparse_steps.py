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
from numpy.typing import NDArray

from dask_dml._engine.data_summary import DataSummary, EncodedBlock, EncodedQuery
from dask_dml._engine.query import Block, Step
from dask_dml._engine.sgd.local_sgd import BlockUpdate, StepSums
from dask_dml._engine.sums import SumRecord
from dask_dml._engine.working_set import RenumberColumns
from dask_dml._math import kernels
from dask_dml._math.matrix.keyed import KeyedValues, Keys, pack_keys
from dask_dml._math.matrix.operations import Csr
from dask_dml._utils.typing import Array
from dask_dml.core._run import Run
from dask_dml.linear_model._objective.local_steps import LinearSteps, Walk, open_block
from dask_dml.linear_model._objective.step_rule import HESSIANS

# Exchanging a key takes at least as long as stepping over this many stored values.
_VALUES_PER_KEY = 4


@dataclass(frozen=True)
class UsageSums(SumRecord):
    """The usage of the terms times the number of rows, and the sizes of the blocks."""

    by_term: KeyedValues
    n_keys: int
    n_values: int


class MeasureUsage(EncodedQuery[UsageSums]):
    """Measures the *usage* of each term, which has two rows.

    The first is its coverage. The second has the row sums of the mean Gram matrix of ``abs(X)``. As
    a diagonal matrix they bound that of X, however the features are correlated (Gershgorin).
    """

    what = "use of the features"
    reads = frozenset({"kept"})
    is_aggregate = True

    def __call__(self, block: Block) -> UsageSums:
        encoded, terms = open_block(block)
        X: Csr = encoded.X
        magnitudes = X if X.data.min(initial=0.0) >= 0.0 else abs(X)
        row_norms = 1.0 + magnitudes @ np.ones(X.shape[1])  # with the intercept
        if encoded.weight is not None:
            row_norms *= encoded.weight
        gram_sums = np.append(magnitudes.T @ row_norms, row_norms.sum())
        by_term = np.stack([np.full(len(terms), X.shape[0]), gram_sums])
        return UsageSums(KeyedValues(terms, by_term), n_keys=X.shape[1], n_values=X.nnz)


@dataclass(frozen=True, eq=False)
class KeepUsage(Step):
    """Keeps the usage of a block's terms."""

    usage: NDArray[np.float32]  # of all terms, shape (2, q)

    name = "usage"
    reads = frozenset({"kept"})

    def __call__(self, block: Block) -> NDArray[np.float32]:
        _, terms = open_block(block)
        return self.usage.take(terms, axis=1)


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
        adopted[int(np.argmax(summary.row_chunks))] = pack_keys(absent)
        summary = summary._including(absent)
    assert summary.columns is not None
    run.executor.derive(RenumberColumns(pack_keys(summary.columns), adopted))
    sums = run.run_query(MeasureUsage())
    usage = sums.by_term.to_array(len(summary.columns) + 1) / summary.n_rows
    run.executor.derive(KeepUsage(usage.astype(np.float32)))
    return summary, min(_VALUES_PER_KEY * sums.n_keys / max(sums.n_values, 1), 1.0)


class GainRule(NamedTuple):
    """What decides the gains of one walk."""

    length: float  # the sum of its learning rates
    ratio: float  # how many times as long that of sequential SGD would be
    strength: float  # of the L2 penalty
    hessian: float  # of a row's loss; may be inf
    l1_index: int  # of the L1 penalty in the state, or 0 without one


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
        change, losses = own._compute_change(block, weight=n_rows / self.schedule.n_rows)
        total = KeyedValues(terms, self.schedule.n_rows * change)
        return StepSums(n_rows, state=np.empty(0), losses=n_rows * losses, change=total)

    def compute_update(self, block: Block, weight: float) -> BlockUpdate:
        change, losses = self._compute_change(block, weight)
        coverage = block.kept[KeepUsage.name][0, :-1]
        theta = self.rule.compute_parameters(self.state)
        return BlockUpdate(change, losses, self.rule.penalty(theta, 1.0 / coverage))

    def _compute_change(self, block: Block, weight: float) -> tuple[Array, Array]:
        """Return the change of the state and the losses; see `BlockUpdate`."""
        encoded, _ = open_block(block)
        usage = block.kept[KeepUsage.name]
        coverage = usage[0]
        rule = self.rule
        order = self.schedule.select_rows(block.number, len(encoded.target), self.part)
        walk = self.walk(encoded, order)
        idle = self.state
        if coverage.min() < 1.0:
            # Steps on empty rows show what the other blocks would do to keys that they lack.
            empty = encoded._replace(X=scipy.sparse.csr_array(encoded.X.shape))
            idle = self.walk(empty, np.arange(len(order))).state

        has_gains = 0.0 < walk.length < walk.sequential_length
        is_perceptron = rule.loss == kernels.SGD_HINGE and rule.width == 0.0
        is_passive = rule.schedule in (kernels.PASSIVE_RATE, kernels.PASSIVE_SQUARED_RATE)
        is_smooth = rule.loss in HESSIANS and not is_perceptron and not is_passive
        gain_rule = GainRule(
            length=walk.length / (1.0 - rule.momentum),
            ratio=walk.sequential_length / walk.length if has_gains else 1.0,
            strength=rule.strength,
            hessian=HESSIANS[rule.loss] * self.class_weight.max() if is_smooth else np.inf,
            l1_index=rule.l1_index if rule.absolute else 0,
        )
        change = walk.state
        kernels.weigh_change(gain_rule, weight, usage, self.state, idle, change)
        return change, walk.losses

    def walk(self, encoded: EncodedBlock, order: NDArray[np.int64]) -> Walk:
        if not self.rule.is_averaged:
            return super().walk(encoded, order)
        walk = LinearSteps.walk(replace(self, state=self.state[:-1]), encoded, order)
        n_averaged = max(self.stop - max(self.start, self.rule.average_from), 0.0)
        counts = self.state[-1:] + (n_averaged if len(order) else 0.0)
        return walk._replace(state=np.concatenate([walk.state, counts]))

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
        if self.rule.is_averaged:
            counts = state[-1]
            theta = self.rule.compute_parameters(state)
            mean = np.divide(state[1], counts, out=theta.copy(), where=counts > 0.0)
            state[1] = mean * max(self.stop - self.rule.average_from, 0.0)
            state = state[:-1]
        return LinearSteps(**vars(replace(self, state=state)))
