"""Stores of other libraries give the values that xarray decodes, or an error that shows how."""

import dask.array
import h5py
import numpy as np
import pytest
import sklearn.decomposition
import sklearn.impute
import sklearn.linear_model
import sklearn.preprocessing
import xarray as xr
import zarr
from numpy.testing import assert_allclose
from sklearn.pipeline import make_pipeline

import dask_dml as dml
from dask_dml.errors import DataError
from dask_dml.preprocessing import StandardScaler

# xarray consolidates metadata by default, which Zarr has not yet specified for version 3.
pytestmark = pytest.mark.filterwarnings("ignore:Consolidated metadata")

KELVIN = np.random.default_rng(0).normal(285, 5, (60, 6))
WITH_GAPS = np.where(KELVIN > 292, np.nan, KELVIN)
PACKING = {"scale_factor": 0.01, "add_offset": 280.0, "_FillValue": -32767}
FIELDS = {
    "plain": (KELVIN, {}),
    "packed": (WITH_GAPS, {"dtype": "int16", **PACKING}),
    "gaps": (WITH_GAPS, {"_FillValue": -9999.0}),
}


def write(store, values, encoding, **options):
    dataset = xr.Dataset({"t2m": (("time", "cell"), values)}, {"cell": range(6)})
    dataset.to_zarr(store, encoding={"t2m": encoding}, **options)


def assert_advice_decodes(X):
    with pytest.raises(DataError, match=r"^X has .*_FillValue=-\d") as caught:
        StandardScaler().fit(X)
    line = str(caught.value).rpartition("pass ")[2]
    assert_allclose(eval(line, {"xarray": xr, "dask": dask, "X": X}), WITH_GAPS, atol=0.01)


@pytest.mark.pairwise
@pytest.mark.slow
@pytest.mark.parametrize("chunks", [(20, 6), (60, 2), (25, 4)], ids=["time", "cell", "both"])
@pytest.mark.parametrize("field", FIELDS)
@pytest.mark.parametrize("version", [2, 3])
def test_a_store_of_xarray_gives_scikit_learns_result(tmp_path, version, field, chunks):
    def make_model(library):
        return make_pipeline(
            library.impute.SimpleImputer(),
            library.preprocessing.StandardScaler(),
            library.decomposition.PCA(3),
            library.linear_model.Ridge(),
        )

    values, encoding = FIELDS[field]
    write(tmp_path, values, encoding | {"chunks": chunks}, zarr_format=version)
    X = xr.open_zarr(tmp_path)["t2m"]
    y = KELVIN @ np.arange(6)
    ours = make_model(dml).fit(X, y)
    theirs = make_model(sklearn).fit(X.values, y)
    assert_allclose(ours[0].statistics_, np.nanmean(values, axis=0), atol=0.01)
    assert_allclose(ours[2].components_, theirs[2].components_, atol=1e-8)
    assert_allclose(ours.predict(X), theirs.predict(X.values), rtol=1e-9)


@pytest.mark.slow
@pytest.mark.parametrize("field", ["packed", "gaps"])
@pytest.mark.parametrize("version", [2, 3])
def test_an_encoded_zarr_array_is_refused_with_a_line_that_decodes_it(tmp_path, version, field):
    write(tmp_path, *FIELDS[field], zarr_format=version)
    assert_advice_decodes(zarr.open_group(tmp_path)["t2m"])
    assert_advice_decodes(zarr.open_array(tmp_path / "t2m"))
    assert_advice_decodes(xr.open_zarr(tmp_path, mask_and_scale=False)["t2m"])
    for store in (tmp_path / "nested", zarr.storage.MemoryStore()):
        write(store, *FIELDS[field], zarr_format=version, group="europe")
        assert_advice_decodes(zarr.open_group(store)["europe/t2m"])


def test_the_advice_works_for_arrays_without_named_dimensions(tmp_path):
    codes = np.nan_to_num((WITH_GAPS - 280) * 100, nan=-32767).round().astype(np.int16)
    assert_advice_decodes(zarr.create_array({}, data=codes, attributes=PACKING))
    with h5py.File(tmp_path / "era.h5", "w") as file:
        file.create_dataset("t2m", data=codes).attrs.update(PACKING)
        assert_advice_decodes(file["t2m"])


@pytest.mark.parametrize("name", [*PACKING, "missing_value"])
@pytest.mark.parametrize("argument", ["y", "sample_weight"])
def test_each_attribute_alone_is_refused_in_targets_and_weights(argument, name):
    encoded = zarr.create_array({}, data=KELVIN[:, 0], attributes={name: 2})
    with pytest.raises(DataError, match=f"^{argument} has {name}=2,"):
        dml.linear_model.Ridge().fit(KELVIN, **{"y": KELVIN[:, 0], argument: encoded})


@pytest.mark.slow
@pytest.mark.parametrize("version", [2, 3])
def test_arrays_that_decoding_would_not_change_are_accepted(tmp_path, version):
    write(tmp_path / "nan", WITH_GAPS, {}, zarr_format=version)
    write(tmp_path / "integers", KELVIN.astype(int), {}, zarr_format=version)
    for X in (
        zarr.open_array(tmp_path / "nan" / "t2m"),
        zarr.open_array(tmp_path / "integers" / "t2m"),
        zarr.create_array({}, data=KELVIN, fill_value=0, zarr_format=version),
        xr.DataArray(KELVIN, attrs={"scale_factor": 1.0, "add_offset": 0.0}),
    ):
        assert_allclose(StandardScaler().fit(X).mean_, np.nanmean(X[:], axis=0))
