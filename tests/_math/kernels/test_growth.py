"""The kernels that grow boosted trees refuse forged arguments, and accept unusual arrays."""

from __future__ import annotations

from copy import deepcopy
from dataclasses import replace

import numpy as np
import pytest
from support.bits import same_bits, unaligned

from dask_dml._math import kernels
from dask_dml.ensemble import HistGradientBoostingRegressor
from dask_dml.ensemble._block_state import BlockArrays, DenseBins, Partition
from dask_dml.ensemble._grower import Splits

ROOT = np.zeros((1, 2), np.int64)


@pytest.fixture(scope="module")
def first_call():
    """The query and the block before the first split of a fit."""
    X = np.random.default_rng(0).normal(size=(300, 3))
    calls = []
    grow_trees = kernels.grow_trees

    def record(query, blocks, is_quantized, n_threads):
        quantized = deepcopy(blocks[0])
        kernels.quantize_gradients(quantized.store.contributions, 0, query.seed, query.scales)
        calls.append((replace(deepcopy(query), iterations=None), quantized))
        return grow_trees(query, blocks, is_quantized, n_threads)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(kernels, "grow_trees", record)
        HistGradientBoostingRegressor(max_iter=1).fit(X, X[:, 0] * X[:, 1])
    query, block = calls[0]
    return replace(query, n_requests=np.zeros(1, np.int64)), block


def grow(query, block, *arrays, n_threads=1):
    blocks = [block._replace(arrays=each) for each in arrays]
    kernels.grow_trees(query, blocks, is_quantized=True, n_threads=n_threads)


def build(query, blocks, nodes=ROOT):
    histograms = np.empty_like(query.pool.slots[:1])
    kernels.build_histograms(blocks, query.growth.features.layout, query.scales, nodes, histograms)
    return histograms


def test_blocks_may_be_empty_unaligned_and_read_only(first_call):
    query, boosted = first_call
    block = boosted.arrays
    bins = block.dense.by_rows
    odd = block._replace(contributions=unaligned(block.contributions), dense=DenseBins(bins))
    nothing = np.empty((1, 0), np.int32)
    partition = Partition(nothing, np.zeros_like(block.partition.spans))
    empty = BlockArrays(partition, nothing, DenseBins(bins[:0]), None)
    assert same_bits(build(query, [empty, odd]), build(query, [block]))

    expected = deepcopy(query)
    grow(expected, boosted, deepcopy(block))
    found = deepcopy(query)
    odd = odd._replace(partition=deepcopy(block.partition))
    grow(found, boosted, empty, odd, n_threads=3)
    assert expected.growth.n_splits > 1
    assert same_bits(found.growth.table.values, expected.growth.table.values)


@pytest.mark.parametrize(
    "select",
    [
        lambda query, _: query.growth.pending,
        lambda query, _: query.growth.lengths,
        lambda query, _: query.growth.table.nodes["tree"],
        lambda query, _: query.growth.features.layout.offsets[1:],
        lambda query, _: query.growth.features.layout.zero_bins,
        lambda query, _: query.scales["hessian_bits"],
        lambda query, _: query.pool.n_used,
        lambda _, block: block.arrays.partition.spans[0, 0],
    ],
)
@pytest.mark.parametrize("index", [-1, 2**40])
def test_forged_indices_are_refused_in_any_thread(first_call, select, index):
    query, block = deepcopy(first_call)
    select(query, block)[0] = index
    with pytest.raises(ValueError, match="grow_trees: "):
        grow(query, block, deepcopy(block.arrays), block.arrays, n_threads=2)


def test_a_call_without_room_changes_nothing(first_call):
    query, block = deepcopy(first_call)
    grow(replace(query, pool=query.pool._replace(slots=query.pool.slots[:0])), block, block.arrays)
    assert same_bits(query.growth.lengths, first_call[0].growth.lengths)


@pytest.mark.parametrize("split", [(-1, 2, 0), (0, 2**31 - 1, 0), (0, 2, 3)])
def test_forged_splits_are_refused(first_call, split):
    query, block = deepcopy(first_call)
    splits = Splits(0, 4, np.array([split], np.int32), query.growth.table.bitsets[:1])
    with pytest.raises(ValueError, match="partition_samples: "):
        kernels.partition_samples([block.arrays], query.growth.features.layout, [0], splits, 1)


def test_any_histogram_can_be_searched(first_call):
    query, _ = first_call
    rng = np.random.default_rng(0)
    parameters = query.growth.features
    layout = replace(parameters.layout, is_category=np.array([0, 1, 0], np.uint8))
    for dtype in [np.int32, np.int64] * 10:
        table = deepcopy(query.growth.table)
        limits = np.iinfo(dtype)
        kernels.find_best_splits(
            built=ROOT[0, :1],
            pool=rng.integers(limits.min, limits.max, query.pool.slots.shape, dtype),
            first_slot=0,
            sparse=None,
            table=table,
            first_child=2,
            features=replace(parameters, layout=layout),
            settings=query.settings,
            scales=query.scales,
            n_threads=1,
        )
        assert table.nodes["children"][0] in {0, 2}
