"""`dask.annotate` restricts a job to some workers."""

from __future__ import annotations

import dask
import pytest

from dask_dml._faults.policy import Restriction
from dask_dml.errors import IncompatibleError

WORKER = {"name": "gym-0", "nthreads": 4, "resources": {"train": 2.0}}
ADDRESS = "tcp://10.0.0.7:4001"


def threads(**annotations):
    with dask.annotate(**annotations):
        return Restriction.current().threads(ADDRESS, WORKER)


@pytest.mark.parametrize("name", [ADDRESS, "10.0.0.7:4001", "10.0.0.7", "gym-0", ["a", "gym-0"]])
def test_workers_are_allowed_by_address_host_or_name(name):
    assert threads(workers=name) == 4
    assert threads(workers=name, resources={"GPU": 1}) == 0


def test_other_workers_are_allowed_only_where_that_is_said():
    assert threads(workers="web") == 0
    assert threads(workers="web", allow_other_workers=True) == 4
    assert threads() == 4


@pytest.mark.parametrize(("needed", "expected"), [(1, 2), (2, 1), (3, 0), (0.25, 4)])
def test_resources_limit_the_tasks_that_run_at_once(needed, expected):
    assert threads(resources={"train": needed}) == expected


def test_a_restriction_is_strict_if_some_workers_must_not_be_used():
    with dask.annotate(workers="gym-0", resources={"train": 1}, priority=3):
        assert Restriction.current().is_strict
    assert not Restriction(workers=("a",), allow_other_workers=True).is_strict


@pytest.mark.parametrize("name", ["workers", "resources"])
def test_a_callable_annotation_is_refused(name):
    with (
        dask.annotate(**{name: lambda key: {}}),
        pytest.raises(IncompatibleError, match=rf"dask\.annotate\({name}=\.\.\.\).*function"),
    ):
        Restriction.current()
