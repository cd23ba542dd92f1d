"""Exported pipelines predict what they predict in Python, in every runtime."""

from __future__ import annotations

from functools import cache

import pytest
from support import databases
from support.pipelines import PIPELINES, fit_pipeline, make_table, measure_difference, predict

import dask_dml as dml

pytestmark = pytest.mark.filterwarnings("ignore:Found unknown categories")

QUICK = ("poisson", "columns")
NEW_ROWS = make_table(400, is_new=True)[0]
fit = cache(lambda name: fit_pipeline(name, 600))


def list_cases():
    for name in PIPELINES:
        for runtime in ("onnx", "sqlite", "duckdb", "postgresql", "node"):
            is_outside = runtime in ("postgresql", "node")
            marks = pytest.mark.slow(ci_cases=14) if is_outside or name not in QUICK else ()
            # Node runs the same file as "onnx", with the same library.
            if runtime == "node" and name not in (*QUICK, "boosting"):
                marks = pytest.mark.soak
            yield pytest.param(name, runtime, marks=marks)


@pytest.mark.parametrize(("name", "runtime"), [*list_cases()])
def test_a_runtime_predicts_like_python(request, tmp_path, name, runtime):
    model = fit(name)
    if runtime in ("onnx", "node"):
        found = getattr(databases, f"run_{runtime}")(model, NEW_ROWS, tmp_path)
    else:
        server = [request.getfixturevalue("server")] if runtime == "postgresql" else []
        with getattr(databases, f"open_{runtime}")(*server, NEW_ROWS) as run:
            found = databases.split_result(run(databases.write_query(model, tmp_path, runtime)))
            assert len(run("SELECT * FROM rows")) == len(NEW_ROWS)  # despite a column's name
    assert measure_difference(found, predict(model, NEW_ROWS)) < 1e-12


@pytest.mark.parametrize("name", QUICK)
def test_a_loaded_model_gives_the_same_query(tmp_path, name):
    dml.save(fit(name), tmp_path / "model.zip")
    loaded = dml.load_model(tmp_path / "model.zip")
    queries = [databases.write_query(each, tmp_path, "duckdb") for each in (fit(name), loaded)]
    assert queries[0] == queries[1]


@pytest.mark.slow
def test_a_hundred_trees_take_less_than_400_kilobytes(tmp_path):
    model = fit_pipeline("boosting", 3_000)
    assert len(model[-1]._ensemble.trees.values) == 100 * 61
    assert len(databases.write_query(model, tmp_path, "postgresql").encode()) < 400_000


@pytest.mark.timeout(120)
def test_a_query_can_be_sorted_and_filtered(tmp_path):
    # A planner that copies expressions from stage to stage would never finish.
    query = databases.write_query(fit("poisson"), tmp_path, "duckdb")
    with databases.open_duckdb(NEW_ROWS) as run:
        top = run(f"FROM ({query}) WHERE prediction > 0 ORDER BY prediction DESC LIMIT 1")
    assert top["prediction"][0] == pytest.approx(fit("poisson").predict(NEW_ROWS).max())


@pytest.mark.slow
def test_postgresql_expects_all_rows_and_does_not_compile_the_query(server, tmp_path):
    query = databases.write_query(fit("forest"), tmp_path, "postgresql")
    with databases.open_postgresql(server, NEW_ROWS.sample(50_000, replace=True)) as run:
        (plan,) = run(f"EXPLAIN (FORMAT JSON) {query}").iloc[0, 0]
    assert "JIT" not in plan
    assert plan["Plan"]["Plan Rows"] == pytest.approx(50_000, rel=0.1)
