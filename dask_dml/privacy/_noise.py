"""Noise and privacy accounting, both of which come from OpenDP."""

from __future__ import annotations

import math
from bisect import bisect_right
from functools import cache
from typing import Any

import numpy as np

from dask_dml._utils.lazy_import import import_extra
from dask_dml.privacy._queries import SENSITIVITY, Sums

# `to_rho` searches these values, which are spaced by a factor of 1 + 1e-6. Above the last one,
# OpenDP's conversion overflows.
_FIRST_RHO = 1e-12
_RHO_STEP = 1e-6
_N_STEPS = 38_400_000


def _make_gaussian(std: float) -> Any:
    """Return OpenDP's discrete Gaussian mechanism, whose secure generator cannot be seeded."""
    # We avoid `opendp.prelude`, which takes seconds to import.
    mod, domains, metrics, measurements = (
        import_extra(f"opendp.{name}", "privacy", "differential privacy")
        for name in ("mod", "domains", "metrics", "measurements")
    )
    mod.enable_features("contrib")  # OpenDP requires this for the Gaussian mechanism.
    domain = domains.vector_domain(domains.atom_domain(T="i64"))
    return measurements.make_gaussian(domain, metrics.l2_distance(T="i64"), scale=std)


def add_noise(exact: Sums, std: float) -> tuple[Sums, float]:
    """Add noise to the answer to a bounded query, and return the result and its zCDP cost."""
    mechanism = _make_gaussian(std)
    return np.array(mechanism(exact), np.int64), mechanism.map(SENSITIVITY)


@cache
def to_epsilon(rho: float, delta: float) -> float:
    """Return the epsilon for which rho-zCDP implies (epsilon, delta)-differential privacy."""
    if rho == 0.0:
        return 0.0
    # OpenDP converts mechanisms rather than numbers, so we make one that costs a little over rho.
    mechanism = _make_gaussian(SENSITIVITY / math.sqrt(2.0 * rho) * (1.0 - 1e-12))
    combinators = import_extra("opendp.combinators", "privacy", "differential privacy")
    return float(combinators.make_zCDP_to_approxDP(mechanism).map(SENSITIVITY).epsilon(delta))


def to_rho(epsilon: float, delta: float) -> float:
    """Return the largest rho that stays within (epsilon, delta), or 0 if even a tiny one fails."""

    def get_rho(step: int) -> float:
        return _FIRST_RHO * math.exp(step * _RHO_STEP)

    # Epsilon grows with rho, so a binary search on a geometric grid finds the last valid value.
    n_valid = bisect_right(range(_N_STEPS), epsilon, key=lambda s: to_epsilon(get_rho(s), delta))
    return get_rho(n_valid - 1) if n_valid else 0.0
