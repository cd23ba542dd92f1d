"""Assembly of a multi-output model's Gram matrix from one smaller matrix per pair of outputs."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

import numpy as np
from numpy.typing import NDArray

from dask_dml._math.loss.losses import LossTerms
from dask_dml._utils.typing import Array


def output_pairs(n_outputs: int, is_coupled: bool) -> list[tuple[int, int]]:
    """List the pairs of outputs that each need their own Gram matrix.

    If the loss treats its outputs independently, these are the pairs (k, k). If it couples them, as
    the multinomial loss does, they are the pairs (k, j) with j < k. The diagonal blocks are then
    sums of those; see `add_pair`.
    """
    if not is_coupled:
        return [(k, k) for k in range(n_outputs)]
    return [(k, j) for k in range(n_outputs) for j in range(k)]


def iterate_pairs(terms: LossTerms) -> Iterator[tuple[int, int, Array]]:
    """Yield ``(k, j, weights)`` for each pair of outputs that needs a Gram matrix.

    `weights` holds each sample's weight in that Gram matrix. For independent outputs it is the
    second derivative. For a coupled Hessian ``diag(d) - u u^T`` it is ``u_k u_j``; see `add_pair`.

    Nothing is yielded if `terms` has no second derivatives.
    """
    hessian = terms.hessian
    coupling = terms.coupling
    if hessian is None:
        return
    for k, j in output_pairs(hessian.shape[1], coupling is not None):
        pair_weight = hessian[:, k] if coupling is None else coupling[:, k] * coupling[:, j]
        yield k, j, pair_weight


def add_pair(gram: NDArray[np.floating], k: int, j: int, pair_gram: NDArray[np.floating]) -> None:
    """Add the Gram matrix of outputs k and j to the full Gram matrix, shape (K, q, K, q).

    For a loss that couples its outputs, such as the multinomial, one sample's Hessian is
    ``diag(d) - u u^T`` with ``d = u * sum(u)``. This equals the sum over all pairs (k, j) of
    ``u_k u_j (e_k - e_j)(e_k - e_j)^T``, where e_k is the k-th unit vector.

    Summing by pairs avoids cancellation, even for probabilities close to 0 or 1. It also gives
    exactly zero curvature in the direction that adds the same amount to all outputs.
    """
    gram[k, :, k] += pair_gram
    if k != j:
        gram[j, :, j] += pair_gram
        gram[k, :, j] -= pair_gram
        gram[j, :, k] -= pair_gram


def join_outputs(
    pair_grams: Mapping[tuple[int, int], Array], n_outputs: int, n_terms: int
) -> Array:
    """Assemble the full Gram matrix, with entries grouped by output.

    `pair_grams` holds one Gram matrix for each pair of outputs; see `output_pairs`.

    Rows and columns beyond `n_terms`, such as padding or an unused intercept, are dropped.
    """
    if n_outputs == 1:
        # With a single output, avoid another copy of a potentially large matrix.
        return np.ascontiguousarray(pair_grams[0, 0][:n_terms, :n_terms])
    gram = np.zeros((n_outputs, n_terms, n_outputs, n_terms))
    for (k, j), pair_gram in pair_grams.items():
        add_pair(gram, k, j, pair_gram[:n_terms, :n_terms])
    return gram.reshape(n_outputs * n_terms, -1)
