"""`Gridded` gives, as a map, what its estimator gives for rows that were stacked by hand."""

import pickle

import dask.array
import numpy as np
import pytest
import sklearn.ensemble
import sklearn.linear_model
import sklearn.model_selection
import sklearn.preprocessing
import xarray as xr
from sklearn.base import clone, is_classifier
from sklearn.exceptions import NotFittedError
from sklearn.pipeline import make_pipeline

import dask_dml as dml
from dask_dml.cluster import KMeans
from dask_dml.datasets import pacific_sst
from dask_dml.decomposition import PCA
from dask_dml.ensemble import HistGradientBoostingClassifier, RandomForestClassifier
from dask_dml.errors import DataError, DataWarning, IncompatibleError
from dask_dml.impute import SimpleImputer
from dask_dml.linear_model import LogisticRegression, Ridge
from dask_dml.model_selection import GridSearchCV, cross_val_score
from dask_dml.naive_bayes import GaussianNB
from dask_dml.preprocessing import StandardScaler
from dask_dml.wrappers import Gridded, ParallelPostFit

BANDS = ["red", "green", "nir"]
COVERS = np.array(["forest", "sand", "town"], dtype=object)


def make_scene(seed=0):
    """Return bands, and the class of each land pixel. The first column of chunks is all sea."""
    rng = np.random.default_rng(seed)
    grid = {"y": 50.1 - 0.1 * np.arange(12), "x": 10 * np.arange(15)}
    cover = xr.DataArray(rng.integers(3, size=(12, 15)), grid)
    bands = {name: (cover == i) + rng.normal(0, 0.3, cover.shape) for i, name in enumerate(BANDS)}
    is_land = cover.x >= 60
    return xr.Dataset(bands).where(is_land).chunk(y=6, x=5), cover.where(is_land)


def make_field():
    """Return a field of temperatures with an island."""
    rng = np.random.default_rng(0)
    grid = {
        "time": xr.date_range("2000-01", periods=20, freq="MS"),
        "lat": np.arange(4.0),
        "lon": np.arange(5.0),
    }
    field = xr.DataArray(rng.normal(size=(20, 4, 5)), grid)
    return field.where((field.lat > 1) | (field.lon > 1)).chunk(time=8, lon=3)


def as_text(cover):
    names = np.where(cover.notnull(), COVERS[cover.fillna(0).astype(int)], None)
    return cover.copy(data=names)


def stack(scene):
    bands = scene[sorted(scene)].to_dataarray()
    return bands.transpose("y", "x", ...).values.reshape(-1, len(scene))


def scramble(array, rng):
    """Return the same values with other orders of dimensions and coordinates, and other chunks."""
    array = array.transpose(*rng.permutation(list(array.dims)).tolist())
    array = array.isel({dim: slice(None, None, rng.choice([-1, 1])) for dim in array.dims})
    if rng.random() < 0.2:
        return array
    return array.chunk({dim: int(rng.integers(2, size + 1)) for dim, size in array.sizes.items()})


@pytest.mark.parametrize("seed", range(16))
def test_any_arrangement_gives_the_result_of_rows_that_were_stacked_by_hand(seed):
    rng = np.random.default_rng(seed)
    grid = {"time": xr.date_range("2020", periods=2), "y": 0.1 * np.arange(7), "x": np.arange(9)}
    cover = xr.DataArray(rng.integers(3, size=(2, 7, 9)), grid)
    bands = cover == xr.DataArray(np.arange(4), {"band": [*BANDS, "dead"]})
    cube = (bands + rng.normal(0, 0.5, bands.shape)).where(bands.band != "dead")
    cube = cube.where(rng.random(cube.shape) > 0.03).where((cube.x > 2) | (cube.y > 0.35))
    is_regression = seed % 4 == 0
    labels = cover.where(rng.random(cover.shape) < 0.8)
    labels = as_text(labels) if seed % 2 else labels
    # The labels start further right or reach beyond the cube, and have lost precision.
    labels = labels.reindex(x=np.arange(int(rng.integers(-2, 3)), 9))
    given = labels.assign_coords(y=labels.y.astype(np.float32))
    estimators = [Ridge(), GaussianNB(), GaussianNB(), sklearn.linear_model.RidgeClassifier()]
    estimator = estimators[seed % 4]

    rows = cube.values.reshape(-1, 4)[:, :3]
    target = labels.reindex(x=cube.x)
    is_complete = np.isfinite(rows).all(axis=1)
    is_used = is_complete & target.notnull().values.ravel()
    target = target.values.ravel()[is_used]
    expected = clone(estimator).fit(rows[is_used], target)

    def arrange():
        X = scramble(cube, rng)
        return X.to_dataset("band") if seed % 3 == 0 else X

    model = Gridded(estimator).fit(arrange(), scramble(given, rng))
    X = arrange()
    result = model.predict(X)
    assert result.chunks
    assert all(result[dim].equals(X[dim]) for dim in grid)
    values = result.reindex_like(cover).transpose(*grid).compute()
    assert (values.notnull().values.ravel() == is_complete).all()
    predictions = expected.predict(rows[is_complete]).tolist()
    assert values.values.ravel()[is_complete].tolist() == (
        pytest.approx(predictions, abs=1e-5) if is_regression else predictions
    )
    assert model.n_samples_ == is_used.sum()
    score = model.score(X, scramble(given, rng))
    assert score == pytest.approx(expected.score(rows[is_used], target), abs=1e-5)


