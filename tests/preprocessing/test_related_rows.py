"""Copies, bursts and weights do not mislead the target means, or else a warning says so."""

import dask.dataframe as dd
import numpy as np
import pandas as pd
import pytest
import sklearn
from numpy.testing import assert_allclose
from sklearn.pipeline import make_pipeline
from support.id_tables import SITUATIONS, compare
from support.tables import count_reads

from dask_dml.compose import make_column_transformer
from dask_dml.ensemble import HistGradientBoostingRegressor
from dask_dml.errors import DataError, DataWarning, PerformanceWarning
from dask_dml.linear_model import LinearRegression, LogisticRegression, Ridge
from dask_dml.model_selection import GridSearchCV
from dask_dml.preprocessing import StandardScaler, TableVectorizer

RNG = np.random.default_rng(0)
SHOP = RNG.integers(300, size=3_000)
EFFECT = RNG.normal(size=300)[SHOP]
X = pd.DataFrame({"shop": map("s{}".format, SHOP), "x": RNG.normal(size=3_000)})
Y = EFFECT + RNG.normal(size=3_000)
WEIGHT = RNG.integers(4, size=3_000)
DAY = pd.Series(pd.to_datetime(RNG.integers(200, size=3_000), unit="D"))


def encode_shop(table, y=Y, sample_weight=None, **options):
    features = TableVectorizer(**options).fit_transform(table, y, sample_weight)
    return np.asarray(features)[:, 0]


@pytest.mark.each_value
@pytest.mark.slow(ci_cases=3)
@pytest.mark.parametrize("for_trees", [True, False])
@pytest.mark.parametrize("situation", SITUATIONS)
def test_a_useless_id_does_no_harm(situation, for_trees):
    outcome = compare(0, situation, "two classes", is_useful=False, for_trees=for_trees)
    assert outcome.with_id < 1.03 * outcome.without_id
    assert not outcome.is_warned


@pytest.mark.parametrize(
    ("column", "fold_by"),
    [(DAY, "auto"), (DAY.dt.strftime("%d.%m.%Y"), "auto"), (DAY.dt.day_of_year, "at")],
)
def test_rows_of_one_day_or_group_do_not_see_each_other(column, fold_by):
    bursts = pd.concat([X.assign(at=column, x=X["x"] + step) for step in range(3)])
    noise = np.tile(Y - EFFECT, 3)
    assert np.corrcoef(encode_shop(bursts, noise, fold_by=None), noise)[0, 1] > 0.15
    options = {"fold_by": fold_by, "encodings": {"at": "drop"}}
    assert np.corrcoef(encode_shop(bursts, noise, **options), noise)[0, 1] < 0.06


def test_weeks_need_no_further_pass_and_do_not_depend_on_partitions():
    table = X.assign(at=DAY.mask(WEIGHT == 0))
    frame, reads = count_reads(table.assign(y=Y, w=WEIGHT))
    features = TableVectorizer().fit_transform(frame[[*table]], frame["y"], frame["w"])
    assert len(reads) == frame.npartitions
    assert_allclose(np.asarray(features)[:, 0], encode_shop(table, Y, WEIGHT), atol=1e-5)


def test_ids_are_learned_from_a_log_of_one_week():
    means = encode_shop(X.assign(at=pd.to_datetime(np.linspace(0, 6.9, 3_000), unit="D")))
    assert np.corrcoef(means, EFFECT)[0, 1] > 0.9


def test_ids_with_one_date_each_are_learned_but_may_never_return():
    with pytest.warns(DataWarning, match="'shop'.*do not recur.*fold_by"):
        means = encode_shop(X.assign(at=pd.to_datetime(SHOP, unit="D")))
    assert np.corrcoef(means, EFFECT)[0, 1] > 0.9


def test_a_dropped_column_does_not_tell_copies_apart():
    copies = pd.concat([X, X]).assign(row=range(6_000))
    means = encode_shop(copies, np.tile(Y, 2), encodings={"row": "drop"})
    assert_allclose(means[:3_000], means[3_000:])


def test_each_column_gets_folds_that_its_categories_span():
    table = X.assign(at=DAY, visit="v" + DAY.astype(str) + (X["x"] > 0).astype(str))
    vectorizer = TableVectorizer()
    features = vectorizer.fit_transform(dd.from_pandas(table, npartitions=2), Y)
    reasons = vectorizer.describe()["reason"]
    assert "folds by periods of 7 days of 'at'" in reasons["shop"]
    assert "folds by the values" in reasons["visit"]
    assert_allclose(np.asarray(features)[:, 0], encode_shop(X.assign(at=DAY)), atol=1e-5)


@pytest.mark.parametrize("table", [X[["shop"]], X.assign(x=X["x"] > 0)])
def test_a_lone_id_is_learned_and_warns_that_its_rows_may_be_copies(table):
    with pytest.warns(DataWarning, match="'shop'.*fold_by=None"):
        means = encode_shop(table)
    assert np.corrcoef(means, EFFECT)[0, 1] > 0.9
    assert_allclose(encode_shop(table, fold_by=None), means)


