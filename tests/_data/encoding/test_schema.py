"""New rows are read by the training schema, and mismatches get an error or one warning."""

from __future__ import annotations

import datetime as dt
import warnings
from pathlib import Path

import dask
import dask.dataframe as dd
import numpy as np
import pandas as pd
import pytest
import sklearn.model_selection
from sklearn.linear_model import LinearRegression
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import MaxAbsScaler
from zarr.storage import MemoryStore

import dask_dml as dml
from dask_dml.compose import make_column_transformer
from dask_dml.errors import DataError
from dask_dml.inspection._evaluation_pass import run_test_pass
from dask_dml.linear_model import Ridge
from dask_dml.metrics import evaluate
from dask_dml.model_selection import GridSearchCV, GroupKFold, cross_val_predict, cross_val_score
from dask_dml.preprocessing import OneHotEncoder, StandardScaler, TableVectorizer
from dask_dml.wrappers import ParallelPostFit

N = 60


def features(vectorizer, X):
    return np.asarray(vectorizer.transform(X), float)


def german(table, path):
    """Write distances with points between thousands, and dates with the day first."""
    km = table["km"].map("{:_}".format).str.replace("_", ".")
    day = table["day"].dt.strftime
    table.assign(km=km, day=day("%d/%m/%Y")).to_csv(path, sep=";", decimal=",", index=False)
    return path


@pytest.fixture
def trips():
    days = pd.date_range("2024-01-01", periods=N, freq="5D")
    return pd.DataFrame({"km": np.arange(N) * 33_331 + 950, "day": days, "load": np.arange(N) / 8})


@pytest.fixture
def tonight():
    days = pd.to_datetime(["2024-04-03", "2024-02-05"])
    return pd.DataFrame({"km": [250_000, 950], "day": days, "load": [1.5, 2.0]})


@pytest.mark.slow(quick_cases=1)
@pytest.mark.parametrize("way", ["file", "lazy", "computed", "merged", "parquet"])
def test_marks_and_date_formats_are_those_of_the_training_files(tmp_path, trips, tonight, way):
    X = german(trips, tmp_path / "past.csv")
    X = X if way == "file" else dml.read_frame(X)
    if way == "computed":
        X = X[X["load"] >= 0].compute()
    elif way == "merged":
        X = X.merge(trips[["load"]], on="load")
    elif way == "parquet":
        X.to_parquet(tmp_path / "past", write_index=False)
        X = tmp_path / "past"
    dml.save(TableVectorizer().fit(X), tmp_path / "model")
    fitted = dml.load_model(tmp_path / "model")
    path = german(tonight, tmp_path / "new.csv")
    expected = features(fitted, tonight)
    text = pd.read_csv(path, sep=";", dtype=str)
    for batch in (path, text, text.to_dict("records")):
        np.testing.assert_array_equal(features(fitted, batch), expected)
    np.testing.assert_array_equal(features(fitted, text.iloc[0].to_dict()), expected[:1])


def test_a_file_that_shows_another_decimal_mark_is_read_with_it(tmp_path, trips, tonight):
    fitted = TableVectorizer().fit(german(trips, tmp_path / "past.csv"))
    tonight["load"] = [1.125, 2.5]
    tonight.to_csv(tmp_path / "new.csv")
    np.testing.assert_array_equal(features(fitted, tmp_path / "new.csv"), features(fitted, tonight))


def test_integers_beside_decimal_commas_may_get_points_between_thousands(tmp_path, trips, tonight):
    fitted = TableVectorizer().fit(german(trips.assign(km=range(N)), tmp_path / "past.csv"))
    path = german(tonight, tmp_path / "new.csv")
    np.testing.assert_array_equal(features(fitted, path), features(fitted, tonight))


@pytest.mark.slow(quick_cases=1)
@pytest.mark.filterwarnings("ignore:.*some columns stay text")
@pytest.mark.parametrize("is_lazy", [False, True])
def test_a_wrong_guess_of_read_frame_is_undone_or_refused(tmp_path, trips, tonight, is_lazy):
    fitted = TableVectorizer().fit(german(trips, tmp_path / "past.csv"))
    tonight["load"] = [1, 2]  # A decimal comma here would settle the other column.

    def read(n_rows, **options):
        frame = dml.read_frame(german(tonight[:n_rows], tmp_path / f"{n_rows}.csv"), **options)
        return features(fitted, frame if is_lazy else frame.compute())

    np.testing.assert_array_equal(read(1), features(fitted, tonight[:1]))
    with pytest.raises(DataError, match=r"'km': read with a decimal point.*decimal=','"):
        read(2)
    np.testing.assert_array_equal(read(2, decimal=","), features(fitted, tonight))


