"""Every call that takes an array respects its packing, its mask and its column coordinates."""

import pickle
import re
from functools import partial

import dask
import dask.array as da
import numpy as np
import pandas as pd
import pytest
import sklearn.linear_model
import xarray as xr
from numpy.testing import assert_allclose, assert_array_equal
from sklearn.base import clone
from sklearn.pipeline import make_pipeline
from support import entry_points, networks

import dask_dml as dml
from dask_dml._data.models.persistence import SavedWhole, Storable
from dask_dml._math.matrix.operations import as_dense
from dask_dml.errors import DataError
from dask_dml.linear_model import LogisticRegression, Ridge
from dask_dml.metrics import pairwise
from dask_dml.model_selection import GridSearchCV, cross_validate, train_test_split
from dask_dml.preprocessing import StandardScaler

VALUES = np.random.default_rng(0).uniform(size=(60, 4))
Y = 1 + (VALUES[:, 0] > 0.5)
STATIONS = ["pier", "hill", "mill", "airport"]
MASKED = np.ma.masked_greater(VALUES, 0.95)
FILLED = MASKED.filled(np.nan)
METHODS = (
    "predict", "predict_proba", "decision_function", "transform", "score_samples", "apply",
    "shap_values", "staged_predict", "score", "partial_fit",
)  # fmt: skip


def labeled(coordinates=STATIONS):
    return xr.DataArray(VALUES, {"station": coordinates}, ("time", "station"))


def read_lazily(values, dtype=None):
    """Return a Dask array whose ``meta`` does not reveal a mask."""
    parts = [dask.delayed(part) for part in (values[:30], values[30:])]
    shape = (30, *values.shape[1:])
    return da.concatenate([da.from_delayed(part, shape, dtype or values.dtype) for part in parts])


def list_models():
    """Yield a name and a factory for each estimator of the entry points that takes numbers."""
    for name, call in entry_points.ENTRY_POINTS.items():
        if getattr(call, "func", None) is entry_points.call_with_public:
            function, _, options = call.args
            is_fit = function in (entry_points.fit_model, entry_points.fit_transform)
            if is_fit and options.keys().isdisjoint({"selected", "transformers"}):
                yield name, partial(entry_points.make, entry_points.public(name), **options)


MODELS = dict(list_models()) | {
    "pipeline": lambda: make_pipeline("passthrough", StandardScaler(), Ridge()),
    "search": lambda: GridSearchCV(Ridge(), {"alpha": [1, 2]}, cv=2),
    "foreign search": lambda: GridSearchCV(sklearn.linear_model.Ridge(), {"alpha": [1]}, cv=2),
    "columns": lambda: dml.compose.make_column_transformer((StandardScaler(), [0, 1])),
    "table": dml.preprocessing.TableVectorizer,
    "ordinal": dml.preprocessing.OrdinalEncoder,
    "tfidf": dml.feature_extraction.text.TfidfTransformer,
    "network": lambda: dml.neural_network.TorchRegressor(
        partial(networks.require_torch().nn.Linear, 4, 1), epochs=1
    ),
}
each_model = pytest.mark.parametrize("name", MODELS)
each_form = pytest.mark.parametrize("is_lazy", [False, True], ids=["memory", "lazy"])


def list_methods(model):
    return [method for method in METHODS if hasattr(model, method)]


def call(model, method, X):
    result = getattr(model, method)(X, *([Y] if method in ("fit", "score", "partial_fit") else []))
    return [*result] if method == "staged_predict" else result


@pytest.mark.slow(ci_cases=4)
@each_model
@each_form
def test_every_method_refuses_other_coordinates_and_packed_values(name, is_lazy, tmp_path):
    X = labeled().chunk(time=30) if is_lazy else labeled()
    model = clone(MODELS[name]()).fit(X, Y)
    for method in list_methods(model):
        call(model, method, X)
        call(model, method, VALUES)
        with pytest.raises(DataError, match="X has scale_factor"):
            call(model, method, X.assign_attrs(scale_factor=2))
    copies = [model, pickle.loads(pickle.dumps(model))]  # noqa: S301
    if isinstance(model, Storable | SavedWhole) and name != "network":
        dml.save(model, tmp_path / "model")
        copies.append(dml.load_model(tmp_path / "model"))
    for copy in copies:
        for method in list_methods(model):
            with pytest.raises(DataError, match=r"another order.*'airport' instead of 'pier'"):
                call(copy, method, X.sortby("station"))
    call(model.fit(X.data, Y), list_methods(model)[0], X.assign_coords(station=range(4)))