def test_a_forest_leaves_the_sea_blank_and_gives_a_probability_for_each_class():
    scene, cover = make_scene()
    model = Gridded(RandomForestClassifier(5, random_state=0)).fit(scene, as_text(cover))
    probabilities = model.predict_proba(scene)
    assert probabilities.dims == ("y", "x", "class")
    assert probabilities["class"].values.tolist() == COVERS.tolist()
    is_land = cover.notnull().values
    expected = model.estimator_.predict_proba(stack(scene)[is_land.ravel()])
    np.testing.assert_array_equal(probabilities.values[is_land], expected)
    assert np.isnan(probabilities.values[~is_land]).all()


def test_the_order_of_the_variables_does_not_change_a_forest():
    scene, cover = make_scene()
    first, second = (
        Gridded(RandomForestClassifier(3)).fit(X, cover).predict_proba(X)
        for X in (scene, scene[BANDS[::-1]])
    )
    xr.testing.assert_equal(first, second)


@pytest.mark.parametrize(
    ("estimator", "takes_gaps"),
    [
        (LogisticRegression(), False),
        (make_pipeline(StandardScaler(), LogisticRegression()), False),
        (make_pipeline(StandardScaler(), SimpleImputer(), LogisticRegression()), True),
        (make_pipeline(StandardScaler(), HistGradientBoostingClassifier(max_iter=2)), True),
        (GridSearchCV(HistGradientBoostingClassifier(), {"max_iter": [2]}, cv=2), True),
        (ParallelPostFit(sklearn.ensemble.RandomForestClassifier(2)), True),
        (sklearn.linear_model.LogisticRegression(), False),
    ],
)
def test_samples_with_gaps_are_left_out_unless_the_estimator_takes_them(estimator, takes_gaps):
    scene, cover = make_scene()
    scene["red"] = scene.red.where(scene.x != 70).where(scene.x != 80, np.inf)
    is_used = cover.notnull() & (takes_gaps | np.isfinite(scene.red))
    model = Gridded(estimator).fit(scene, cover)
    assert model.n_samples_ == is_used.sum()
    assert (model.predict(scene).notnull() == is_used).all()


def test_the_cube_is_read_once_and_only_where_there_are_labels():
    scene, cover = make_scene()
    reads = []

    def count(chunk, block_id=None):
        reads.append(block_id)
        return chunk

    scene["red"].data = scene.red.data.map_blocks(count, meta=np.empty((0, 0)))
    pipeline = make_pipeline(StandardScaler(), LogisticRegression())
    model = Gridded(pipeline).fit(scene, cover.where(cover.y > 49.55))
    model.predict(scene)
    assert sorted(reads) == [(0, 1), (0, 2)]