def test_a_wrong_guess_in_training_is_refused_when_a_later_file_shows_it(tmp_path, trips):
    past = german(trips[:20].assign(load=range(20)), tmp_path / "past.csv")
    new = german(trips, tmp_path / "new.csv")
    with pytest.raises(DataError, match=r"'km'.*which was a guess.*decimal=','"):
        features(TableVectorizer().fit(past), new)
    fitted = TableVectorizer().fit(dml.read_frame(past, decimal=","))
    np.testing.assert_array_equal(features(fitted, new), features(fitted, trips))


@pytest.mark.slow(quick_cases=1)
@pytest.mark.parametrize("for_trees", [False, True])
def test_durations_are_read_in_any_notation(tmp_path, for_trees):
    table = pd.DataFrame({"wait": pd.to_timedelta(np.arange(N) * 45 - 45, "min")})
    table.to_csv(tmp_path / "a.csv", index=False)
    for X in (table, tmp_path / "a.csv"):
        fitted = TableVectorizer(for_trees=for_trees).fit(X)
        expected = features(fitted, table)
        assert len(np.unique(expected)) == N
        for batch in (tmp_path / "a.csv", table.map(pd.Timedelta.isoformat)[1:]):
            np.testing.assert_array_equal(features(fitted, batch)[-50:], expected[-50:])
    for wait in ("1:30:00", "1h 30min", "PT1H30M", np.timedelta64(90, "m"), dt.timedelta(0, 5400)):
        np.testing.assert_array_equal(features(fitted, {"wait": wait}), expected[3:4])
    for wait in (90, "90"):
        with pytest.raises(DataError, match="'wait': numbers count as seconds"):
            fitted.transform({"wait": wait})
    with pytest.raises(DataError, match="'wait': durations count as seconds"):
        TableVectorizer().fit(pd.DataFrame({"wait": np.arange(N) / 2})).transform(table)


def test_numbers_among_durations_are_no_mismatch_if_training_had_both():
    waits = [*(f"{n} days 01:30:00" for n in range(200)), "0"]
    fitted = TableVectorizer(on_mismatch="raise").fit(pd.DataFrame({"wait": waits}))
    as_number = features(fitted, {"wait": 5400.0})
    np.testing.assert_array_equal(features(fitted, {"wait": dt.timedelta(minutes=90)}), as_number)


@pytest.fixture
def calls():
    return pd.DataFrame({"at": pd.date_range("2024-03-29", periods=N, freq="2h", tz="Europe/Rome")})


@pytest.mark.slow
def test_times_with_offsets_are_those_of_the_training_zone(tmp_path, calls):
    calls.to_csv(path := tmp_path / "a.csv", index=False)
    for X in (calls, path, calls.astype(str), calls.astype(object)):
        fitted = TableVectorizer().fit(X)
        for batch in (
            path,
            dml.read_frame(path),
            dml.read_frame(path).compute(),
            calls.astype(str),
        ):
            np.testing.assert_array_equal(features(fitted, batch), features(fitted, calls))


def test_offsets_in_only_one_of_training_and_batch_are_refused(tmp_path, calls):
    calls.to_csv(path := tmp_path / "a.csv", index=False)
    local = calls.assign(at=calls["at"].dt.tz_localize(None))
    fitted = TableVectorizer().fit(local)
    for batch in (calls, calls.astype(str), path, {"at": "2024-04-01T08:30:00+02:00"}):
        with pytest.raises(DataError, match="'at': times with a time zone"):
            features(fitted, batch)
    with pytest.raises(DataError, match="'at': times without an offset"):
        TableVectorizer().fit(path).transform(local.astype(str))
    with pytest.warns(UserWarning, match="'at': times in UTC count as they are"):
        in_utc = features(fitted, local.assign(at=local["at"].dt.tz_localize("UTC")))
    np.testing.assert_array_equal(in_utc, features(fitted, local.astype(str)))
    late = pd.concat([local.astype(str), calls.astype(str)], ignore_index=True)
    with pytest.raises(DataError, match="'at': times with a time zone"):
        features(fitted, dd.from_pandas(late, 4))


