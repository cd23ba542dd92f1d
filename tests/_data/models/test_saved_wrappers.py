"""scikit-learn's wrappers around our models are saved, loaded, and predict on lazy data."""

from functools import cache

import dask.array as da
import dask.dataframe as dd
import numpy as np
import pandas as pd
import pytest
import scipy.special
from click.testing import CliRunner
from sklearn import preprocessing
from sklearn.base import clone, is_classifier
from sklearn.calibration import CalibratedClassifierCV
from sklearn.compose import TransformedTargetRegressor
from sklearn.exceptions import NotFittedError
from sklearn.frozen import FrozenEstimator
from sklearn.metrics import f1_score, make_scorer
from sklearn.model_selection import FixedThresholdClassifier, KFold, TunedThresholdClassifierCV
from sklearn.pipeline import make_pipeline

import dask_dml as dml
from dask_dml._data.models.persistence import check_savable
from dask_dml._data.zarr.saved_arrays import load_arrays, save_arrays
from dask_dml._tools.cli import main
from dask_dml.compose import make_column_selector, make_column_transformer
from dask_dml.ensemble import HistGradientBoostingClassifier
from dask_dml.errors import DataError, IncompatibleError, StoreFormatError
from dask_dml.linear_model import LogisticRegression, Ridge
from dask_dml.metrics import evaluate
from dask_dml.preprocessing import StandardScaler, TableVectorizer
from dask_dml.wrappers import ParallelPostFit

RNG = np.random.default_rng(0)
# Unless the model says that they are text, these codes are read from CSV as numbers.
X = pd.DataFrame({"age": RNG.normal(size=200), "code": RNG.choice(["1.1", "1.10", "x"], 200)})
NUMBERS = X[["age"]].to_numpy()
SCORE = (X["age"] + 2.0 * (X["code"] == "1.10") + RNG.normal(size=200)).to_numpy()
LABELS = np.where(SCORE > 1.0, "bad", "good")
GRADES = np.digitize(SCORE, [0.0, 1.0])
AMOUNTS = np.exp(SCORE)
F1_OF_BAD = make_scorer(f1_score, pos_label="bad")


def linear():
    return make_pipeline(TableVectorizer(), LogisticRegression())


def with_selector():
    numbers = make_column_selector(dtype_include=np.number)
    return make_pipeline(make_column_transformer((StandardScaler(), numbers)), LogisticRegression())


def calibrated(model, **options):
    return CalibratedClassifierCV(model, cv=2, **options)


def logarithmic(model):
    return TransformedTargetRegressor(model, func=np.log, inverse_func=np.exp)


MODELS = {
    "sigmoid": lambda: calibrated(linear()).fit(X, LABELS),
    "isotonic": lambda: calibrated(linear(), method="isotonic", ensemble=False).fit(X, GRADES),
    "temperature": lambda: calibrated(linear(), method="temperature").fit(X, LABELS),
    "frozen": lambda: calibrated(FrozenEstimator(linear().fit(X, LABELS))).fit(X, LABELS),
    "selector": lambda: calibrated(with_selector()).fit(X, LABELS),
    "last step": lambda: make_pipeline(
        TableVectorizer(for_trees=True), calibrated(HistGradientBoostingClassifier(max_iter=3))
    ).fit(X, LABELS),
    "threshold without fit": lambda: FixedThresholdClassifier(
        linear().fit(X, LABELS), threshold=0.2, pos_label="bad"
    ),
    "tuned": lambda: TunedThresholdClassifierCV(
        linear(), scoring=F1_OF_BAD, cv=KFold(2), thresholds=8, store_cv_results=True
    ).fit(X, LABELS),
    "nested": lambda: ParallelPostFit(
        FixedThresholdClassifier(calibrated(linear(), method="isotonic"), threshold=0.8)
    ).fit(X, LABELS),
    "log": lambda: logarithmic(make_pipeline(TableVectorizer(), Ridge())).fit(X, AMOUNTS),
    "log last": lambda: make_pipeline(TableVectorizer(), logarithmic(Ridge())).fit(X, AMOUNTS),
}


@cache
def fit(name):
    return MODELS[name]()


def reload(model, folder):
    dml.save(model, folder / "model.zip")
    return dml.load_model(folder / "model.zip")


