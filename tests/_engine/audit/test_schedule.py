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


def list_audited(fraction, audit_s, copied_bytes=0):
    """Return the audited answers of a fit whose rounds take a second and send 1,000 bytes each."""
    schedule = AuditSchedule(fraction, random.Random(0), lambda block: copied_bytes)
    audited = []
    for number in range(N_ROUNDS):
        request = schedule.request_receipts("sums", number, BLOCKS_OF)
        receipts = [Receipt("ab"[b // 10], b, 0, 0.0, True, 0, "C") for b in request.blocks]
        entries = [Entry(each, None, number) for each in receipts]
        schedule.add("sums", request, entries, query_s=1.0, query_bytes=1000)
        if schedule.is_due:
            audited += schedule.take_entries()
            schedule.record_audit(audit_s)
    return audited + schedule.take_entries()


@pytest.mark.parametrize("fraction", [0.02, 0.25, 1.0])
def test_the_audited_fraction_is_spread_over_blocks_and_rounds_up_to_the_last(fraction):
    audited = list_audited(fraction, audit_s=0.05)
    assert len(audited) == pytest.approx(fraction * 20 * N_ROUNDS, abs=2)
    assert {entry.receipt.block for entry in audited} == set(range(20))
    assert len({entry.round // 10 for entry in audited}) == N_ROUNDS // 10
    assert {e.receipt.worker for e in audited if e.round == N_ROUNDS - 1} == {"a", "b"}


def test_the_default_audits_less_often_if_reading_is_slow():
    rounds = {entry.round for entry in list_audited(FaultPolicy().audit, audit_s=4.0)}
    assert 2 < len(rounds) - 1 <= FaultPolicy().audit * N_ROUNDS / 4.0


@pytest.mark.parametrize(("copied_bytes", "n_early_audits"), [(3000, 3), (10**6, 0)])
def test_the_default_spends_the_audit_fraction_of_the_traffic_on_copies(
    copied_bytes, n_early_audits
):
    audited = list_audited(FaultPolicy().audit, audit_s=0.05, copied_bytes=copied_bytes)
    rounds = sorted({entry.round for entry in audited})
    assert len(rounds) - 1 == n_early_audits
    assert rounds[-1] == N_ROUNDS - 1


@pytest.mark.parametrize("audit", [-0.1, 1.01, math.nan, True, "all", None])
def test_invalid_audit_fractions_are_refused(audit):
    with pytest.raises(
        (TypeError, ValueError), match=r"FaultPolicy\(audit=...\) must be .*0.* to 1"
    ):
        FaultPolicy(audit=audit)