def test_a_static_variable_is_one_feature_and_the_projection_reaches_the_map():
    scene, cover = make_scene()
    series = scene[sorted(scene)].to_dataarray("time")
    series = series.assign_coords(time=xr.date_range("2020", periods=3))
    cube = xr.Dataset(
        {
            "ndvi": series.assign_attrs(grid_mapping="spatial_ref"),
            "elevation": (cover.x // 10).astype(np.int16),
            "spatial_ref": ((), 0, {"crs_wkt": "WGS 84"}),
            "y_bounds": (("y", "side"), np.zeros((12, 2))),
        },
        coords={"area": cover.fillna(0)},
    )
    cube.y.attrs["bounds"] = "y_bounds"
    model = Gridded(Ridge()).fit(cube, cover)
    rows = stack(scene.assign(elevation=cube.elevation))
    is_land = cover.notnull().values.ravel()
    expected = Ridge().fit(rows[is_land], cover.values.ravel()[is_land]).coef_
    coefficients = model.unstack(model.estimator_.coef_)
    assert coefficients.indexes["time"].equals(cube.indexes["time"])
    np.testing.assert_allclose([coefficients.elevation, *coefficients.ndvi], expected, atol=1e-5)
    result = model.predict(cube)
    assert set(result.coords) == {"y", "x", "area", "spatial_ref"}
    assert result[result.attrs["grid_mapping"]].attrs == {"crs_wkt": "WGS 84"}


def test_weights_are_matched_by_coordinates_and_reach_the_last_step():
    scene, cover = make_scene()
    weights = (1.0 + cover.x).isel(x=slice(-2, None, -1))
    model = Gridded(make_pipeline("passthrough", Ridge())).fit(scene, cover, sample_weight=weights)
    w = weights.reindex(x=cover.x).where(cover.notnull()).transpose("y", "x").values.ravel()
    arguments = [values[w > 0] for values in (stack(scene), cover.values.ravel(), w)]
    expected = Ridge().fit(*arguments)
    np.testing.assert_allclose(model.estimator_[-1].coef_, expected.coef_, atol=1e-5)
    assert model.score(scene, cover, weights) == pytest.approx(expected.score(*arguments))


@pytest.mark.parametrize("chunks", [None, {}])
@pytest.mark.parametrize("label", [as_text, xr.DataArray.copy])
def test_from_zarr_to_zarr(tmp_path, chunks, label):
    scene, cover = make_scene()
    bands = (100 * scene.fillna(0)).astype(np.int16)
    bands.to_zarr(tmp_path / "scene", consolidated=False)
    label(cover).rename("cover").to_zarr(tmp_path / "labels", consolidated=False)
    X = xr.open_zarr(tmp_path / "scene", chunks=chunks, consolidated=False)
    y = xr.open_zarr(tmp_path / "labels", chunks=chunks, consolidated=False).cover
    model = Gridded(sklearn.linear_model.RidgeClassifier()).fit(X, y)
    assert model.predict(X).chunks == bands.red.chunks
    assert model.score(X, y) > 0.9

    result = model.predict(X.where(X.x > 50).isel(x=slice(3, None)))
    result.to_zarr(tmp_path / "map", consolidated=False)
    xr.testing.assert_equal(xr.open_zarr(tmp_path / "map", consolidated=False).predict, result)


def test_a_large_chunk_is_split():
    bands = dask.array.zeros((4, 4000, 4000), chunks=(1, -1, -1))
    cube = xr.DataArray(bands, dims=("band", "y", "x"))
    model = Gridded(StandardScaler(), "band").fit(cube[:, :2, :2])
    result = model.transform(cube).data
    assert result.nbytes / result.npartitions <= 64e6


def test_components_and_centers_become_maps_with_blank_land():
    field = make_field()
    is_sea = field.notnull().all("time").values
    model = Gridded(PCA(2), feature_dims=("lat", "lon"))
    strengths = model.fit_transform(field)
    expected = PCA(2).fit(field.values[:, is_sea])
    assert strengths.dims == ("time", "component")
    np.testing.assert_allclose(strengths, expected.transform(field.values[:, is_sea]), atol=1e-8)
    maps = model.unstack(model.estimator_.components_)
    assert maps.dims == ("component", "lat", "lon")
    assert maps.lat.equals(field.lat)
    np.testing.assert_allclose(maps.values[:, is_sea], expected.components_, atol=1e-8)
    assert np.isnan(maps.values[:, ~is_sea]).all()
    xr.testing.assert_allclose(model.unstack(model.estimator_.mean_), field.mean("time"))

    flipped = field.isel(lat=slice(None, None, -1)).transpose("lon", "time", "lat")
    xr.testing.assert_allclose(model.transform(flipped), strengths)
    xr.testing.assert_allclose(model.transform(field[3]), strengths[3])
    with pytest.raises(DataError, match=r"each of the 16 features.*inverse_transform"):
        model.unstack(np.ones(2))


def test_the_components_of_a_real_field_are_those_of_an_exact_svd(tmp_path):
    sst = xr.open_zarr(pacific_sst.write(tmp_path), consolidated=False).sst
    is_sea = sst.notnull().all("time").values
    assert (is_sea.sum(), is_sea.size) == (450, 540)
    sea = sst.values[:, is_sea]
    expected = np.linalg.svd(sea - sea.mean(axis=0), full_matrices=False).Vh[:5]
    model = Gridded(PCA(5), feature_dims=("latitude", "longitude")).fit(sst)
    maps = model.unstack(model.estimator_.components_).values
    signs = np.sign((maps[:, is_sea] * expected).sum(axis=1, keepdims=True))
    np.testing.assert_allclose(signs * maps[:, is_sea], expected, rtol=0, atol=1e-6)
    assert np.isnan(maps[:, ~is_sea]).all()


def test_the_variables_of_a_dataset_are_clustered_without_further_arguments():
    scene, cover = make_scene()
    model = Gridded(KMeans(3, random_state=0)).fit(scene)
    assert (model.predict(scene).isnull() == cover.isnull()).all()
    centers = model.unstack(model.estimator_.cluster_centers_)
    np.testing.assert_array_equal(centers.nir, model.estimator_.cluster_centers_[:, 1])
    assert model.score(scene) < 0


def test_coefficients_are_labeled_with_their_classes():
    scene, cover = make_scene()
    model = Gridded(LogisticRegression()).fit(scene.to_dataarray("band"), as_text(cover))
    strongest = model.unstack(model.estimator_.coef_).idxmax("band")
    assert strongest.to_series().to_dict() == dict(zip(COVERS, BANDS, strict=True))


def test_an_estimator_that_refuses_made_up_rows_and_returns_sparse_ones():
    _, cover = make_scene()
    soil = xr.Dataset({"soil": 10 + cover}).chunk(x=5)
    encoded = Gridded(sklearn.preprocessing.OneHotEncoder()).fit_transform(soil)
    assert (encoded.sel(component=2) == (cover == 2)).sum() == cover.count()


@pytest.mark.parametrize("search", [GridSearchCV, sklearn.model_selection.GridSearchCV])
def test_a_search_inside_can_hold_out_regions(search):
    scene, cover = make_scene()
    cv = sklearn.model_selection.GroupKFold(3)
    model = Gridded(search(LogisticRegression(), {"C": [1e-9, 1.0]}, cv=cv))
    model.fit(scene, cover, groups=cover.x // 30)
    assert model.estimator_.best_params_ == {"C": 1.0}
    assert model.score(scene, cover) > 0.9


def test_a_search_around_the_wrapper_equals_one_inside(tmp_path):
    scene, cover = make_scene()
    cube = scene.to_dataarray("band").transpose("y", "x", "band")
    flipped = cover[::-1]
    options = {"cv": 2, "scoring": "neg_log_loss"}
    inside = Gridded(GridSearchCV(LogisticRegression(), {"C": [0.01, 1.0]}, **options))
    around = GridSearchCV(Gridded(LogisticRegression()), {"estimator__C": [0.01, 1.0]}, **options)
    for model in (inside, around):
        model.fit(cube, flipped)
    assert around.best_params_ == {"estimator__C": 1.0}
    assert around.best_score_ == pytest.approx(inside.estimator_.best_score_, rel=1e-3)
    assert around.score(cube, flipped) == pytest.approx(inside.score(cube, cover))
    assert around.best_estimator_.estimator.C == 1.0
    dml.save(around.best_estimator_, tmp_path / "model")
    for model in (around, dml.load_model(tmp_path / "model")):
        xr.testing.assert_allclose(model.predict_proba(cube), inside.predict_proba(cube))


def test_weights_pass_through_a_search():
    scene, cover = make_scene()
    search = GridSearchCV(Gridded(Ridge()), {"estimator__alpha": [1.0]}, cv=2)
    search.fit(scene, cover, sample_weight=cover + 1)
    expected = Gridded(Ridge()).fit(scene, cover, sample_weight=cover + 1)
    xr.testing.assert_allclose(search.predict(scene), expected.predict(scene))


@pytest.mark.parametrize(
    "estimator",
    [
        make_pipeline(SimpleImputer(), Ridge()),
        GridSearchCV(Ridge(), {"alpha": [1.0, 2.0]}, cv=2),
    ],
)
def test_a_saved_model_keeps_its_times_and_its_mask(tmp_path, estimator):
    field = make_field()
    target = field.isel(time=0, drop=True)
    field = field.where(field.time != field.time[5])
    model = Gridded(estimator).fit(field, target)
    model.save(tmp_path / "model")
    backwards = field.isel(time=slice(None, None, -1))
    for copy in (dml.load_model(tmp_path / "model"), pickle.loads(pickle.dumps(model))):  # noqa: S301
        xr.testing.assert_identical(copy.predict(backwards), model.predict(field))
        xr.testing.assert_identical(copy.unstack(np.arange(19)), model.unstack(np.arange(19)))
        assert clone(copy).fit(field, target).n_samples_ == 16


def test_a_model_of_another_library_is_not_saved(tmp_path):
    model = Gridded(sklearn.linear_model.Ridge()).fit(*make_scene())
    with pytest.raises(IncompatibleError, match="without pickle"):
        dml.save(model, tmp_path / "model")


def test_it_has_the_kind_and_the_methods_of_its_estimator():
    assert is_classifier(Gridded(LogisticRegression()))
    assert not hasattr(Gridded(Ridge()), "predict_proba")
    assert not hasattr(Gridded(Ridge()), "fit_transform")
    with pytest.raises(NotFittedError):
        Gridded(Ridge()).predict(make_scene()[0])


BAD_FITS = {
    "y is missing for every sample": lambda X, y: (X, y.where(False)),
    "no sample along .'y', 'x'. is left": lambda X, y: (X, y.isnull().where(y.isnull())),
    "no coordinate in common along 'x'": lambda X, y: (X, y.assign_coords(x=y.x + 5)),
    "no coordinate in common along 'y'": lambda X, y: (X, y.assign_coords(y=y.y + 0.05)),
    "y has the dimension 'lon'": lambda X, y: (X, y.rename(x="lon")),
    "y has 14 values along 'x' instead of 15": lambda X, y: (X, y.drop_vars("x")[:, 1:]),
    "y repeats coordinates along 'x'": lambda X, y: (X, y.isel(x=[7, 7, 8])),
    "DataArray as y, got ndarray": lambda X, y: (X, y.values),
    "Dataset as X, got ndarray": lambda X, y: (stack(X), y),
    "'name' in X has the dtype object": lambda X, y: (X.assign(name=as_text(y)), y),
    "y has _FillValue=-.*decoded": lambda X, y: (X, as_text(y).assign_attrs(_FillValue="-")),
    "feature_dims=None.*'band'": lambda X, y: (X.to_dataarray("band"), None),
}


@pytest.mark.parametrize("message", BAD_FITS)
def test_bad_training_data_is_named(message):
    with pytest.raises(DataError, match=message):
        Gridded(Ridge()).fit(*BAD_FITS[message](*make_scene()))


def test_a_missing_or_renamed_band_is_named():
    scene, cover = make_scene()
    with pytest.raises(DataError, match=r"needs 'nir'.*'swir'"):
        Gridded(Ridge()).fit(scene, cover).predict(scene.rename(nir="swir"))
    cube = scene.to_dataarray("band")
    model = Gridded(Ridge()).fit(cube, cover)
    with pytest.raises(DataError, match=r"lacks the features \['nir'\] along 'band'"):
        model.predict(cube[:2])
    with pytest.raises(DataError, match=r"feature dimensions \('band',\).*'channel'"):
        model.predict(cube.rename(band="channel"))


def test_a_mask_that_changes_in_time_is_not_passed_over():
    field = make_field()
    model = Gridded(PCA(2), feature_dims=("lat", "lon"))
    with pytest.raises(DataError, match=r"no sample along .'time',.*SimpleImputer"):
        model.fit(field.where(field.lon != field.time.dt.month % 5))
    with pytest.warns(DataWarning, match=r"only 6 samples along .'time',.*SimpleImputer"):
        model.fit(field.where((field.lon != 4) | (field.time.dt.month < 4)))


@pytest.mark.parametrize("estimator", [Ridge(), PCA(1), StandardScaler(), SimpleImputer()])
def test_a_plain_estimator_names_the_wrapper(estimator):
    scene, cover = make_scene()
    for X in (scene, scene.to_dataarray("band"), scene.to_dataarray("band").compute()):
        with pytest.raises(ValueError, match="Gridded"):
            clone(estimator).fit(X, cover)


def test_cross_validation_around_the_wrapper_says_what_works():
    with pytest.raises(DataError, match=r"Gridded.*around the whole model or search"):
        cross_val_score(Gridded(Ridge()), *make_scene())
