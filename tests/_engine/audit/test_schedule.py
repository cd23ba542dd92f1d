"""How much is audited, and when."""

from __future__ import annotations

import math
import random

import pytest

from dask_dml import FaultPolicy
from dask_dml._engine.audit.schedule import AuditSchedule, Entry
from dask_dml._engine.query import Receipt

BLOCKS_OF = {"a": range(10), "b": range(10, 20)}
N_ROUNDS = 1000


def list_audited(fraction, audit_s):
    """Return the audited answers of a fit whose rounds take a second each."""
    schedule = AuditSchedule(fraction, random.Random(0))
    audited = []
    for number in range(N_ROUNDS):
        request = schedule.request_receipts("sums", number, BLOCKS_OF)
        receipts = [Receipt("ab"[b // 10], b, 0, 0.0, True, 0, False) for b in request.blocks]
        schedule.add("sums", request, [Entry(each, None, number) for each in receipts], 1.0)
        if schedule.is_due:
            audited += schedule.take_entries()
            schedule.record_audit(audit_s)
    return audited + schedule.take_entries()


@pytest.mark.parametrize("fraction", [0.02, 0.25, 1.0])
def test_that_fraction_is_spread_over_blocks_and_rounds_up_to_the_last(fraction):
    audited = list_audited(fraction, audit_s=0.05)
    assert len(audited) == pytest.approx(fraction * 20 * N_ROUNDS, abs=2)
    assert {entry.receipt.block for entry in audited} == set(range(20))
    assert len({entry.round // 10 for entry in audited}) == N_ROUNDS // 10
    assert {e.receipt.worker for e in audited if e.round == N_ROUNDS - 1} == {"a", "b"}


def test_the_default_audits_less_often_if_reading_is_slow():
    rounds = {entry.round for entry in list_audited(FaultPolicy().audit, audit_s=4.0)}
    assert 2 < len(rounds) - 1 <= FaultPolicy().audit * N_ROUNDS / 4.0


@pytest.mark.parametrize("audit", [-0.1, 1.01, math.nan, True, "all", None])
def test_other_fractions_are_refused(audit):
    with pytest.raises(
        (TypeError, ValueError), match=r"FaultPolicy\(audit=...\) must be .*0.* to 1"
    ):
        FaultPolicy(audit=audit)