@pytest.fixture
def plans():
    rows = np.arange(N)
    days = pd.date_range("2024-01-01", periods=N)
    return pd.DataFrame({"plan": np.where(rows % 2, "basic", "plus"), "age": rows / 2, "day": days})


@pytest.mark.slow(quick_cases=3)
@pytest.mark.parametrize("for_trees", [False, True])
@pytest.mark.parametrize("n_partitions", [0, 7])
def test_one_message_names_all_columns_that_are_empty_or_unseen(plans, for_trees, n_partitions):
    fitted = TableVectorizer(for_trees=for_trees).fit(plans)
    batch = plans.assign(plan=plans["plan"].str.upper(), age=np.nan, day="?")
    batch = dd.from_pandas(batch, n_partitions) if n_partitions else batch
    with pytest.raises(DataError, match=r"(?s)on_mismatch='warn'.*'plan'.*'age'.*'day'") as error:
        fitted.transform(batch)
    assert "PLUS" not in str(error.value)  # Only 30 rows have it.
    with pytest.warns(UserWarning, match="'plan': only unseen categories in 60 rows") as caught:
        dask.compute(fitted.set_params(on_mismatch="warn").transform(batch))
    (warning,) = caught
    assert "'age': empty in all 60 rows" in str(warning.message)
    assert "'day': empty in all 60 rows" in str(warning.message)
    with pytest.raises(DataError, match=r"(?s)on_mismatch='warn'.*'plan'.*'PLUS'.*'age'.*'day'"):
        fitted.set_params(on_mismatch="raise").transform(batch)


@pytest.mark.parametrize("on_mismatch", ["auto", "raise", "warn"])
def test_ordinary_batches_are_not_reported_as_mismatches(plans, on_mismatch):
    fitted = TableVectorizer(on_mismatch=on_mismatch).fit(plans)
    odd = plans.assign(plan="new", age=np.nan)
    features(fitted, odd.iloc[0].to_dict())
    features(fitted, odd[:4])
    features(fitted, odd[:0])
    features(fitted, dd.from_pandas(pd.concat([odd, plans[:1]], ignore_index=True), 4))
    features(fitted, dd.from_pandas(pd.concat([odd, plans[:1], odd], ignore_index=True), 5))
    sparse = plans.assign(age=plans["age"].where(plans.index < 6))
    features(fitted.fit(sparse), sparse[10:40])


def test_unreadable_values_are_an_error_unless_training_had_some(plans):
    batch = plans.astype({"age": str})
    batch.loc[3, "age"] = "unknown"
    with pytest.raises(DataError, match="'age': 'unknown' cannot be read"):
        TableVectorizer(on_mismatch="raise").fit(plans).transform(batch)
    with pytest.warns(UserWarning, match="'age': 'unknown' cannot be read"):
        TableVectorizer(on_mismatch="raise").fit(batch).transform(batch)


@pytest.mark.parametrize("n_partitions", [0, 1, 6])
def test_stray_values_are_blanks_but_a_column_of_them_is_refused(plans, n_partitions):
    def write_ages(rows):
        batch = plans.astype({"age": str})
        batch.loc[rows, "age"] = "CAD " + batch["age"]
        return dd.from_pandas(batch, n_partitions) if n_partitions else batch

    fitted = TableVectorizer().fit(plans)
    with pytest.warns(UserWarning, match="'age'.*so 10 of 60 rows count as missing"):
        encoded = features(fitted, write_ages(slice(9)))
    blanks = plans.assign(age=plans["age"].where(plans.index > 9))
    np.testing.assert_array_equal(encoded, features(fitted, blanks))
    with pytest.raises(DataError, match=r"'age'.*so 45 of 60 rows count as missing"):
        fitted.transform(write_ages(slice(15, None)))


def test_a_stray_value_in_training_does_not_excuse_a_column_of_them(plans):
    text = plans.astype({"age": str})
    with pytest.warns(UserWarning, match="'age': a value cannot be read"):
        fitted = TableVectorizer().fit(
            text.assign(age=text["age"].where(text.index > 0, "unknown"))
        )
    with pytest.raises(DataError, match="so 59 of 60 rows count as missing"):
        fitted.transform(text.assign(age=text["age"].where(text.index == 0, "CAD " + text["age"])))