@pytest.mark.slow(quick_cases=1, ci_cases=4)
@pytest.mark.parametrize("name", MODELS)
def test_a_loaded_wrapper_predicts_the_same_in_memory_and_lazily(name, tmp_path):
    model = fit(name)
    check_savable(clone(model))
    loaded = reload(model, tmp_path)
    assert type(loaded) is type(model)
    assert {key for key in vars(model) if key.endswith("_")} <= vars(loaded).keys()
    lazy = ParallelPostFit(loaded)
    frame = dd.from_pandas(X, npartitions=2)
    np.testing.assert_array_equal(loaded.predict(X), model.predict(X))
    assert list(lazy.predict(frame).compute()) == pytest.approx(list(model.predict(X)))
    if is_classifier(model):
        np.testing.assert_array_equal(loaded.predict_proba(X), model.predict_proba(X))
        np.testing.assert_allclose(lazy.predict_proba(frame).compute(), model.predict_proba(X))


@pytest.mark.parametrize(("saving", "loading"), [("1.9.1", "1.10.0"), ("1.11.dev0", "1.9.0")])
def test_calibrators_of_other_scores_are_not_loaded(saving, loading, tmp_path, monkeypatch):
    model = fit("isotonic")
    monkeypatch.setattr("sklearn.__version__", saving)
    dml.save(model, tmp_path / "model.zip")
    monkeypatch.setattr("sklearn.__version__", loading)
    with pytest.raises(IncompatibleError, match=f"installed {loading} .* install 'scikit-learn"):
        dml.load_model(tmp_path / "model.zip")


@pytest.mark.slow(quick_cases=3)
@pytest.mark.parametrize(
    "options",
    [
        {"func": np.log1p, "inverse_func": np.expm1},
        {"func": np.log10, "inverse_func": scipy.special.exp10},
        {"transformer": preprocessing.FunctionTransformer(np.log2, np.exp2)},
        {"transformer": preprocessing.StandardScaler()},
        {"transformer": preprocessing.QuantileTransformer(n_quantiles=200)},
        {"transformer": StandardScaler()},
        {},
    ],
)
def test_a_transformation_of_the_target_is_saved(options, tmp_path):
    model = TransformedTargetRegressor(Ridge(), **options).fit(NUMBERS, AMOUNTS)
    loaded = reload(model, tmp_path)
    lazy = ParallelPostFit(loaded).predict(da.from_array(NUMBERS, chunks=100))
    np.testing.assert_allclose(lazy.compute(), model.predict(NUMBERS))
    np.testing.assert_allclose(loaded.fit(NUMBERS, AMOUNTS).predict(NUMBERS), lazy.compute())


@pytest.mark.parametrize(
    ("argument", "options"),
    [
        ("func", {"func": np.sqrt, "inverse_func": np.square}),
        ("inverse_func", {"func": np.log, "inverse_func": lambda y: np.e**y}),
        ("transformer", {"transformer": preprocessing.FunctionTransformer(np.sqrt, np.square)}),
        ("transformer", {"transformer": preprocessing.MaxAbsScaler()}),
    ],
)
def test_another_transformation_is_refused_by_name_and_leaves_no_file(argument, options, tmp_path):
    model = make_pipeline(TransformedTargetRegressor(Ridge(), **options))
    with pytest.raises(IncompatibleError, match=rf"Regressor\({argument}=.*np\.log1p"):
        check_savable(model)
    with pytest.raises(IncompatibleError, match=rf"Regressor\({argument}=.*np\.log1p"):
        dml.save(model.fit(NUMBERS, AMOUNTS), tmp_path / "model.zip")
    assert not any(tmp_path.iterdir())


@pytest.mark.parametrize("wrap", [calibrated, FixedThresholdClassifier, FrozenEstimator])
def test_an_unfitted_wrapper_is_not_saved(wrap, tmp_path):
    with pytest.raises(NotFittedError):
        reload(wrap(linear()), tmp_path)


def test_a_subclass_is_not_saved_as_its_base(tmp_path):
    subclass = type("FrozenEstimator", (FrozenEstimator,), {})
    with pytest.raises(IncompatibleError, match="cannot be saved"):
        reload(subclass(fit("log")), tmp_path)


@pytest.mark.parametrize(
    "forged",
    [
        {"func": {"object": ["ufunc", {"name": "load"}]}},
        {"regressor_": {"object": ["GridSearchCV", {}]}},
        {"regressor_": {"object": ["FrozenEstimator", {}]}},
    ],
)
def test_a_file_can_name_only_the_listed_classes_and_functions(forged, tmp_path):
    dml.save(fit("log"), tmp_path / "model")
    arrays, attributes = load_arrays(tmp_path / "model")
    attributes["state"] |= forged
    save_arrays(tmp_path / "forged", arrays, attributes)
    with pytest.raises(StoreFormatError):
        dml.load_model(tmp_path / "forged")


