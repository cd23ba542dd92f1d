"""`Gridded` takes rasters as rioxarray, the Open Data Cube and netCDF files deliver them."""

import re

import numpy as np
import pytest
import rioxarray
import sklearn.inspection
import sklearn.linear_model
import xarray as xr
import zarr
from numpy.testing import assert_allclose, assert_array_equal
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import FunctionTransformer

import dask_dml as dml
from dask_dml.cluster import KMeans
from dask_dml.ensemble import RandomForestClassifier
from dask_dml.errors import DataError
from dask_dml.inspection import permutation_importance, shap_values
from dask_dml.linear_model import LinearRegression, LogisticRegression
from dask_dml.metrics import evaluate
from dask_dml.model_selection import GridSearchCV
from dask_dml.preprocessing import StandardScaler, TableVectorizer
from dask_dml.wrappers import Gridded

# rioxarray multiplies transforms with an operator that newer releases of affine replace.
pytestmark = [pytest.mark.filterwarnings("ignore:Use `@` matmul"), pytest.mark.slow(ci_cases=4)]

NAMES = ("red", "green", "nir")
GRID = {"y": 5_000_195.0 - 10 * np.arange(20), "x": 400_005.0 + 10 * np.arange(24)}


def make_rasters():
    """Return three bands of integers whose gaps are 0, and labels whose gaps are 255."""
    rng = np.random.default_rng(0)
    cover = rng.integers(1, 4, (20, 24))
    bands = 500 * (cover == np.arange(1, 4)[:, None, None]) + rng.integers(1, 700, (3, 20, 24))
    bands[:, :, :4] = 0
    bands[1, 5] = 0
    cover[rng.random(cover.shape) < 0.4] = 255
    scene = xr.DataArray(bands.astype("uint16"), {"band": [1, 2, 3]} | GRID)
    labels = xr.DataArray(cover[None].astype("uint8"), {"band": [1]} | GRID)
    return scene.assign_attrs(nodata=0, long_name=NAMES), labels.assign_attrs(nodata=255)


def stack_by_hand():
    """Return all rows with NaN for gaps, all labels, and a mask of the training samples."""
    scene, labels = make_rasters()
    rows = np.where(scene == 0, np.nan, scene).reshape(3, -1).T
    cover = labels.values.ravel()
    return rows, cover, np.isfinite(rows).all(axis=1) & (cover != 255)


def write_geotiff(raster, path, crs="EPSG:32633"):
    raster.rio.write_crs(crs).rio.write_nodata(raster.attrs["nodata"]).rio.to_raster(path)
    return path


def read_values(X):
    """Return the values that an estimator gets of a cube with a single variable."""
    model = Gridded(FunctionTransformer()).fit(xr.Dataset({"values": X}))
    return model.transform(xr.Dataset({"values": X})).values[..., 0]


def follow_advice(call, X, y):
    """Return the value of the code with which the error of ``call(X, y)`` ends."""
    with pytest.raises(DataError) as caught:
        call(X, y)
    return eval(str(caught.value).rpartition("pass ")[2], {"X": X, "y": y})


@pytest.mark.parametrize(
    "options", [{}, {"masked": True}, {"chunks": {"x": 10}}, {"band_as_variable": True}], ids=str
)
def test_from_geotiffs_to_a_geotiff(tmp_path, options):
    scene, labels = make_rasters()
    X = rioxarray.open_rasterio(write_geotiff(scene, tmp_path / "scene.tif"), **options)
    y = rioxarray.open_rasterio(write_geotiff(labels, tmp_path / "labels.tif"))
    Gridded(LogisticRegression()).fit(X, y).save(tmp_path / "model")
    result = dml.load_model(tmp_path / "model").predict(X)
    result.rio.to_raster(tmp_path / "floats.tif")
    result.rio.write_nodata(255, encoded=True).rio.to_raster(tmp_path / "bytes.tif", dtype="uint8")

    rows, cover, is_used = stack_by_hand()
    is_complete = np.isfinite(rows).all(axis=1)
    expected = np.full(len(rows), np.nan)
    model = LogisticRegression().fit(rows[is_used], cover[is_used])
    expected[is_complete] = model.predict(rows[is_complete])
    for name, nodata in {"floats.tif": np.nan, "bytes.tif": 255}.items():
        written = rioxarray.open_rasterio(tmp_path / name, masked=True)
        assert_array_equal(written.values.ravel(), expected)
        assert_array_equal(written.rio.encoded_nodata, nodata)
        assert written.rio.crs == "EPSG:32633"
        assert written.rio.transform() == y.rio.transform()


