"""How much is audited, and when."""

from __future__ import annotations

import math
import random

import pytest

from dask_dml import FaultPolicy
from dask_dml._engine.audit.receipts import Receipt
from dask_dml._engine.audit.schedule import AuditSchedule, Entry

WORKERS = ("a", "b")
N_ROUNDS = 1000


def make_entry(block, round, is_finite=True):
    return Entry(Receipt(WORKERS[block // 10], block, 0, 1.0, is_finite, 0, "C"), None, round)


def list_audited(fraction):
    """Return the audited answers of a fit on two workers, each with ten blocks."""
    schedule = AuditSchedule(fraction, random.Random(0))
    audited = []
    for number in range(N_ROUNDS):
        request = schedule.request_receipts("sums", range(20), len(WORKERS))
        blocks = {*request.sampled, *((0, 10) if request.covers_each_shard else ())}
        entries = [make_entry(block, number) for block in blocks]
        audited += schedule.select_due("sums", request, entries, is_total_plausible=True)
    return audited + (schedule.take_waiting(WORKERS) if fraction else [])


@pytest.mark.parametrize("fraction", [0.02, 0.25, 1.0])
def test_the_audited_fraction_is_spread_over_blocks_and_rounds_up_to_the_last(fraction):
    audited = list_audited(fraction)
    assert len(audited) == pytest.approx(fraction * 20 * N_ROUNDS, abs=2)
    assert {entry.receipt.block for entry in audited} == set(range(20))
    assert len({entry.round // 10 for entry in audited}) == N_ROUNDS // 10
    assert {e.receipt.worker for e in audited if e.round == N_ROUNDS - 1} == {"a", "b"}


def test_the_default_audits_nothing():
    assert list_audited(FaultPolicy().audit) == []


@pytest.mark.parametrize(("is_plausible", "n_audited"), [(False, 2), (True, 0)])
def test_unexpected_nans_are_audited_once(is_plausible, n_audited):
    schedule = AuditSchedule(0.0, random.Random(0))
    entries = [make_entry(block, round=0, is_finite=False) for block in (3, 13)]
    for n_expected in (n_audited, 0):
        request = schedule.request_receipts("sums", range(20), len(WORKERS))
        assert len(schedule.select_due("sums", request, entries, is_plausible)) == n_expected


@pytest.mark.parametrize("audit", [-0.1, 1.01, math.nan, True, "all", None])
def test_invalid_audit_fractions_are_refused(audit):
    with pytest.raises(
        (TypeError, ValueError), match=r"FaultPolicy\(audit=...\) must be .*0.* to 1"
    ):
        FaultPolicy(audit=audit)