@pytest.mark.parametrize("n_partitions", [0, 3])
def test_a_column_that_was_mostly_blank_may_be_empty(plans, n_partitions):
    table = plans.assign(age=plans["age"].where(plans.index < 20))
    fitted = TableVectorizer().fit(table)
    later = dd.from_pandas(table[20:], n_partitions) if n_partitions else table[20:]
    with pytest.warns(UserWarning, match="'age': empty in all 40 rows"):
        encoded = features(fitted, later)
    np.testing.assert_array_equal(encoded, features(fitted, table)[20:])


def test_a_batch_may_have_only_new_names(plans):
    names = [f"runner {number % 40}" for number in range(N)]
    fitted = TableVectorizer().fit(plans.assign(plan=names))
    assert len(features(fitted, plans.assign(plan=[f"new {name}" for name in names]))) == N


def test_days_and_months_that_have_changed_places_are_refused(plans):
    def write(form, days=plans["day"]):
        return pd.DataFrame({"day": days.dt.strftime(form)})

    fitted = TableVectorizer().fit(write("%d/%m/%Y"))
    with pytest.raises(DataError, match="'day': dates like %m/%d/%Y, but training had %d/%m/%Y"):
        fitted.transform(write("%m/%d/%Y", plans["day"][:20]))
    np.testing.assert_array_equal(features(fitted, write("%d/%m/%Y")), features(fitted, plans))


def test_points_in_a_column_of_whole_numbers_need_a_decimal_mark(tmp_path):
    table = pd.DataFrame({"km": 1_001 + 997 * np.arange(N), "load": np.arange(N) % 7})
    fitted = TableVectorizer().fit(table)
    dotted = table.assign(km=table["km"].map("{:_}".format).str.replace("_", "."))
    dotted.to_csv(path := tmp_path / "new.csv", sep=";", index=False)
    with pytest.raises(DataError, match=r"'km': training had whole numbers.*decimal=','"):
        fitted.transform(path)
    told = dml.read_frame(path, decimal=",")
    np.testing.assert_array_equal(features(fitted, told), features(fitted, table))
    assert len(features(fitted, dml.read_frame(path, decimal="."))) == N


def test_ordinary_lazy_rows_are_cleared_by_two_partitions(plans):
    reads = []

    def read(start):
        reads.append(start)
        return plans[start : start + 10]

    TableVectorizer().fit(plans).transform(dd.from_map(read, range(0, N, 10), meta=plans[:0]))
    assert sorted(reads) == [0, 50]


def fit_on_a_store(X, y):
    return Ridge().fit(dml.ingest(X.assign(y=y), MemoryStore(), "y"))


def in_a_branch(*steps):
    return make_column_transformer((make_pipeline(*steps), ["plan"]), (StandardScaler(), ["age"]))


FITS = {
    "store": fit_on_a_store,
    "trees": dml.tabular_pipeline("regressor").fit,
    "branch": make_pipeline(in_a_branch(TableVectorizer()), Ridge()).fit,
    "foreign step": make_pipeline(in_a_branch(TableVectorizer(), MaxAbsScaler()), Ridge()).fit,
    "wrapped": ParallelPostFit(make_pipeline(TableVectorizer(), LinearRegression())).fit,
    "wrapped branch": ParallelPostFit(
        make_pipeline(in_a_branch(TableVectorizer()), LinearRegression())
    ).fit,
}


@pytest.mark.slow(ci_cases=2)
@pytest.mark.parametrize("fit", FITS.values(), ids=FITS)
def test_every_call_judges_all_partitions_together(tmp_path, plans, fit):
    X = plans[["plan", "age"]]
    y = X["age"].to_numpy()
    model = fit(X, y)
    calls = (
        lambda rows: dask.compute(model.predict(rows)),
        lambda rows: evaluate(model, rows, y),
        lambda rows: dml.write_report(model, tmp_path / "report.html", rows, y),
    )
    for call in calls:
        call(dd.from_pandas(X.assign(plan=X["plan"].where(X.index >= 40, "new")), 3))
        for unknown in (X.assign(plan="new"), dd.from_pandas(X.assign(plan="new"), 3)):
            with pytest.raises(DataError, match="'plan': only unseen categories"):
                call(unknown)


