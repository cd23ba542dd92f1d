"""Components are identical on any number of workers, and after any loss."""

from __future__ import annotations

import resource

import dask.array as da
import numpy as np
import pytest
import scipy.sparse
from support.bits import same_bits
from support.tiers import seeds

from dask_dml.chaos import compare
from dask_dml.decomposition import PCA, IncrementalPCA, TruncatedSVD


def make_rows(n_columns, n_rows=4_000):
    rng = np.random.default_rng(0)
    return rng.normal(size=(n_rows, 6)) @ rng.normal(size=(6, n_columns)) + rng.normal(
        size=(n_rows, n_columns)
    )


@pytest.mark.slow
@pytest.mark.parametrize(("n_columns", "across"), [(20, 20), (2_010, 2_010), (2_010, 1_100)])
def test_components_are_identical_on_a_cluster(client, local, n_columns, across):
    X = da.from_array(make_rows(n_columns, 600), chunks=(100, across))
    for kind in (PCA, IncrementalPCA, TruncatedSVD):
        there = kind(4).fit(X)
        here = kind(4, runtime=local).fit(X)
        assert same_bits(there.components_, here.components_)
        assert same_bits(there.transform(X).compute(), here.transform(X).compute())


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(2, in_soak=10))
def test_components_are_identical_while_workers_are_killed(client, seed, fill_memory):
    """Every other time, nothing fits into the workers' memory."""
    if seed % 2:
        fill_memory()
    X = da.random.default_rng(0).normal(size=(4_000, 2_010), chunks=(200, -1))

    def fit(client):
        fitted = TruncatedSVD(4, n_iter=9).fit(X)
        return fitted.components_, fitted.singular_values_

    (trial,) = compare(fit, client, seeds=[seed], length_s=3.0)
    assert trial.is_same, trial


@pytest.mark.exhaustive
def test_wide_sparse_rows_need_little_memory(client):
    """As dense rows, each block would have 320 MB, and the matrix of all columns 3.2 GB."""
    n_rows = 2_000
    n_columns = 20_000

    def make_words(_, block_info=None):
        rng = np.random.default_rng(block_info[None]["chunk-location"][0])
        words = (n_columns * rng.random((n_rows, 200)) ** 3).astype(np.int32)
        places = np.arange(0, words.size + 1, 200)
        values = np.ones(words.size), words.ravel(), places
        return scipy.sparse.csr_array(values, (n_rows, n_columns))

    X = da.zeros((10 * n_rows, n_columns), chunks=(n_rows, -1)).map_blocks(
        make_words, dtype=float, meta=scipy.sparse.csr_array((0, 0))
    )
    found = TruncatedSVD(10).fit(X)
    assert found.transform(X).compute().shape == (10 * n_rows, 10)
    peaks_kib = client.run(lambda: resource.getrusage(resource.RUSAGE_SELF).ru_maxrss)
    assert max(peaks_kib.values()) < 700 * 1024