# -- gaps and scales ----------------------------------------------------------------------------

CODES = np.array([-9, 0, 3, 100, 101, 120], np.int16)
IN_RANGE = np.array([np.nan, 0, 3, 100, np.nan, np.nan])
ENCODINGS = [
    ({"nodata": 3}, [-9, 0, np.nan, 100, 101, 120]),
    ({"_FillValue": -9, "missing_value": [101, 120]}, IN_RANGE),
    ({"valid_range": np.int16([0, 100])}, IN_RANGE),
    ({"valid_range": "0, 100"}, IN_RANGE),
    ({"valid_min": 0, "valid_max": 100, "scale_factor": 0.1, "add_offset": 5}, IN_RANGE / 10 + 5),
    ({"valid_range": [-0.1, 10.05], "scale_factor": 0.1}, IN_RANGE / 10),
    ({"valid_range": [0.0, 100.0], "scale_factor": 0.001}, IN_RANGE / 1000),
    ({"nodata": -9, "valid_max": 100, "scale_factor": -2.0}, -2 * IN_RANGE),
    ({"_Unsigned": "true", "valid_range": np.int16([3, -2])}, [65527, np.nan, 3, 100, 101, 120]),
]


@pytest.mark.parametrize(("attributes", "expected"), ENCODINGS)
def test_values_are_decoded_whether_or_not_xarray_has_done_its_part(attributes, expected):
    stored = xr.DataArray(CODES, dims="x", attrs=attributes)
    assert_allclose(read_values(stored.chunk(x=4)), expected)
    if "missing_value" not in attributes:
        assert_allclose(read_values(xr.decode_cf(stored.to_dataset(name="a")).a), expected)


def test_targets_and_weights_are_decoded():
    X = xr.Dataset({"a": ("x", np.arange(6.0))})
    y = xr.DataArray([0, 10, 20, -1, 40, 7], dims="x", attrs={"nodata": -1, "scale_factor": 0.5})
    weight = xr.DataArray([1, 1, 1, 1, 1, 99], dims="x", attrs={"valid_max": 10})
    model = Gridded(LinearRegression()).fit(X, y, sample_weight=weight)
    assert model.n_samples_ == 4
    assert_allclose(model.estimator_.coef_, 5)


@pytest.mark.parametrize("attributes", [{"nodata": 120}, {"valid_max": 101}])
def test_a_matrix_is_masked_too(attributes):
    matrix = xr.DataArray(CODES[:, None], attrs=attributes)
    stored = zarr.create_array({}, data=CODES[:, None], attributes=attributes)
    for X in (matrix, matrix.chunk(4), stored):
        assert_allclose(StandardScaler().fit(X).mean_, CODES[:-1].mean())


def test_attributes_that_arithmetic_has_outdated_are_refused():
    kelvin = xr.DataArray(np.random.default_rng(0).normal(285, 5, 100), dims="x")
    assert_allclose(read_values(kelvin.assign_attrs(valid_range=[150.0, 350.0])), kelvin)
    anomalies = kelvin - 285
    for name, value in {"valid_range": [0.0, 350.0], "scale_factor": 0.1}.items():
        with pytest.raises(DataError, match=rf"{name}.*delete|delete.*{name}"):
            read_values(anomalies.assign_attrs({name: value}))
    assert_allclose(read_values(anomalies), anomalies)


def test_a_mask_whose_background_is_nodata_is_refused():
    scene, labels = make_rasters()
    mask = (labels == 1).astype("uint8").assign_attrs(nodata=0)
    model = Gridded(RandomForestClassifier(2))
    model.fit(scene, follow_advice(model.fit, scene, mask))
    assert model.estimator_.classes_.tolist() == [0, 1]


