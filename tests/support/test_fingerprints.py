"""The hashes of `tests/fingerprints.py` change with a model's results, and with nothing else."""

from __future__ import annotations

import subprocess
import sys

import fingerprints
import numpy as np
import pytest
from fingerprints import CLUSTER_CASES, LOCAL_CASES, fingerprint

from support.networks import require_torch
from support.tiers import soak


def test_a_fingerprint_ignores_timings_but_not_the_last_bit_of_a_coefficient():
    first, _ = LOCAL_CASES["auto/newton"]()
    second, _ = LOCAL_CASES["auto/newton"]()
    assert fingerprint(first) == fingerprint(second)
    second.coef_[0, 0] = np.nextafter(second.coef_[0, 0], np.inf)
    assert fingerprint(first) != fingerprint(second)


@pytest.mark.exhaustive
@pytest.mark.timeout(1200)
@pytest.mark.parametrize("part", ["forest classifier", soak("")])
def test_two_runs_print_the_same_fingerprints(part):
    require_torch()
    command = [sys.executable, fingerprints.__file__, part]
    first = subprocess.check_output(command, text=True).splitlines()
    assert len(first) == sum(part in name for name in LOCAL_CASES | CLUSTER_CASES)
    assert subprocess.check_output(command, text=True).splitlines() == first
