"""Joins in which no party has a target, or in which a party has no columns."""

from __future__ import annotations

from contextlib import chdir

import numpy as np
import pandas as pd
import pytest
from click.testing import CliRunner

import dask_dml as dml
from dask_dml._tools.cli import main
from dask_dml.errors import DataError, IncompatibleError
from dask_dml.linear_model import Ridge
from dask_dml.metrics import evaluate

RNG = np.random.default_rng(0)
X = RNG.normal(size=(120, 3))
Y = X @ [1.0, -1.0, 0.5] + RNG.normal(size=120)
IDS = np.arange(120)


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    folder = tmp_path_factory.mktemp("parties")
    dml.write_dataset(folder / "registry", X[:, :0], Y, ids=IDS, chunks=70)
    dml.write_dataset(folder / "lab", X[::-1, :2], None, ids=IDS[::-1])
    dml.write_dataset(folder / "shop", X[:, 2:], None, ids=IDS)
    dml.write_dataset(folder / "wanted", X[:3, :0], None, ids=[7, 2, 9])
    return folder


def join(folder, *names):
    return dml.open_dataset([folder / name for name in names], join="id", owners=names)


@pytest.fixture(scope="module")
def model(folder):
    return Ridge().fit(join(folder, "registry", "lab", "shop"))


@pytest.mark.parametrize(
    ("names", "rows"), [(("lab", "shop"), IDS[::-1]), (("wanted", "lab", "shop"), [7, 2, 9])]
)
def test_without_a_target_the_first_party_orders_the_predictions(folder, model, names, rows):
    new = join(folder, *names)
    assert new.target_party.name == names[0]
    assert not any(party.holds_target for party in new.owners)
    assert repr(new).endswith("target none>")
    np.testing.assert_allclose(model.predict(new), model.predict(X[rows]))


def test_calls_that_need_a_target_name_the_stores(folder, model):
    new = join(folder, "lab", "shop")
    for call in (Ridge().fit, model.score, lambda rows: evaluate(model, rows)):
        with pytest.raises(DataError, match=r"none of the stores .*lab, .*shop has a target"):
            call(new)


@pytest.mark.slow(quick_cases=1)
@pytest.mark.parametrize("position", range(3))
@pytest.mark.parametrize("solver", ["block-newton", "lbfgs", "gd"])
def test_a_party_may_hold_only_the_target(folder, solver, position):
    names = ["lab", "shop"]
    names.insert(position, "registry")
    fitted = Ridge(solver=solver).fit(join(folder, *names))
    whole = Ridge().fit(X, Y)
    np.testing.assert_allclose(fitted.coef_, whole.coef_, atol=1e-3)
    assert fitted.score(join(folder, "lab", "shop", "registry")) == pytest.approx(whole.score(X, Y))


def test_a_party_without_columns_does_not_change_the_dtype(folder, tmp_path):
    dml.write_dataset(tmp_path / "single", X.astype(np.float32), None, ids=IDS)
    joined = dml.open_dataset([folder / "registry", tmp_path / "single"], join="id")
    assert joined.X.dtype == np.float32


def test_the_slice_of_a_party_without_columns_has_the_intercept(model, tmp_path):
    slices = [tmp_path / name for name in model.owner_columns_]
    for store in slices:
        model.save(store, owner=store.name)
    assert dml.load_model(slices[0]).intercept_ == model.intercept_
    np.testing.assert_array_equal(dml.load_model(slices).predict(X), model.predict(X))
    with pytest.raises(IncompatibleError, match="party 'registry', no columns, is missing"):
        dml.load_model(slices[1:])


def test_a_store_without_columns_can_be_shown_and_copied(folder, tmp_path):
    copy = dml.open_dataset(folder / "registry").repartition(tmp_path / "copy", "horizontal", 50)
    assert "120 rows x 0 columns" in copy._repr_html_()
    assert copy.X.chunks == ((50, 50, 20), (0,))
    assert copy.sample.X.shape == (120, 0)
    np.testing.assert_array_equal(copy.y, Y)


def test_stores_without_columns_cannot_be_used_alone(folder, model):
    for call in (Ridge().fit, model.predict, lambda s: dml.open_dataset([s, s], join="rows")):
        with pytest.raises(DataError, match="registry has no columns"):
            call(folder / "registry")
    with pytest.raises(DataError, match=r"none of the stores .*registry, .*wanted has columns"):
        join(folder, "registry", "wanted")


@pytest.mark.parametrize(("features", "advice"), [(X[:, :0], "with ids="), (None, "np.empty")])
def test_errors_explain_how_to_write_a_store_without_columns(tmp_path, features, advice):
    with pytest.raises(DataError, match=advice):
        dml.write_dataset(tmp_path / "registry", features, Y)


@pytest.mark.slow
def test_commands_fit_with_a_table_of_labels_and_predict_without_it(folder, model):
    with chdir(folder):
        pd.DataFrame({"id": IDS, "y": Y}).to_csv("labels.csv", index=False)
        for command in (
            "ingest labels.csv labels --ids id --target y",
            "fit lab labels shop --estimator ridge --model model",
            "evaluate model labels lab shop",
            "predict model lab shop --out predicted.csv",
        ):
            result = CliRunner().invoke(main, command)
            assert result.exit_code == 0, result.output
    predicted = pd.read_csv(folder / "predicted.csv")
    np.testing.assert_array_equal(predicted["id"], IDS[::-1])
    np.testing.assert_allclose(predicted["prediction"], model.predict(X[::-1]), atol=1e-3)
