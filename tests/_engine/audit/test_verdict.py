"""Who is found faulty, given what each worker has answered."""

from __future__ import annotations

import pytest

from dask_dml._engine.audit.answers import compute_digest
from dask_dml._engine.audit.receipts import Receipt
from dask_dml._engine.audit.rerun import Rerun
from dask_dml._engine.audit.verdict import NoVerdict, reach_verdict
from dask_dml._engine.flatten import flatten

ALMOST_1 = 1 + 1e-12


def write_receipt(worker, answer):
    """Workers with capital names have other kernels."""
    return Receipt(worker, 0, *compute_digest(flatten(float(answer))), worker.isupper(), "C")


@pytest.mark.parametrize(
    ("answer_of_a", "reruns", "expected"),
    [
        (2, {"a": [2, 2], "b": [1, 1], "c": [1, 1]}, {"a"}),
        (1, {"a": [1, 1], "b": [1, 2], "c": [1, 1]}, {"b"}),
        (ALMOST_1, {"a": [1, 1], "b": [1, 1]}, {"a"}),
        (2, {"b": [1, 1], "c": [1, 1]}, {"a"}),
        (2, {"a": [2], "b": [3], "c": [1], "d": [1]}, {"a", "b"}),
        (1, {"a": [1], "b": [1], "C": [ALMOST_1]}, set()),
        (1, {"a": [1], "b": [1], "C": [2]}, {"C"}),
        (1, {"a": [1, 1], "b": [1, 1], "C": [1, ALMOST_1]}, set()),
        (1, {"a": [1, 1], "b": [1, 1], "C": [1, 2]}, {"C"}),
        (1, {"a": [1, 1], "b": [1, 1], "c": [1, ALMOST_1]}, {"c"}),
        (1, {"a": [1], "b": [ALMOST_1], "C": [1]}, {"b"}),
        (ALMOST_1, {"B": [1], "C": [1]}, set()),
        (2, {"B": [1], "C": [1]}, {"a"}),
        (2, {"a": [2], "b": [1]}, NoVerdict.TIED),
        (2, {"a": [2], "b": [2], "c": [1], "d": [1]}, NoVerdict.TIED),
        (1, {"a": [1], "b": [2], "c": [3]}, NoVerdict.NOT_DETERMINISTIC),
        (2, {"a": [2, 2], "b": [1, 2], "c": [1, 1]}, NoVerdict.NOT_DETERMINISTIC),
        (1, {"a": [1, 2], "b": [3, 4]}, NoVerdict.NOT_DETERMINISTIC),
    ],
)
def test_a_worker_is_faulty_only_if_two_reliable_ones_refute_it(answer_of_a, reruns, expected):
    votes = [
        Rerun([write_receipt(worker, each) for each in answers], flatten(answers[0]), [1e-9])
        for worker, answers in reruns.items()
    ]
    verdict = reach_verdict([write_receipt("a", answer_of_a)], votes, kernels=set())
    assert (verdict if isinstance(verdict, NoVerdict) else set(verdict.faulty)) == expected


@pytest.mark.parametrize(
    ("answer_of_a", "rerun", "faulty"), [(1e-14, 0, set()), (1, 0, {"a"}), (ALMOST_1, 1, {"a"})]
)
def test_identical_reruns_prove_less_if_rounding_errors_cancel(answer_of_a, rerun, faulty):
    """The block of "a" may have a target that "C" has computed, with other kernels."""
    votes = [Rerun([write_receipt(worker, rerun)], flatten(rerun), [1e-9]) for worker in "abC"]
    verdict = reach_verdict([write_receipt("a", answer_of_a)], votes, kernels={False, True})
    assert set(verdict.faulty) == faulty