def test_each_band_keeps_its_scale_and_its_gaps():
    scene, _ = make_rasters()
    scene = scene.assign_attrs(scales=(1.0, 2.0, 4.0), add_offset=7.0)
    expected = stack_by_hand()[0] * [1, 2, 4] + 7
    model = Gridded(make_pipeline(StandardScaler(with_mean=False, with_std=False)), "band")
    for X, order in ((scene, [0, 1, 2]), (scene.sel(band=[3, 1]), [2, 0])):
        assert_array_equal(model.fit_transform(X).values.reshape(480, -1), expected[:, order])
    split = model.set_params(feature_dims=None).fit_transform(scene.to_dataset("band"))
    assert_array_equal(split.values.reshape(480, -1), expected)


# -- names and units ----------------------------------------------------------------------------


def as_variables(scene):
    """Return a scene as rioxarray does with ``band_as_variable=True``."""
    bands = zip(scene.band.values, scene.long_name, strict=True)
    return xr.Dataset(
        {
            f"band_{i}": scene.sel(band=i, drop=True).assign_attrs(long_name=name)
            for i, name in bands
        }
    )


@pytest.mark.parametrize(
    "arrange", [xr.DataArray.copy, as_variables, lambda X: X.to_dataset("band")]
)
def test_numbered_bands_are_matched_by_name(arrange):
    scene, labels = make_rasters()
    model = Gridded(LinearRegression()).fit(arrange(scene), labels)
    expected = model.predict(arrange(scene))
    other = scene[[2, 0, 1]].assign_coords(band=[1, 2, 3])
    other.attrs["long_name"] = ("nir", "red", "green")
    xr.testing.assert_equal(model.predict(arrange(other)), expected)
    with pytest.raises(DataError, match=r"needs the bands \['nir'\].*'B8'.*into long_name"):
        model.predict(arrange(scene.assign_attrs(long_name=("red", "green", "B8"))))


def test_a_selection_of_bands_keeps_their_names():
    scene, labels = make_rasters()
    model = Gridded(LinearRegression()).fit(scene, labels)
    expected = model.predict(scene)
    xr.testing.assert_equal(model.predict(scene[::-1]), expected)
    named = Gridded(LinearRegression()).fit(scene.assign_coords(band=[*NAMES]), labels)
    xr.testing.assert_equal(named.predict(scene[::-1]), expected)
    unclear = scene[::-1].assign_attrs(long_name=NAMES[::-1])
    with pytest.raises(DataError, match=r"X.assign_coords\(band=\[...\]\), using \['red',"):
        model.predict(unclear)
    xr.testing.assert_equal(model.predict(unclear.assign_coords(band=[*NAMES[::-1]])), expected)


@pytest.mark.parametrize(
    ("fitted", "same", "other"),
    [
        ("K", "kelvin", "degC"),
        ("degC", "degrees Celsius", "degF"),
        ("m/s", "m s**-1", "km/h"),
        ("kg m-2 s-1", "kg/m^2/s", "kg m-2"),
        ("1", "unitless", "%"),
        (("m", "K", "m"), ("m", "Kelvin", ""), ("m", "m", "m")),
    ],
)
def test_other_units_are_refused(fitted, same, other):
    scene, labels = make_rasters()
    model = Gridded(LinearRegression()).fit(scene.assign_attrs(units=fitted), labels)
    with pytest.raises(DataError, match=r"X has units=.*assign_attrs\(units="):
        model.predict(scene.assign_attrs(units=other))
    xr.testing.assert_equal(model.predict(scene.assign_attrs(units=same)), model.predict(scene))


def test_a_target_in_other_units_is_not_scored():
    scene, labels = make_rasters()
    model = Gridded(LinearRegression()).fit(scene, labels.assign_attrs(units="m"))
    with pytest.raises(DataError, match="y has units='cm'"):
        evaluate(model, scene, labels.assign_attrs(units="cm"))


