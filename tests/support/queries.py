"""Asks queries of rows in memory, without an executor."""

from __future__ import annotations

from dask_dml._engine.data_summary import TARGET, EncodedTarget
from dask_dml._engine.query import Block
from dask_dml._engine.solvers.linear_sums.summary import LinearDataSummaryQuery


def encoded_block(X, target, weight=None, held_out=None, number=0):
    """Return a block whose target is encoded."""
    return Block(number, X, kept={TARGET: EncodedTarget(target, weight, held_out)})


def ask(query, X, target, weight=None, held_out=None):
    """Return the answer of one block."""
    block = encoded_block(X, target, weight, held_out)
    ((_, answer),) = query.evaluate_shard(1, [block], "here").nodes
    return answer


def ask_for_sums(request, X, target, weight=None):
    """Return the sums of one block."""
    return ask(request, X, target, weight).with_gram()


def survey_rows(
    kind, feature_names, block, X, y, sample_weight, sample_share=0.0, with_moments=False
):
    """Survey one block, with a sample and moments if asked."""
    query = LinearDataSummaryQuery(kind, feature_names, sample_share, with_moments)
    ((_, found),) = query.evaluate_shard(
        block + 1, [Block(block, X, y, sample_weight)], "here"
    ).nodes
    return query.finish(found)