@pytest.mark.slow(ci_cases=4)
@each_model
@each_form
def test_every_method_treats_a_masked_value_like_nan(name, is_lazy):
    def get_outcome(method, values):
        model = clone(MODELS[name]()).fit(VALUES, Y)
        try:
            result = call(model, method, read_lazily(values) if is_lazy else values)
            if result is model:
                result = call(model, list_methods(model)[0], VALUES)
            return np.asarray(as_dense(dask.compute(result)[0]))
        except ValueError as error:
            return type(error)

    for method in ("fit", *list_methods(MODELS[name]())):
        assert_array_equal(get_outcome(method, MASKED), get_outcome(method, FILLED), method)


@pytest.mark.each_value
@pytest.mark.exhaustive
@pytest.mark.parametrize(
    # These accept samples of several dimensions, or leave that to another library.
    "name",
    [name for name in MODELS if not re.search("network|wrappers|foreign|Block", name)],
)
@each_form
def test_every_method_shows_how_to_stack_three_dimensions(name, is_lazy):
    field = xr.DataArray(VALUES.reshape(60, 2, 2), dims=("time", "lat", "lon"))
    X = field.chunk(time=30) if is_lazy else field
    model = MODELS[name]().fit(X.stack(feature=X.dims[1:]), Y)
    for method in (*list_methods(model), "fit"):
        with pytest.raises(DataError, match=re.escape("X.stack(feature=X.dims[1:])")):
            call(model, method, X)


DAYS = pd.date_range("2024-01-01", periods=4)


@pytest.mark.parametrize(
    ("fitted", "equal"),
    [
        (STATIONS, np.array(STATIONS, "S")),
        ([1, 2, 3, 4], [1.0, 2.0, 3.0, 4.0]),
        ([0.1, 0.2, 0.3, np.nan], np.float32([0.1, 0.2, 0.3, np.nan])),
        (DAYS.as_unit("s"), DAYS.as_unit("ns")),
        ((DAYS - DAYS[0]).as_unit("s"), (DAYS - DAYS[0]).as_unit("ns")),
    ],
)
def test_coordinates_are_compared_by_value(fitted, equal):
    scaler = StandardScaler().fit(labeled(fitted))
    assert_array_equal(scaler.transform(labeled(equal)), scaler.transform(VALUES))
    with pytest.raises(DataError, match="another order"):
        scaler.transform(labeled(equal)[:, ::-1])
    with pytest.raises(DataError, match="3 features instead of 4"):
        scaler.transform(labeled(equal)[:, 1:])


def test_a_square_grid_must_be_stacked_in_the_same_order():
    field = xr.DataArray(VALUES.reshape(60, 2, 2), dims=("time", "x", "y"))
    with pytest.raises(DataError, match=r"X\.stack"):
        StandardScaler().fit(field)
    scaler = StandardScaler().fit(field.stack(cell=("x", "y")).reset_index("cell"))
    scaler.transform(field.stack(cell=("x", "y")))
    with pytest.raises(DataError, match="'x=1, y=0' instead of 'x=0, y=1'"):
        scaler.transform(field.stack(cell=("y", "x")))


@pytest.mark.parametrize("coordinates", [[*"abca"], [1, np.nan, 2, np.nan], ["a", None, None, "b"]])
def test_coordinates_that_do_not_identify_the_columns_are_refused(coordinates):
    with pytest.raises(DataError, match=r"2 columns of X .* along 'station'"):
        Ridge().fit(labeled(coordinates), Y)