# -- grids --------------------------------------------------------------------------------------


def make_globe(dim="lon"):
    grid = {"lat": np.arange(-20.0, 21, 10), dim: np.arange(0.0, 360, 10)}
    warmth = xr.DataArray(np.random.default_rng(0).normal(size=(5, 36)), grid)
    rain = (2 * warmth).assign_coords({dim: (warmth[dim] + 180) % 360 - 180}).sortby(dim)
    return xr.Dataset({"warmth": warmth}), rain


@pytest.mark.parametrize("region", [slice(None), slice(-30, 30), slice(-100, -60)])
def test_longitudes_are_matched_around_the_globe(region):
    X, y = make_globe()
    model = Gridded(LinearRegression()).fit(X, y.sel(lon=region))
    assert model.n_samples_ == y.sel(lon=region).size
    assert_allclose(model.estimator_.coef_, 2)


def test_the_advice_for_shifted_longitudes_keeps_the_whole_globe():
    X, y = make_globe()
    model = Gridded(LinearRegression())
    model.fit(X, follow_advice(model.fit, X, y.assign_coords(lon=y.lon + 2)))
    assert model.n_samples_ == y.size
    assert_allclose(model.estimator_.coef_, 2)


def test_grids_that_match_in_part_are_refused():
    X, y = make_globe("column")
    model = Gridded(LinearRegression())
    with pytest.raises(DataError, match="only 18 coordinates in common along 'column'"):
        model.fit(X, y)
    assert model.fit(X, follow_advice(model.fit, X, y)).n_samples_ == 5 * 18
    with pytest.raises(DataError, match="one grid must lie inside the other"):
        model.fit(X.isel(lat=[0, 1]), X.warmth.isel(column=[0, 1]))


@pytest.mark.parametrize(("shift", "n_labels"), [(3, 6 * 6), (5, 7 * 7)])
def test_the_advice_for_a_shifted_grid_keeps_labels_in_their_cells(shift, n_labels):
    scene, labels = make_rasters()
    corner = labels[:, 8:14, 8:14].clip(max=3)
    corner = corner.assign_coords(x=corner.x + shift, y=corner.y + shift)
    model = Gridded(LinearRegression())
    assert model.fit(scene, follow_advice(model.fit, scene, corner)).n_samples_ == n_labels


def test_distant_points_label_only_their_own_pixels():
    X = xr.Dataset({"a": xr.DataArray(np.arange(1000.0), {"x": np.arange(1000.0)})})
    assert Gridded(LinearRegression()).fit(X, X.a[[0, 999]]).n_samples_ == 2


def test_labels_of_one_layer_or_date():
    scene, labels = make_rasters()
    scene, labels = scene.rename(band="layer"), labels.rename(band="layer")
    with pytest.raises(DataError, match="pass feature_dims='layer'"):
        Gridded(LinearRegression()).fit(scene, labels)
    assert Gridded(LinearRegression(), "layer").fit(scene, labels).estimator_.n_features_in_ == 3

    series = scene.rename(layer="time").assign_coords(time=xr.date_range("2020", periods=3))
    dated = labels.rename(layer="time").assign_coords(time=xr.date_range("2021", periods=1))
    model = Gridded(LinearRegression())
    assert model.fit(series, follow_advice(model.fit, series, dated)).estimator_.n_features_in_ == 3


def test_labels_in_another_projection_are_refused(tmp_path):
    scene, labels = make_rasters()
    X = rioxarray.open_rasterio(write_geotiff(scene, tmp_path / "scene.tif"))
    y = rioxarray.open_rasterio(write_geotiff(labels, tmp_path / "labels.tif"))
    model = Gridded(LogisticRegression())
    with pytest.raises(DataError, match="EPSG:32633, but y has EPSG:32634"):
        model.fit(X, y.rio.write_crs("EPSG:32634"))
    moved = follow_advice(model.fit, X, y.rio.reproject("EPSG:32634", resolution=2))
    assert model.fit(X, moved).n_samples_ == stack_by_hand()[2].sum()


