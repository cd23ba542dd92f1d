"""The executor of a study. It evaluates this site's blocks, and pools all sites' answers."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from contextlib import nullcontext
from dataclasses import dataclass, replace
from functools import cached_property
from numbers import Real
from typing import Any, NoReturn

import numpy as np
from sklearn.base import BaseEstimator

from dask_dml._call.runtime.party_sums import SumByParty
from dask_dml._data.blocks.block_source import DaskSource, Source
from dask_dml._engine.data_summary import DataSummary
from dask_dml._engine.executor import Executor, RoundResult, check_aggregate
from dask_dml._engine.local_executor import LocalExecutor
from dask_dml._engine.query import A, Block, Query, ShardResult, Step
from dask_dml._faults.fault_events import FaultEvent
from dask_dml._faults.scope import current_owner
from dask_dml._tools.study.answers import Pool
from dask_dml._tools.study.disclosure import CountValues, DisclosureRules, ValueCounts
from dask_dml._tools.study.exit import Exit, Topic
from dask_dml._tools.study.stores import pretending
from dask_dml._utils.objects import without_keys
from dask_dml._utils.stopwatch import Stopwatch
from dask_dml.ensemble._block_state import HistogramQuery


def count_by_party(parties: Iterable[str], row_chunks: Iterable[int]) -> dict[str, int]:
    """Add up the lengths of each party's chunks."""
    n_rows: dict[str, int] = {}
    for party, length in zip(parties, row_chunks, strict=True):
        n_rows[party] = n_rows.get(party, 0) + int(length)
    return n_rows


def make_topic(step: str, n_rows: Mapping[str, int]) -> Topic:
    """Name a step after the estimator that takes it, whose parameters all sites must share."""
    estimator = current_owner()
    if not isinstance(estimator, BaseEstimator):
        return Topic(step, n_rows)
    # Each site knows only its own folds.
    parameters = without_keys(estimator.get_params(deep=False), ["cv", "n_jobs"])
    return Topic(f"{type(estimator).__name__} ({step})", n_rows, _spell(parameters))


def _spell(value: object) -> str:
    """Write a parameter in the same way at all sites, whose CPUs differ in the last bits."""
    if isinstance(value, Real):
        return f"{value:.6g}"
    if isinstance(value, dict):
        return _spell(sorted(map(_spell, value.items())))
    if isinstance(value, np.ndarray | np.bool):
        return _spell(value.tolist())
    if isinstance(value, list | tuple):
        return f"[{' '.join(map(_spell, value))}]"
    return value if isinstance(value, str) else type(value).__name__