@pytest.mark.slow
@each_form
def test_coordinates_survive_splits_searches_and_stores(is_lazy, tmp_path):
    X = labeled().chunk(time=30) if is_lazy else labeled()
    train, _, first_column, _ = train_test_split(X, VALUES[:, 0])
    assert_array_equal(train.sel(station="pier"), first_column)
    swapped = X.sortby("station")
    stored = dml.write_dataset(tmp_path / "swapped", swapped, Y)
    for model in (
        Ridge().fit(train, first_column),
        Ridge().fit(X.to_pandas(), Y),
        GridSearchCV(MODELS["pipeline"](), {"ridge__alpha": [1]}, cv=2).fit(X, Y).best_estimator_,
        cross_validate(Ridge(), X, Y, cv=2, return_estimator=True)["estimator"][0],
        dml.wrappers.ParallelPostFit(Ridge().fit(X, Y)),
    ):
        assert_allclose(model.predict(X), model.predict(VALUES))
        for other in (swapped, swapped.to_pandas(), stored, tmp_path / "swapped"):
            with pytest.raises(DataError, match="order"):
                model.predict(other)

    # A store's model takes raw columns, and so matches those of tables by name.
    model = Ridge().fit(dml.write_dataset(tmp_path / "rain", X, Y))
    for other in (X, swapped.to_pandas(), stored, tmp_path / "swapped"):
        assert_allclose(model.predict(other), model.predict(VALUES))
    with pytest.raises(DataError, match="order"):
        model.predict(swapped)


@pytest.mark.slow
def test_a_pipeline_moves_between_an_array_and_its_store_without_warnings(tmp_path):
    X = labeled().chunk(time=30)
    stored = dml.write_dataset(tmp_path / "rain", X, Y)
    model = make_pipeline(dml.impute.SimpleImputer(), StandardScaler(), Ridge())
    expected = model.fit(VALUES, Y).predict(VALUES)
    for training in (X, stored):
        model.fit(training, Y)
        for given in (X, X.compute(), stored):
            assert_allclose(model.predict(given), expected)


@pytest.mark.slow
@each_form
def test_functions_that_pair_columns_compare_their_coordinates(is_lazy, tmp_path):
    X = labeled().chunk(time=30) if is_lazy else labeled()
    model = MODELS["pipeline"]().fit(X, Y)
    trees = partial(dml.ensemble.HistGradientBoostingRegressor, max_iter=1)
    for function in (
        partial(dml.metrics.evaluate, model, y=Y),
        partial(dml.write_report, model, tmp_path / "report.html", y=Y),
        partial(dml.metrics.r2_score, X),
        partial(pairwise.euclidean_distances, X),
        partial(pairwise.pairwise_distances_argmin_min, X),
        partial(trees(warm_start=True).fit(X, Y).fit, y=Y),
        lambda other: trees().fit(X, Y, X_val=other, y_val=Y),
    ):
        with pytest.raises(DataError, match="another order"):
            function(X.sortby("station"))
        with pytest.raises(DataError, match="scale_factor"):
            function(X.assign_attrs(scale_factor=2))
    assert dml.profile(X).columns.index.tolist() == STATIONS


def test_writers_splits_and_metrics_see_masked_values_as_missing(tmp_path):
    X = read_lazily(MASKED)
    assert_array_equal(dml.write_dataset(tmp_path / "scenes", X, Y).X, FILLED)
    assert_array_equal(np.asarray(train_test_split(X, shuffle=False)[0]), FILLED[:45])
    with pytest.raises(DataError, match="y_true contains NaN"):
        dml.metrics.r2_score(X, VALUES)


@pytest.mark.parametrize("argument", ["X", "y", "sample_weight"])
def test_a_masked_value_needs_a_dtype_that_holds_nan(argument):
    integers = np.ma.masked_equal(np.arange(60), 7)
    masked = read_lazily(integers[:, None] if argument == "X" else integers)
    with pytest.raises(DataError, match=f"{argument} has masked values, but its dtype int64"):
        Ridge().fit(**{"X": read_lazily(VALUES), "y": Y, argument: masked})


def test_masked_integers_become_nan_if_floats_are_declared():
    integers = np.ma.masked_equal(np.arange(60), 59)[:, None]
    for X in (read_lazily(integers, float), read_lazily(integers).astype(float)):
        assert_allclose(StandardScaler().fit(X).mean_, 29)