def test_a_model_of_intervals_is_saved(tmp_path):
    scene, _ = make_rasters()
    layers = scene.groupby_bins("band", [0, 2, 3]).max()
    model = Gridded(KMeans(2, random_state=0), "band_bins").fit(layers)
    model.save(tmp_path / "model")
    loaded = dml.load_model(tmp_path / "model")
    backwards = layers.isel(band_bins=[1, 0])
    xr.testing.assert_equal(loaded.transform(backwards), model.transform(layers))
    xr.testing.assert_equal(model.transform(backwards), model.transform(layers))


# -- evaluation ---------------------------------------------------------------------------------


@pytest.fixture(params=["plain", "loaded", "search", "foreign"])
def fitted(request, tmp_path):
    """A model of cubes, and the same model of rows."""
    rows, cover, is_used = stack_by_hand()
    library = sklearn if request.param == "foreign" else dml
    estimator = make_pipeline(StandardScaler(), library.linear_model.LogisticRegression())
    model = Gridded(estimator)
    if request.param == "search":
        model = GridSearchCV(model, {"estimator__logisticregression__C": [1.0]}, cv=2)
    model.fit(*make_rasters())
    if request.param == "loaded":
        model.save(tmp_path / "model")
        model = dml.load_model(tmp_path / "model")
    return model, estimator.fit(rows[is_used], cover[is_used])


def test_metrics_and_importances_are_those_of_the_rows(fitted):
    model, expected = fitted
    scene, labels = make_rasters()
    rows, cover, is_used = stack_by_hand()
    weight = (scene.y - scene.y.min() + 1)[::-1]
    row_weight = weight.values[::-1].repeat(24)[is_used]
    metrics = evaluate(model, scene.chunk(x=4), labels[:, ::-1], weight)
    assert metrics == pytest.approx(evaluate(expected, rows[is_used], cover[is_used], row_weight))
    result = permutation_importance(model, scene, labels, random_state=0)
    assert result.columns == list(NAMES)
    theirs = sklearn.inspection.permutation_importance(
        expected, rows[is_used], cover[is_used], random_state=0
    )
    assert_allclose(result.importances, theirs.importances)


def test_shap_values_are_a_map(fitted):
    model, expected = fitted
    scene, _ = make_rasters()
    rows, _, _ = stack_by_hand()
    is_complete = np.isfinite(rows).all(axis=1)
    result = shap_values(model, scene.chunk(x=4), target_class=2)
    assert result.dims == ("y", "x", "feature")
    assert result.feature.values.tolist() == [*NAMES, "base_value"]
    values = result.values.reshape(-1, 4)
    assert_allclose(
        values[is_complete], shap_values(expected, rows[is_complete], target_class=2), atol=1e-5
    )
    assert np.isnan(values[~is_complete]).all()
    corner = shap_values(model, scene[:, :2, -2:], target_class=2, background=scene)
    xr.testing.assert_allclose(corner, result[:2, -2:])


def test_trees_behind_a_vectorizer_are_explained_by_band(tmp_path):
    scene, labels = make_rasters()
    model = Gridded(make_pipeline(TableVectorizer(), RandomForestClassifier(3))).fit(scene, labels)
    dml.write_report(model, tmp_path / "report.html", scene, labels)
    assert not re.search(r"\bx0\b", (tmp_path / "report.html").read_text())
    total = shap_values(model, scene, target_class=1).sum("feature", skipna=False)
    assert_allclose(total, model.predict_proba(scene).sel({"class": 1}), atol=1e-6)


def test_a_report_names_the_bands(fitted, tmp_path):
    model, _ = fitted
    scene, labels = make_rasters()
    dml.write_report(model, tmp_path / "bare.html")
    assert re.search(r"\d: nir", (tmp_path / "bare.html").read_text())
    dml.write_report(model, tmp_path / "report.html", scene.chunk(x=4), labels.rename("cover"))
    page = (tmp_path / "report.html").read_text()
    assert "Predictions of cover" in page
    assert f"{stack_by_hand()[2].sum()} test rows" in page
    assert "nir" in page
    assert not re.search(r"\bx0\b", page)
