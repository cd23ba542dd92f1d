"""Models of columns of several owners, saved as one slice for each owner."""

from __future__ import annotations

import itertools
import json

import numpy as np
import pandas as pd
import pytest
from sklearn.base import clone
from sklearn.exceptions import NotFittedError

import dask_dml as dml
from dask_dml._data.zarr.saved_arrays import load_arrays, save_arrays
from dask_dml.errors import IncompatibleError, StoreExistsError, StoreFormatError
from dask_dml.linear_model import HuberRegressor, LogisticRegression, Ridge

LOCAL = dml.Runtime(client="local")
OWNERS = {"bank": (0, 3), "shop": (3, 5), "clinic": (5, 9)}
N = 200
RNG = np.random.default_rng(4)
X = RNG.normal(size=(N, 9))
NOISY = X @ RNG.normal(size=9) + RNG.logistic(size=N)
TARGETS = {
    "two": np.where(NOISY > 0.0, "late", "early"),
    "three": np.digitize(NOISY, [-1.0, 1.0]),
    "number": NOISY,
}
MODELS = {
    "two": LogisticRegression(C=0.3, class_weight={"late": 2.0}, runtime=LOCAL),
    "three": LogisticRegression(C=np.inf, runtime=LOCAL),
    "number": Ridge(0.1, runtime=LOCAL),
    "huber": HuberRegressor(runtime=LOCAL),
}


@pytest.fixture(scope="module")
def models(tmp_path_factory):
    """Fitted to the columns of three owners, of whom the shop has the target."""
    folder = tmp_path_factory.mktemp("owned")

    def write(owner, y=None):
        start, stop = OWNERS[owner]
        store = folder / f"{owner}.zarr"
        names = [f"{owner} {j}" for j in range(stop - start)]
        dml.write_dataset(
            store, X[:, start:stop], y, ids=np.arange(N), feature_names=names, overwrite=True
        )
        return store

    bank = write("bank")
    clinic = write("clinic")
    found = {}
    for name, model in MODELS.items():
        stores = [bank, write("shop", TARGETS.get(name, NOISY)), clinic]
        found[name] = clone(model).fit(dml.open_dataset(stores, join="id"))
    return found


@pytest.fixture
def slices(models, tmp_path):
    """The stores of the slices of a model, by owner."""

    def save(name="two", to="slices"):
        stores = {owner: tmp_path / to / f"{owner}.zarr" for owner in OWNERS}
        for owner, store in stores.items():
            models[name].save(store, owner=owner)
        return stores

    return save


def test_a_fit_of_other_data_forgets_the_parties(models, tmp_path):
    models["number"].save(tmp_path / "m.zarr")
    model = dml.load_model(tmp_path / "m.zarr")
    assert model.owner_columns_ == models["number"].owner_columns_ == OWNERS
    assert not hasattr(clone(model), "owner_columns_")
    model.set_params(runtime=LOCAL).fit(X, NOISY)
    assert not hasattr(model, "owner_columns_")
    with pytest.raises(IncompatibleError, match=r"save\(owner='bank'\): the fit had no parties' c"):
        model.save(tmp_path / "s.zarr", owner="bank")


@pytest.mark.slow(quick_cases=1)
@pytest.mark.parametrize("name", MODELS)
def test_slices_in_any_order_make_the_identical_model(models, slices, tmp_path, name):
    stores = slices(name)
    models[name].save(tmp_path / "whole.zarr")
    arrays, attributes = load_arrays(tmp_path / "whole.zarr")
    for number, order in enumerate(itertools.permutations(stores.values())):
        model = dml.load_model(list(order))
        model.save(tmp_path / f"{number}.zarr")
        again, said = load_arrays(tmp_path / f"{number}.zarr")
        assert said == attributes
        assert {key: values.tobytes() for key, values in again.items()} == {
            key: values.tobytes() for key, values in arrays.items()
        }
    assert model.owner_columns_ == OWNERS
    whole = dml.load_model(tmp_path / "whole.zarr")
    frame = named(X)
    np.testing.assert_array_equal(model.predict(frame), whole.predict(frame))
    assert model.get_params() == whole.get_params()
    # And so it can be saved as slices again.
    model.save(tmp_path / "again.zarr", owner="clinic")
    np.testing.assert_array_equal(
        dml.load_model(tmp_path / "again.zarr").coef_, models[name].coef_[..., 5:9]
    )


def named(values):
    names = [f"{owner} {j}" for owner, (a, b) in OWNERS.items() for j in range(b - a)]
    return pd.DataFrame(values, columns=names)