@pytest.mark.slow
def test_a_new_fit_needs_the_splitter_and_the_scorer_again(tmp_path):
    with pytest.raises(ValueError, match="'cv'"):
        reload(fit("tuned"), tmp_path).fit(X, LABELS)
    loaded = dml.load_model(tmp_path / "model.zip", cv=KFold(2), scoring=F1_OF_BAD)
    assert clone(loaded).fit(X, LABELS).best_threshold_ == fit("tuned").best_threshold_


@pytest.mark.slow
def test_the_error_for_lazy_rows_says_what_to_do():
    frame = dd.from_pandas(X.assign(y=SCORE > 1.0), npartitions=2)
    advice = "rows in memory.*ParallelPostFit"
    with pytest.raises(DataError, match=advice):
        fit("sigmoid").predict(frame[[*X]])
    trees = make_pipeline(
        TableVectorizer(for_trees=True), HistGradientBoostingClassifier(max_iter=1)
    )
    with pytest.raises(DataError, match=advice):
        calibrated(trees).fit(X, LABELS).predict(frame[[*X]])
    with pytest.raises(IncompatibleError, match=advice):
        dml.submit(FixedThresholdClassifier(calibrated(linear())), da.from_array(NUMBERS), LABELS)
    with pytest.raises(AttributeError, match=advice):
        fit("log").predict(frame[[*X]])


@pytest.mark.slow
@pytest.mark.parametrize(
    "use",
    [
        lambda model, frame: frame.assign(label=ParallelPostFit(model).predict(frame)).compute(),
        lambda model, frame: evaluate(model, frame, LABELS, pos_label="bad"),
    ],
    ids=["predict", "evaluate"],
)
def test_only_a_column_that_is_empty_in_all_partitions_is_refused(use):
    half_empty = X.assign(age=X["age"].where(X.index >= 100))
    use(fit("sigmoid"), dd.from_pandas(half_empty, npartitions=4))
    empty = dd.from_pandas(X.assign(age=np.nan), npartitions=4)
    with pytest.raises(DataError, match="empty in all 200 rows"):
        use(fit("sigmoid"), empty)
    lenient = calibrated(make_pipeline(TableVectorizer(on_mismatch="warn"), LogisticRegression()))
    with pytest.warns(UserWarning, match="empty in all 200 rows") as caught:
        use(lenient.fit(X, LABELS), empty)
    assert len(caught) == 1


@pytest.mark.slow
def test_a_mismatch_is_an_error_only_if_it_is_one_for_the_whole_frame():
    strict = make_pipeline(TableVectorizer(on_mismatch="raise"), LogisticRegression())
    model = ParallelPostFit(calibrated(strict)).fit(X, LABELS)
    half_empty = X.assign(age=X["age"].where(X.index >= 100))
    lazy = model.predict_proba(dd.from_pandas(half_empty, npartitions=2)).compute()
    np.testing.assert_allclose(lazy, model.predict_proba(half_empty))
    with pytest.raises(DataError, match="empty in all 200 rows"):
        model.predict(dd.from_pandas(X.assign(age=np.nan), npartitions=2))


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:(?s).*decimal")
def test_a_wrongly_guessed_decimal_separator_is_corrected_as_without_a_wrapper(tmp_path):
    X.assign(age=1000 * X["age"]).to_csv(tmp_path / "past.csv", sep=";", decimal=",", index=False)
    model = ParallelPostFit(clone(fit("log"))).fit(dml.read_frame(tmp_path / "past.csv"), AMOUNTS)
    (tmp_path / "new.csv").write_text("age;code\n1.001;x\n")
    lazy = model.predict(dml.read_frame(tmp_path / "new.csv")).compute()
    np.testing.assert_allclose(lazy, model.predict(pd.DataFrame({"age": [1001], "code": ["x"]})))


def call(command):
    done = CliRunner().invoke(main, command.split())
    assert done.exit_code == 0, done.output
    return done.stdout


@pytest.mark.slow
@pytest.mark.parametrize("name", ["temperature", "last step", "nested", "log"])
def test_the_commands_describe_a_wrapper_and_predict_with_it(name, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    model = fit(name)
    dml.save(model, "m.zip")
    assert "age, code" in call("info m.zip")
    rows = X[X["code"] != "x"]
    rows.to_csv("rows.csv", index=False)
    options = "--proba" if is_classifier(model) else ""
    call(f"predict m.zip rows.csv --out p.parquet --keep code --on-mismatch raise {options}")
    written = pd.read_parquet("p.parquet")
    assert list(written["prediction"]) == pytest.approx(list(model.predict(rows)))
    if is_classifier(model):
        assert "bad, good" in call("info m.zip")
        np.testing.assert_allclose(written["proba_bad"], model.predict_proba(rows)[:, 0])