@pytest.mark.slow
@pytest.mark.parametrize("n_partitions", [0, 3])
def test_a_fold_may_hold_out_whole_categories(plans, n_partitions):
    table = plans.assign(plan=list("abc") * (N // 3))
    table = dd.from_pandas(table, n_partitions) if n_partitions else table
    X = table[["plan", "age"]]
    model = make_pipeline(TableVectorizer(), Ridge())
    folds = {"cv": GroupKFold(3), "groups": X["plan"]}
    assert min(cross_val_score(model, X, X["age"], **folds)) > 0.99
    predicted = cross_val_predict(model, X, X["age"], **folds)
    np.testing.assert_allclose(predicted, plans["age"], atol=1.0)
    assert dml.compare_models({"ridge": model}, X, X["age"], **folds).loc["ridge", "r2"] > 0.99
    if not n_partitions:
        assert min(sklearn.model_selection.cross_val_score(model, X, X["age"], **folds)) > 0.99
    search = GridSearchCV(model, {"ridge__alpha": [0.1, 1.0]}, cv=GroupKFold(3))
    assert search.fit(X, X["age"], groups=X["plan"]).best_score_ > 0.99


def test_the_schema_is_saved(tmp_path, plans):
    fitted = TableVectorizer().fit(plans)
    dml.save(fitted, tmp_path / "new")
    with pytest.raises(DataError, match="'age': empty"):
        dml.load_model(tmp_path / "new").transform(plans.assign(age=None))


def test_a_model_of_version_0_3_goes_on_warning():
    model = dml.load_model(Path(__file__).parents[2] / "support" / "marked_model_0.3.zip")
    blanks = pd.DataFrame(None, range(N), model.feature_names_in_)
    with pytest.warns(UserWarning, match="empty in all 60 rows"):
        assert np.isfinite(model.predict(blanks)).all()


@pytest.mark.slow
def test_other_transformers_read_files_by_their_training_schema_too(tmp_path, trips, tonight):
    trips["zip"] = ["01067", "10115"] * (N // 2)
    tonight["zip"] = "10115"
    branches = (StandardScaler(), ["km"]), (OneHotEncoder(), ["zip"]), (TableVectorizer(), ["day"])
    fitted = make_column_transformer(*branches).fit(german(trips, tmp_path / "past.csv"))
    dml.save(fitted, tmp_path / "model")
    result = features(dml.load_model(tmp_path / "model"), german(tonight, tmp_path / "new.csv"))
    np.testing.assert_allclose(result, features(fitted, tonight))


def test_a_report_reads_files_by_the_schema_and_takes_no_partition_for_a_batch(tmp_path, plans):
    model = make_pipeline(TableVectorizer(on_mismatch="raise"), Ridge()).fit(plans, plans["age"])
    plans.assign(y=plans["age"]).to_csv(tmp_path / "0.csv")
    plans.assign(y=plans["age"], plan=None).to_csv(tmp_path / "1.csv")
    assert run_test_pass(model, tmp_path, "y").results["rows"] == 2 * N


def test_the_warning_comes_with_the_result_if_dask_fuses_files(tmp_path, plans):
    model = make_pipeline(TableVectorizer(on_mismatch="warn"), Ridge())
    model.fit(plans[["plan"]], plans["age"])
    dd.from_pandas(plans.assign(plan="new"), 6).to_parquet(tmp_path)
    frame = dd.read_parquet(tmp_path)
    predictions = model.predict(frame)
    assert predictions.optimize().npartitions < frame.npartitions
    with pytest.warns(UserWarning, match="'plan': only unseen categories.* in 60 rows"):
        predictions.compute()


def test_all_unreadable_values_are_counted_also_if_each_is_different():
    vectorizer = TableVectorizer().fit(pd.DataFrame({"amount": np.linspace(0.0, 9.0, N)}))
    amounts = ["1.5"] * 700 + [f"bad{i}" for i in range(300)] + ["NA"] * 50
    with pytest.warns(dml.errors.DataWarning, match=r"\b300 of 1,?050\b"):
        vectorizer.transform(pd.DataFrame({"amount": amounts}))


@pytest.mark.parametrize("n_numbers", [100, 30_000])
def test_numbers_among_many_words_count_only_if_they_are_most_of_the_column(n_numbers):
    values = [f"word{i}x" for i in range(1_100)] + [f"{i}.5" for i in range(n_numbers)]
    table = pd.DataFrame({"mixed": values * 4})
    with warnings.catch_warnings(action="ignore"):
        became = TableVectorizer().fit(table).describe().loc["mixed", "became"]
    assert (became == "number") == (n_numbers > 1_100)