def test_numeric_coordinates_are_compared_by_value_with_arrays_and_frames():
    depths = np.float32([0.1, 0.2, 0.3])
    field = xr.DataArray(np.eye(3), dims=("time", "depth"), coords={"depth": depths})
    model = dml.linear_model.Ridge().fit(field, [1.0, 2.0, 4.0])
    for same in (field.assign_coords(depth=depths.astype(float)), field.to_pandas()):
        np.testing.assert_array_equal(model.predict(same), model.predict(field))
    with pytest.raises(DataError, match="another order"):
        model.predict(field[:, ::-1].to_pandas())
    with pytest.raises(DataError, match="another order"):
        dml.preprocessing.StandardScaler().fit(field).inverse_transform(field[:, ::-1])
    with pytest.raises(DataError, match="must have 2 dimensions"):
        model.predict(field.chunk()[0])


def test_a_list_of_masked_rows_keeps_its_masks():
    rows = list(np.ma.masked_equal([[1.0], [-999.0]], -999.0))
    assert dml.impute.SimpleImputer().fit(rows).statistics_.tolist() == [1.0]


PAIRING_CALLS = {
    "fit": lambda X, y, _: Ridge().fit(X, y),
    "weights": lambda X, y, _: Ridge().fit(X, Y, sample_weight=y),
    "score": lambda X, y, _: Ridge().fit(X, Y).score(X, y),
    "pipeline": lambda X, y, _: make_pipeline(StandardScaler(), Ridge()).fit(X, y),
    "score of a pipeline": lambda X, y, _: dml.metrics.evaluate(
        make_pipeline(StandardScaler(), Ridge()).fit(X, Y), X, y
    ),
    "search": lambda X, y, _: GridSearchCV(Ridge(), {"alpha": [1]}, cv=2).fit(X, y),
    "score of a search": lambda X, y, _: (
        GridSearchCV(Ridge(), {"alpha": [1]}, cv=2).fit(X, Y).score(X, y)
    ),
    "cross-validation": lambda X, y, _: cross_validate(Ridge(), X, y, cv=2),
    "comparison": lambda X, y, _: dml.compare_models({"ridge": Ridge()}, X, y, cv=2),
    "scorer": lambda X, y, _: dml.metrics.get_scorer("r2")(Ridge().fit(X, Y), X, y),
    "silhouette": lambda X, y, _: pairwise.silhouette_score(X, y),
    "split": lambda X, y, _: train_test_split(X, y),
    "metric": lambda X, y, _: dml.metrics.r2_score(X[:, 0], y),
    "store": lambda X, y, folder: dml.write_dataset(folder / "a.zarr", X, y, overwrite=True),
}


@pytest.mark.parametrize("name", PAIRING_CALLS)
@pytest.mark.parametrize("fault", ["flipped", "transposed", "shifted"])
def test_rows_with_other_coordinates_are_not_paired(tmp_path, name, fault):
    grid = {"y": np.arange(6.0), "x": np.arange(10.0)}
    cube = xr.DataArray(VALUES.reshape(6, 10, 4), grid, ("y", "x", "band"))
    labels = xr.DataArray(Y.reshape(6, 10), grid, ("y", "x"))
    X = cube.chunk(y=3).stack(pixel=("y", "x")).T
    PAIRING_CALLS[name](X, labels.stack(pixel=("y", "x")), tmp_path)
    wrong = {
        "flipped": labels[::-1].stack(pixel=("y", "x")),
        "transposed": labels.stack(pixel=("x", "y")),
        "shifted": labels.assign_coords(x=grid["x"] + 1).stack(cell=("y", "x")).reset_index("cell"),
    }
    with pytest.raises(DataError, match="rows of two DataArrays have different coordinates"):
        PAIRING_CALLS[name](X, wrong[fault], tmp_path)


def test_labels_in_a_categorical_data_array_keep_their_names():
    labels = xr.DataArray(pd.Categorical(["no", "yes"] * 10), dims="row")
    model = LogisticRegression().fit(np.arange(20.0)[:, None] % 2, labels)
    assert model.classes_.tolist() == ["no", "yes"]