@pytest.mark.parametrize("name", MODELS)
def test_only_the_slice_of_the_party_with_the_target_has_more_than_its_coefficients(
    models, slices, name
):
    model = models[name]
    rest = {"intercept", "scale"} if name == "huber" else {"intercept"}
    for owner, store in slices(name).items():
        start, stop = OWNERS[owner]
        arrays, said = load_arrays(store)
        np.testing.assert_array_equal(arrays["coef"], model.coef_[..., start:stop])
        assert said["feature_names"] == [f"{owner} {j}" for j in range(stop - start)]
        assert said["owner"] == owner
        assert said["n_features"] == 9
        has_target = owner == "shop"
        assert arrays.keys() - {"coef"} == (rest if has_target else set())
        for key in ("parameters", "gap", "n_iter", "n_passes"):
            assert (said[key] is not None) == has_target
        assert (said["classes"] is not None) == (has_target and hasattr(model, "classes_"))
        # Nothing else either tells the labels, which are also those of the weights of classes.
        assert ("late" in json.dumps(said)) == (has_target and name == "two")


def test_a_single_slice_has_coefficients_but_cannot_predict(models, slices, tmp_path):
    stores = slices("two")
    for owner, store in stores.items():
        start, stop = OWNERS[owner]
        part = dml.load_model(store)
        assert isinstance(part, LogisticRegression)
        np.testing.assert_array_equal(part.coef_, models["two"].coef_[:, start:stop])
        assert part.feature_names_in_.tolist() == [f"{owner} {j}" for j in range(stop - start)]
        assert part.n_features_in_ == stop - start
        assert part.owner_columns_ == OWNERS
        assert hasattr(part, "intercept_") == hasattr(part, "classes_") == (owner == "shop")
        alone = (
            rf"is the slice of party '{owner}', columns {start} to {stop - 1}, and cannot predict "
            r"alone: put the slices of 'bank', 'shop', 'clinic' together with load_model"
        )
        rows = X[:, start:stop]
        for predict in (
            part.predict,
            part.predict_proba,
            part.predict_log_proba,
            part.decision_function,
        ):
            with pytest.raises(IncompatibleError, match=alone):
                predict(rows)
        with pytest.raises(IncompatibleError, match=alone):
            part.score(rows, TARGETS["two"])
        with pytest.raises(IncompatibleError, match="cannot be saved again"):
            part.save(tmp_path / "again.zarr")
    assert not (tmp_path / "again.zarr").exists()


def test_a_loaded_slice_can_be_fitted_again(slices):
    part = dml.load_model(slices("two")["bank"])
    part.set_params(runtime=LOCAL, warm_start=True).fit(X[:, :3], TARGETS["two"])
    fresh = LogisticRegression(runtime=LOCAL).fit(X[:, :3], TARGETS["two"])
    np.testing.assert_array_equal(part.coef_, fresh.coef_)
    np.testing.assert_array_equal(part.predict(X[:, :3]), fresh.predict(X[:, :3]))
    assert not hasattr(part, "owner_columns_")


def test_slices_that_do_not_fit_together_are_named(models, slices, tmp_path):
    stores = slices("two")
    others = slices("three", "others")
    bank, shop, clinic = stores.values()
    models["two"].save(tmp_path / "whole.zarr")
    for stores_given, message in (
        ([bank, shop], r"the slice of party 'clinic', columns 5 to 8, is missing: .*'bank', 'sho"),
        ([clinic], r"of party 'bank', columns 0 to 2, and that of party 'shop', columns 3 to 4, i"),
        ([bank, shop, others["clinic"]], r"slices/bank.*others/clinic.* of different fits, "),
        ([bank, shop, clinic, bank], r"both hold the slice of party 'bank', columns 0 to 2: give"),
        ([bank, tmp_path / "whole.zarr"], r"whole\.zarr holds a whole model, and not the slice "),
        ([tmp_path / "whole.zarr"], r"load it alone, with load_model\('.*whole\.zarr'\)"),
        ([], r"load_model\(\[\]\) has nothing to load"),
    ):
        with pytest.raises(IncompatibleError, match=message):
            dml.load_model(stores_given)
    with pytest.raises(StoreFormatError, match="nothing at"):
        dml.load_model([bank, tmp_path / "none.zarr"])


def test_a_slice_that_was_changed_is_refused(slices, tmp_path):
    stores = slices("two")
    arrays, said = load_arrays(stores["bank"])
    save_arrays(stores["bank"], {"coef": arrays["coef"][:, :2]}, said, overwrite=True)
    with pytest.raises(StoreFormatError, match=r"bank.* coefficients for 2 columns, but party 'b"):
        dml.load_model(list(stores.values()))


def test_slices_of_unknown_parties_are_refused(models, tmp_path):
    with pytest.raises(IncompatibleError, match=r"had columns of 'bank', 'shop', 'clinic'; name o"):
        models["two"].save(tmp_path / "s.zarr", owner="school")
    with pytest.raises(NotFittedError):
        LogisticRegression().save(tmp_path / "s.zarr", owner="bank")
    assert not (tmp_path / "s.zarr").exists()
    models["two"].save(tmp_path / "s.zarr", owner="bank")
    with pytest.raises(StoreExistsError):
        models["two"].save(tmp_path / "s.zarr", owner="shop")
