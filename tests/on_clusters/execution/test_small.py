"""Small problems are fitted in this process, with the result that the cluster would give."""

from __future__ import annotations

import dask
import pytest
from dask.delayed import delayed
from support.clusters import workers_of

import dask_dml as dml
from dask_dml.errors import DaskDMLError, NoWorkersError
from dask_dml.linear_model import LogisticRegression


@pytest.fixture
def small():
    with dask.config.set({"dml.small-bytes": 1_000_000}):
        yield


@pytest.mark.slow(quick_cases=2)
@pytest.mark.parametrize("given", ["numpy", "persisted", "lazy"])
def test_a_small_problem_is_fetched_and_gives_an_identical_result(client, problem, small, given):
    X = problem.X
    y = problem.two
    weight = problem.weight
    if given != "numpy":
        X, y, weight = (problem.lazy(values) for values in (X, y, weight))
    if given == "persisted":
        X, y, weight = client.persist([X, y, weight])
    fitted = LogisticRegression().fit(X, y, weight)
    assert fitted.history_.attrs["where"].startswith("in this process, faster than a cluster: ")
    assert set(fitted.history_["workers"]) == {1}
    spread = LogisticRegression(runtime=dml.Runtime(client=client)).fit(X, y, weight)
    assert spread.history_.attrs["where"] == "on a cluster"
    assert fitted.coef_.tobytes() == spread.coef_.tobytes()
    assert fitted.gap_ == spread.gap_


def test_large_data_and_fits_with_a_solver_stay_on_the_cluster(client, problem, small):
    data = problem.X, problem.two
    assert LogisticRegression(solver="lbfgs").fit(*data).history_.attrs["where"] == "on a cluster"
    with dask.config.set({"dml.small-bytes": problem.X.nbytes - 1}):
        assert LogisticRegression().fit(*data).history_.attrs["where"] == "on a cluster"


def test_a_small_problem_goes_to_the_workers_that_its_caller_has_chosen(client, problem, small):
    data = problem.X, problem.two
    with dask.annotate(workers=list(workers_of(client))[:1]):
        assert LogisticRegression().fit(*data).history_.attrs["where"] == "on a cluster"
    with dask.annotate(resources={"GPU": 1}), pytest.raises(NoWorkersError, match="GPU"):
        LogisticRegression().fit(*data)
    with dask.annotate(resources={"GPU": 1}):
        lazy = [problem.lazy(values) + 0 for values in data]
    with pytest.raises(NoWorkersError, match="GPU"):
        LogisticRegression().fit(*lazy)


def test_the_limit_for_small_data_may_have_a_unit_and_errors_name_the_setting(client, problem):
    model = LogisticRegression()
    data = (problem.X, problem.two)
    with dask.config.set({"dml.small-bytes": "1 MB"}):
        assert model.fit(*data).history_.attrs["where"].startswith("in this process")
    for wrong in ("8,000,000", float("inf")):
        with (
            dask.config.set({"dml.small-bytes": wrong}),
            pytest.raises(ValueError, match=rf"dml\.small-bytes .* {wrong!r}, .* like '8 MB'"),
        ):
            model.fit(*data)


def test_a_fit_on_the_cluster_reports_rows_that_cannot_be_computed(client, problem, small):
    def broken():
        raise OSError("the disk is gone")

    chunk = dask.array.from_delayed(delayed(broken)(), problem.X.shape, problem.X.dtype)
    with pytest.raises((DaskDMLError, OSError), match="the disk is gone"):
        LogisticRegression().fit(chunk, dask.array.from_array(problem.two, chunks=-1))