def test_copies_do_not_make_a_unique_id_predictive():
    table = X.assign(shop=[f"order {number}" for number in X.index])
    rows = np.r_[X.index, np.flatnonzero(Y > 1).repeat(5)]
    with pytest.warns(DataWarning, match="'shop'.*hardly recur"):
        assert not encode_shop(table.iloc[rows], Y[rows] > 1).any()


@pytest.mark.parametrize("y", [Y, Y > 0, np.digitize(Y, [-1, 1])])
@pytest.mark.parametrize("unit", [1, 1e-6])
def test_weights_count_like_repeated_and_dropped_rows(y, unit):
    rows = X.index.repeat(WEIGHT)
    expected = encode_shop(X.iloc[rows], y[rows])
    assert_allclose(encode_shop(X, y, unit * WEIGHT)[rows], expected, atol=1e-5)


@pytest.mark.parametrize("table", [X, dd.from_pandas(X, npartitions=2)], ids=["memory", "lazy"])
@pytest.mark.parametrize("weight", [-WEIGHT, WEIGHT[1:], 0 * WEIGHT, X["shop"], X])
def test_invalid_weights_are_refused(table, weight):
    with pytest.raises(DataError, match="sample_weight"):
        TableVectorizer().fit(table, Y, weight)


@pytest.mark.parametrize("last", [Ridge(), HistGradientBoostingRegressor(max_iter=1)])
def test_a_model_warns_of_weights_that_only_it_has(last):
    model = make_pipeline(TableVectorizer(for_trees=True), StandardScaler(), last)
    with pytest.warns(DataWarning, match="(?s)tablevectorizer__sample_weight.*'shop'"):
        model.fit(X, Y, **{f"{model.steps[-1][0]}__sample_weight": WEIGHT})
    with sklearn.config_context(enable_metadata_routing=True):
        model = make_pipeline(model[0], last.set_fit_request(sample_weight=True))
        model.fit(X, Y, sample_weight=WEIGHT)
    assert last.feature_names_in_[0] == "shop.weighted_target_mean"


def test_a_scaler_does_not_hide_target_means_from_a_linear_model():
    model = make_pipeline(TableVectorizer(), StandardScaler(), Ridge())
    with pytest.warns(DataWarning, match="(?s)tablevectorizer__sample_weight.*'shop'"):
        model.fit(X, Y, ridge__sample_weight=WEIGHT)
    assert_allclose(model.predict(X.iloc[0].to_dict()), model.predict(X)[:1], atol=1e-6)


@pytest.mark.parametrize("wrap", [lambda step: step, make_pipeline])
def test_a_column_transformer_routes_lazy_weights(wrap):
    def encode(rows):
        columns = make_column_transformer(
            (wrap(TableVectorizer()), ["shop", "x"]),
            (StandardScaler().set_fit_request(sample_weight=False), ["x"]),
            remainder="passthrough",
        )
        features = columns.fit_transform(rows.drop(columns="y"), rows["y"], sample_weight=rows["w"])
        assert "weighted" in columns.get_feature_names_out()[0]
        return np.asarray(features)

    table = X.assign(y=Y, w=WEIGHT)
    with sklearn.config_context(enable_metadata_routing=True):
        assert_allclose(encode(dd.from_pandas(table, npartitions=3)), encode(table), atol=1e-6)


def test_class_numbers_are_not_averaged():
    classes = pd.qcut(Y, 11, labels=False)
    vectorizer = TableVectorizer(min_frequency=50)
    with pytest.raises(ValueError, match=r"'shop'.*target_type='multiclass'"):
        LogisticRegression().fit(vectorizer.fit_transform(X, classes), classes)
    model = make_pipeline(vectorizer, LogisticRegression()).fit(X, classes)
    assert model.score(X, classes) > 0.15
    told = TableVectorizer(target_type="multiclass", min_frequency=50).fit_transform(X, classes)
    assert_allclose(LogisticRegression().fit(told, classes).coef_, model[-1].coef_)


@pytest.mark.exhaustive
def test_a_search_takes_class_numbers_for_classes():
    model = make_pipeline(TableVectorizer(min_frequency=50), LogisticRegression())
    search = GridSearchCV(model, {"logisticregression__C": [0.1, 1.0]}, cv=2)
    assert search.fit(X, pd.qcut(Y, 11, labels=False)).best_score_ > 0.12


def test_trees_warn_of_one_hot_features():
    model = make_pipeline(TableVectorizer(), HistGradientBoostingRegressor(max_iter=1))
    with pytest.warns(PerformanceWarning, match="'size'.*for_trees=True"):
        model.fit(X.assign(size=WEIGHT.astype(str)), Y)


def test_a_summary_says_how_to_get_valid_intervals():
    table = X.assign(x=EFFECT + 0.5 * X["x"])  # It has no effect of its own.
    model = make_pipeline(TableVectorizer(), LinearRegression())
    with pytest.raises(ValueError, match=r"target means of 'shop'.*'one-hot'"):
        model.fit(table, Y)[-1].summary()
    model.set_params(tablevectorizer__high_cardinality="one-hot")
    assert model.fit(table, Y)[-1].summary().coefficients["p_value"]["x"] > 0.01
