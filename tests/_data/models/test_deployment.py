"""A fitted model among other tools: skops and MLflow, single files and rows, Windows and R."""

from __future__ import annotations

import os
import pickle
import zipfile

import fsspec
import numpy as np
import pandas as pd
import pytest
from sklearn.base import clone
from sklearn.pipeline import make_pipeline
from support import pipelines, saved_models
from support.saved_models import TABLE, X, Y

import dask_dml as dml
from dask_dml._utils.compat.pandas import column_arrays
from dask_dml.ensemble import HistGradientBoostingRegressor
from dask_dml.errors import DataError, StoreExistsError, StoreFormatError
from dask_dml.linear_model import Ridge
from dask_dml.preprocessing import TableVectorizer


@pytest.mark.parametrize("name", saved_models.MODELS)
@pytest.mark.slow(quick_cases=3)
def test_skops_keeps_a_model_that_has_been_used(name):
    import skops.io  # At the top, this would cost every process of every run three seconds.

    model, *data, _ = saved_models.MODELS[name]
    model = clone(model).fit(*data)
    expected = saved_models.predict(name, model)
    saved = skops.io.dumps(model)
    loaded = skops.io.loads(saved, trusted=skops.io.get_untrusted_types(data=saved))
    np.testing.assert_array_equal(saved_models.predict(name, loaded), expected)


def test_a_pickled_model_has_its_history():
    model = Ridge().fit(X, Y)
    loaded = pickle.loads(pickle.dumps(model))  # noqa: S301
    assert loaded.diagnose() == ()
    pd.testing.assert_frame_equal(loaded.history_, model.history_)
    assert loaded.history_.attrs == model.history_.attrs


@pytest.mark.parametrize("prefix", ["", "file://", "memory://"])
def test_a_model_is_one_zip_file(tmp_path, prefix):
    path = f"{prefix}{tmp_path}/m.zip"
    model = make_pipeline(TableVectorizer(), Ridge())
    dml.save(model.fit(TABLE, Y), path)
    with pytest.raises(StoreExistsError, match="overwrite=True"):
        dml.save(model, path)
    dml.save(model.fit(TABLE, -Y), path, overwrite=True)
    np.testing.assert_array_equal(dml.load_model(path).predict(TABLE), model.predict(TABLE))
    filesystem, name = fsspec.core.url_to_fs(path)
    assert filesystem.find(str(tmp_path)) == [name]
    filesystem.pipe(name, filesystem.cat(name)[:-30])
    with pytest.raises(StoreFormatError, match="not an intact ZIP"):
        dml.load_model(path)
    filesystem.rm(name)


def test_another_zip_file_is_neither_loaded_nor_overwritten(tmp_path):
    with zipfile.ZipFile(path := tmp_path / "photos.zip", "w") as archive:
        archive.writestr("backup/zarr.json", "{}")
    with pytest.raises(StoreFormatError, match=r"photos\.zip"):
        dml.load_model(path)
    with pytest.raises(StoreExistsError, match="is not a model"):
        Ridge().fit(X, Y).save(path, overwrite=True)


def test_single_rows_get_the_predictions_of_a_batch():
    model = pipelines.fit_pipeline("poisson", 600)
    table = pipelines.make_table(300, True)[0][:60]
    expected = model.predict(table).tolist()
    assert [model.predict(table[i : i + 1])[0] for i in range(60)] == expected
    assert [model.predict(row)[0] for row in table.to_dict("records")] == expected
    features = model[0].transform(table[:5])
    for each in (features, features.assign(city=features["city"].cat.remove_unused_categories())):
        assert model[-1].predict(each).tolist() == expected[:5]
    with pytest.raises(DataError, match="same order"):
        model[-1].predict(features.rename(columns={"amount": "single", "single": "amount"}))


def test_column_arrays_are_the_values_of_the_columns():
    arrays = column_arrays(TABLE)
    pd.testing.assert_frame_equal(pd.DataFrame(dict(zip(TABLE, arrays, strict=True))), TABLE)


@pytest.mark.parametrize(
    "steps", [[TableVectorizer(), Ridge()], [HistGradientBoostingRegressor(max_iter=3)]]
)
def test_the_missing_integers_of_r_are_missing_values(steps):
    ages = pd.Series(np.arange(120) % 70).mask(lambda age: age % 4 == 0)
    of_r = ages.fillna(-(2**31)).astype(np.int32).to_frame("age")
    expected = (
        clone(make_pipeline(*steps)).fit(ages.to_frame("age"), Y).predict(ages.to_frame("age"))
    )
    model = clone(make_pipeline(*steps)).fit(of_r, Y)
    np.testing.assert_array_equal(model.predict(of_r), expected)
    np.testing.assert_allclose(model.predict(of_r[:2]), expected[:2])


@pytest.mark.parametrize("name", ["model.zarr", "model.zip"])
def test_every_rename_may_be_refused_once_by_a_virus_scanner(tmp_path, monkeypatch, name):
    n_calls = {}

    def refuse_first(rename):
        def call(source, target):
            n_calls[target] = n_calls.get(target, 0) + 1
            if n_calls[target] % 2:
                error = PermissionError(13, "Access is denied", os.fspath(target))
                error.winerror = 5
                raise error
            rename(source, target)

        return call

    for function in ("rename", "replace"):
        monkeypatch.setattr(os, function, refuse_first(getattr(os, function)))
    for y in (Y, -Y):
        (model := Ridge().fit(X, y)).save(tmp_path / name, overwrite=True)
    assert dml.load_model(tmp_path / name).coef_.tolist() == model.coef_.tolist()
    assert [path.name for path in tmp_path.iterdir()] == [name]