class StudyExecutor(Executor):
    """Answers each query for the rows of all sites, all of which must ask it at the same time.

    ``open_own`` opens the executor of this site's blocks. If it has none in ``source``, it
    evaluates made-up ones, to learn the shape that the others' answers must have.
    """

    def __init__(
        self,
        source: DaskSource,
        exit: Exit,
        rules: DisclosureRules,
        make_pool: Callable[[Topic], Pool],
        open_own: Callable[[Source], Executor],
    ) -> None:
        self.source = source
        self._exit = exit
        self._make_pool = make_pool
        block_parties = source.columns.block_parties
        self._n_rows = count_by_party(block_parties, source.row_chunks)
        self._rules = rules
        self._are_columns_checked = False
        rules.use_rows(self._n_rows)
        has_rows = exit.party in self._n_rows
        self._party = exit.party if has_rows else block_parties[0]
        self._first_block = block_parties.index(self._party)
        self._reading = nullcontext if has_rows else pretending
        blocks = _PartyBlocks.of(source, self._party)
        if blocks.sample_weight is not None:
            rules.use_weights(blocks.sample_weight if has_rows else None, blocks.y)
        self.inner = open_own(blocks) if has_rows else LocalExecutor(blocks)

    def run_round(self, query: Query[A], round: int = -1) -> RoundResult[A]:
        check_aggregate(query, self.source)
        step = query.class_name + (f" in round {round}" if round >= 0 else "")
        pool = self._make_pool(make_topic(step, self._n_rows))
        if query.is_collective or query.needed_blocks() is not None:
            raise pool.refuse("the answers of single blocks")
        if "X" in query.reads and not self._are_columns_checked:
            self._rules.use_columns(self.source.feature_names, self.count_values())
            self._are_columns_checked = True
        watch = Stopwatch()
        with self._exit.failing_together():
            with self._reading():
                own = self.inner.run_round(_SiteQuery(query, self._first_block), round)
            total: Any
            if isinstance(query, SumByParty):
                total = {}
                for party, n_rows in self._n_rows.items():
                    of_party = self._make_pool(make_topic(step, {party: n_rows}))
                    total[party] = of_party.total(own.total[self._party])
            else:
                total = pool.total(own.total)
        if isinstance(total, DataSummary):
            total = replace(total, row_chunks=self.source.row_chunks)
        return replace(own, total=query.finish(total), seconds=watch.seconds, passes=query.share)

    def count_values(self) -> list[ValueCounts]:
        """Describe this site's own columns."""
        with self._exit.failing_together(), self._reading():
            return list(self.inner.run_round(CountValues(self._exit.policy.min_rows)).total)

    def derive(self, step: Step) -> None:
        with self._reading():
            self.inner.derive(_SiteStep(step, self._first_block))

    def finish_run(self) -> tuple[str, tuple[FaultEvent, ...]]:
        with self._exit.failing_together():
            return self.inner.finish_run()

    def _refuse(self, *arguments: object, **options: object) -> NoReturn:
        topic = make_topic("asynchronous or sequential training", self._n_rows)
        raise self._make_pool(topic).refuse("one site's updates")

    follow = _refuse
    chain = _refuse
    open_network = _refuse


@dataclass(frozen=True, eq=False)
class _PartyBlocks(DaskSource):
    """One party's chunks, which any of its workers may read, split as in the source of all."""

    lengths: tuple[tuple[int, ...], ...] = ()

    @classmethod
    def of(cls, source: DaskSource, party: str) -> _PartyBlocks:
        start = source.chunk_parties.index(party)
        chunks = slice(start, start + source.chunk_parties.count(party))
        own = source.with_arrays([array.blocks[chunks] for array in source.arrays])
        return cls(
            parts=own.parts,
            y=own.y,
            sample_weight=own.sample_weight,
            feature_names=source.feature_names,
            known_nbytes=source._chunk_nbytes[chunks],
            lengths=tuple(source._block_lengths[chunks]),
        )

    @cached_property
    def _block_lengths(self) -> list[tuple[int, ...]]:
        return list(self.lengths)


class _SiteStep(Step):
    """Shows a step each block's number among those of all sites."""

    def __init__(self, step: Step, first_block: int) -> None:
        self._step = step
        self._first_block = first_block
        self.name = step.name
        self.reads = step.reads
        self.is_stateful = step.is_stateful

    def __call__(self, block: Block) -> Any:
        return self._step(block._replace(number=self._first_block + block.number))

    def for_block(self, number: int) -> Step:
        return _SiteStep(self._step.for_block(self._first_block + number), self._first_block)


@dataclass
class _SiteQuery(Query[Any]):
    """Like `_SiteStep`, for a query. It leaves `finish` to the total of all sites."""

    query: Query[Any]
    first_block: int

    def __post_init__(self) -> None:
        self.reads = self.query.reads
        self.is_bulky = self.query.is_bulky

    def __call__(self, block: Block) -> Any:
        return self.query(block._replace(number=self.first_block + block.number))

    def evaluate_shard(
        self, n_blocks: int, blocks: Iterable[Block], worker: str
    ) -> ShardResult[Any]:
        if isinstance(self.query, HistogramQuery):  # It needs no numbers, and batches its blocks.
            return self.query.evaluate_shard(n_blocks, blocks, worker)
        return super().evaluate_shard(n_blocks, blocks, worker)

    @property
    def label(self) -> str:
        return self.query.label

    @property
    def delta(self) -> _SiteQuery:
        delta = self.query.delta
        return self if delta is self.query else _SiteQuery(delta, self.first_block)

    @property
    def result_nbytes(self) -> int:
        return self.query.result_nbytes
