"""Sums of drawn rows, and Gram matrices of some rows or columns, stand for those of all."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest
import scipy.sparse
from hypothesis import given
from hypothesis import strategies as st

from dask_dml._engine.solvers.linear_sums.block_sums import block_statistics
from dask_dml._engine.solvers.linear_sums.request import Request
from dask_dml._math.loss.losses import LogisticLoss, MultinomialLoss, PoissonLoss
from dask_dml._math.matrix.sampling import draw_sample, lower_bound_factor, sample_rows


def made(n, p, deviation=2.0, n_classes=2):
    rng = np.random.default_rng(0)
    X = rng.normal(size=(n, p)).astype(np.float32)
    scores = X @ rng.normal(size=(p, n_classes)) * (deviation / np.sqrt(p))
    return X, (scores + rng.gumbel(size=scores.shape)).argmax(axis=1)


@given(n=st.integers(1, 5000), share=st.floats(1e-4, 1.0))
def test_a_sample_has_its_fraction_of_the_rows_without_repeats(n, share):
    rows = sample_rows(n, share)
    assert len(rows) == np.ceil(share * n)
    assert np.all(np.diff(rows) > 0)
    assert rows[0] >= 0
    assert rows[-1] < n


@given(n=st.integers(1, 5000), share=st.floats(1e-4, 1.0))
def test_the_rows_of_a_gram_matrix_come_from_all_parts_of_a_block(n, share):
    # One column for each quarter of the rows: its diagonal entry counts the rows drawn there.
    X = np.zeros((n, 4))
    X[np.arange(n), np.arange(n) * 4 // n] = 1.0
    request = Request(LogisticLoss(), np.zeros((1, 4)), np.zeros(4), 2, gram_fraction=share)
    gram = block_statistics(request, X, np.zeros(n), None).gram
    assert np.trace(gram) == pytest.approx(0.25 * n, rel=1e-12)
    if n >= 2048:
        counts = np.count_nonzero(X, axis=0)
        np.testing.assert_allclose(4.0 * np.diagonal(gram), counts, atol=256 + 0.05 * n)


@pytest.mark.parametrize("columns", [5, 300])
@pytest.mark.parametrize("loss", [LogisticLoss(), MultinomialLoss(3), PoissonLoss()])
def test_a_gram_matrix_of_some_rows_comes_with_the_gradient_of_all(loss, columns):
    n_outputs = loss.n_outputs
    columns = min(columns, 300 // n_outputs**2)
    X, y = made(3_000, columns, n_classes=max(n_outputs, 2))
    weight = np.random.default_rng(1).random(len(X))
    theta = 0.5 * np.random.default_rng(2).normal(size=(n_outputs, columns + 1))
    theta /= columns**0.5
    request = Request(loss, theta, np.zeros(columns), 2)
    whole = block_statistics(request, X, y, weight)
    for share, gram_fraction in ((1.0, 0.3), (0.6, 0.5)):
        part = block_statistics(
            replace(request, share=share, gram_fraction=gram_fraction), X, y, weight
        )
        if share == 1.0:
            assert part.loss == pytest.approx(whole.loss, rel=1e-12)
            np.testing.assert_allclose(part.gradient, whole.gradient, rtol=1e-8, atol=1e-8)
        assert part.n_rows == whole.n_rows
        assert part.loss == pytest.approx(whole.loss, rel=0.1)
        assert np.trace(part.gram) == pytest.approx(np.trace(whole.gram), rel=0.15)
        # Not scaled up, it is below the Gram matrix of all rows. Bounds of the gap rely on that.
        below = share * lower_bound_factor(gram_fraction) * part.gram
        left = np.linalg.eigvalsh(whole.gram - below)
        assert left[0] >= -1e-12 * left[-1]


def test_rows_with_a_large_hessian_are_drawn_more_often():
    X, y = made(4_000, 300, 200.0)
    theta = np.append(X[y == 1].mean(axis=0) - X[y == 0].mean(axis=0), [0.0])[None] * 200.0
    request = Request(LogisticLoss(), theta, np.zeros(300), 2)
    whole = block_statistics(request, X, y, None).gram
    few = block_statistics(replace(request, gram_fraction=0.25), X, y, None).gram
    uniform = block_statistics(replace(request, share=0.25), X, y, None).gram
    apart = [np.linalg.norm(gram - whole) for gram in (few, uniform)]
    assert apart[0] < 0.5 * apart[1]


@pytest.mark.parametrize("loss", [LogisticLoss(), MultinomialLoss(3)])
@pytest.mark.parametrize("kind", [np.asarray, np.asfortranarray, scipy.sparse.csr_array])
@pytest.mark.parametrize("share", [1.0, 0.3])
def test_a_gram_matrix_of_some_columns_is_a_part_of_the_whole(loss, kind, share):
    rng = np.random.default_rng(3)
    X = kind(rng.normal(size=(300, 7)))
    y = rng.integers(0, max(loss.n_outputs, 2), 300)
    columns = np.array([1, 4, 5])
    terms = np.array([1, 4, 5, 7])
    theta = np.zeros((loss.n_outputs, 8))
    theta[:, [1, 4, 7]] = rng.normal(size=(loss.n_outputs, 3))
    request = Request(loss, theta, rng.normal(size=7), 2, share)
    weight = rng.random(300)
    whole = block_statistics(request, X, y, weight)
    part = block_statistics(replace(request, columns=columns), X, y, weight)
    first = block_statistics(replace(request, order=1), X, y, weight)
    assert part.loss == first.loss
    np.testing.assert_array_equal(part.gradient, first.gradient)
    own = (8 * np.arange(loss.n_outputs)[:, None] + terms).ravel()
    np.testing.assert_allclose(part.gram, whole.gram[np.ix_(own, own)], rtol=1e-9, atol=1e-9)


@given(st.lists(st.integers(0, 50), min_size=1, max_size=9), st.integers(0, 2**32), st.data())
def test_a_sample_is_sorted_and_the_same_for_any_chunks(row_chunks, seed, data):
    n_drawn = data.draw(st.integers(0, sum(row_chunks)))
    drawn = draw_sample(row_chunks, n_drawn, seed)
    starts = np.cumsum([0, *row_chunks[:-1]])
    (whole,) = draw_sample([sum(row_chunks)], n_drawn, seed)
    assert len(whole) == n_drawn
    assert (np.diff(whole) > 0).all()
    np.testing.assert_array_equal(
        np.concatenate([start + rows for start, rows in zip(starts, drawn, strict=True)]), whole
    )


def test_another_seed_draws_other_rows():
    assert not np.array_equal(draw_sample([1000], 100, 0)[0], draw_sample([1000], 100, 1)[0])
