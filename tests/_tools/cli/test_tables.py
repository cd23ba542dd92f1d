"""Commands that take files of raw tables."""

from __future__ import annotations

from datetime import date
from decimal import Decimal

import dask.dataframe as dd
import numpy as np
import pandas as pd
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from sklearn.metrics import roc_auc_score
from sklearn.pipeline import make_pipeline
from support.commands import call, call_json

import dask_dml as dml
from dask_dml.compose import make_column_transformer
from dask_dml.linear_model import Ridge
from dask_dml.preprocessing import TableVectorizer

N_ROWS = 2_000


@pytest.fixture(scope="module")
def orders():
    rng = np.random.default_rng(0)
    table = pd.DataFrame(
        {
            "order_id": np.arange(N_ROWS) + 10**6,
            "merchant": [f"m{number}" for number in rng.zipf(1.5, N_ROWS).clip(0, 300)],
            "amount": rng.lognormal(3.0, 1.5, N_ROWS),
            "at": pd.Timestamp("2024-01-01") + pd.to_timedelta(np.arange(N_ROWS), "h"),
        }
    )
    scores = np.log(table["amount"] / 20.0) + (table["merchant"] == "m1")
    table["returned"] = np.where(scores + rng.logistic(size=N_ROWS) > 0.0, "yes", "no")
    return table


@pytest.fixture
def files(tmp_path, orders):
    """Parquet files, CSV files, and rows without a target in the first of each."""
    table = orders.copy()
    table.loc[[3, 5], "returned"] = None
    for number in range(4):
        part = table.iloc[number * 500 : (number + 1) * 500]
        (tmp_path / "parquet").mkdir(exist_ok=True)
        part.to_parquet(tmp_path / "parquet" / f"{number}.parquet")
        (tmp_path / "csv").mkdir(exist_ok=True)
        part.to_csv(tmp_path / "csv" / f"{number}.csv", sep=";", decimal=",", index=False)
    return tmp_path


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["parquet", "csv"])
def test_from_files_to_predictions(files, orders, kind):
    train = files / "train"
    test = files / "test"
    model = files / "returns.zarr"
    found = call_json(
        "split", files / kind, "--train", train, "--test", test, "--test-size", 0.2,
        "--stratify", "returned",
    )  # fmt: skip
    assert found["train_rows"] + found["test_rows"] == N_ROWS
    options = ["--target", "returned", "--drop", "order_id", "--model", model]
    refused = call("fit", train, *options, status=1)
    assert "missing labels" in refused.stderr
    assert "--missing drop" in refused.stderr
    found = call_json("fit", train, *options, "--missing", "drop")
    assert found["classes"] == ["no", "yes"]
    assert found["n_rows"] >= 0.8 * N_ROWS - 2
    metrics = call_json("evaluate", model, test, "--target", "returned", "--pos-label", "yes")
    assert metrics["roc_auc"] > 0.7
    out = files / "scored.parquet"
    found = call_json("predict", model, test, "--keep", "order_id", "--proba", "--out", out)
    scored = pd.read_parquet(out)
    assert found["n_rows"] == len(scored)
    assert list(scored) == ["order_id", "prediction", "proba_no", "proba_yes"]
    call("predict", model, test, "--proba", "--out", files / "scored.npy")
    np.testing.assert_array_equal(
        np.load(files / "scored.npy"), scored[["proba_no", "proba_yes"]].to_numpy()
    )
    known = orders.set_index("order_id").loc[scored["order_id"], "returned"]
    assert roc_auc_score(known == "yes", scored["proba_yes"]) > 0.7


def test_a_dataset_is_split_into_datasets(tmp_path):
    rng = np.random.default_rng(0)
    dml.write_dataset(
        tmp_path / "all.zarr", rng.normal(size=(100, 2)), rng.integers(0, 2, 100), target="late"
    )
    places = ["--train", tmp_path / "train.zarr", "--test", tmp_path / "test.zarr"]
    found = call_json("split", tmp_path / "all.zarr", *places, "--stratify", "late")
    assert (found["train_rows"], found["test_rows"]) == (75, 25)
    assert dml.open_dataset(tmp_path / "test.zarr").target == "late"
    assert "--overwrite" in call("split", tmp_path / "all.zarr", *places, status=1).stderr


def test_arguments_that_a_dataset_would_ignore_are_bad_usage(tmp_path):
    store = tmp_path / "all.zarr"
    dml.write_dataset(store, np.eye(4), [0, 1, 0, 1], target="late")
    places = ["--train", tmp_path / "train", "--test", tmp_path / "test"]
    assert "one dataset, got 2" in call("split", store, store, *places, status=2).stderr
    fit = ["fit", store, "--model", tmp_path / "model"]
    assert "--drop is for files" in call(*fit, "--drop", "x0", status=2).stderr
    assert "is 'late'" in call(*fit, "--target", "x0", status=2).stderr


@pytest.mark.parametrize("ids", [np.arange(20) + 100, np.array(list("abcdefghijklmnopqrst"))])
def test_split_keeps_the_ids_shape_and_dtype_of_images(tmp_path, ids):
    positions = np.arange(20)
    images = positions.repeat(6).reshape(20, 1, 2, 3).astype(np.uint8)
    dml.write_dataset(tmp_path / "all.zarr", images, positions % 2, ids=ids)
    call("split", tmp_path / "all.zarr", "--train", tmp_path / "train", "--test", tmp_path / "test")
    test = dml.open_dataset(tmp_path / "test")
    assert (test.sample_shape, test.X.dtype) == ((1, 2, 3), np.uint8)
    assert test.ids.compute().tolist() == ids[test.X[:, 0].compute()].tolist()


def test_columns_that_are_not_there_are_bad_usage(files):
    train = files / "parquet"
    model = ["--model", files / "m.zarr"]
    assert "--target" in call("fit", train, *model, status=2).stderr
    failed = call("fit", train, *model, "--target", "return", status=2)
    assert "--target return: there is no such column; the columns are order_id" in failed.stderr
    failed = call("fit", train, *model, "--target", "amount", "--estimator", "classifier", status=2)
    assert "use --estimator ridge" in failed.stderr


@pytest.fixture(scope="module")
def freight(tmp_path_factory):
    """A model of a file with points between thousands, also in the target."""
    folder = tmp_path_factory.mktemp("freight")
    rows = [f"{km:_};{'ab'[km % 2]};{km:_}" for km in range(1_000, 2_000_000, 9_999)]
    (folder / "past.csv").write_text("\n".join(["km;kind;cost", *rows]).replace("_", "."))
    options = "--target", "cost", "--estimator", "ridge", "--alpha", 1e-6
    call("fit", folder / "past.csv", *options, "--model", folder / "model")
    return folder / "model"


@pytest.mark.slow
def test_later_files_are_read_like_those_of_the_fit(freight, tmp_path):
    (path := tmp_path / "new.csv").write_text("km;kind;cost\n250.000;a;250.000\n950;b;950\n")
    call("predict", freight, path, "--keep", "km", "--out", tmp_path / "p.csv")
    scored = pd.read_csv(tmp_path / "p.csv", dtype={"km": str})
    assert scored["km"].tolist() == ["250.000", "950"]
    np.testing.assert_allclose(scored["prediction"], [250_000, 950], atol=1)
    assert call_json("evaluate", freight, path, "--target", "cost")["r2"] > 0.999


def test_keeping_a_column_with_the_name_of_an_output_is_refused(freight, tmp_path):
    (path := tmp_path / "new.csv").write_text("km;kind;prediction\n950;b;1\n")
    out = tmp_path / "p.csv"
    done = call("predict", freight, path, "--keep", "prediction", "--out", out, status=2)
    assert "--keep prediction: the output has a column of that name" in done.stderr


def test_keeping_columns_in_an_array_is_refused(freight, tmp_path):
    done = call("predict", freight, "a.csv", "--keep", "km", "--out", tmp_path / "p.npy", status=2)
    assert "--keep needs a table" in done.stderr


def test_keeping_columns_of_a_dataset_is_refused(freight, tmp_path):
    done = call("predict", freight, "a.zarr", "--keep", "km", "--out", tmp_path / "p.csv", status=2)
    assert "--keep copies columns of CSV or Parquet files" in done.stderr


@pytest.mark.filterwarnings("default")
def test_a_mismatch_is_an_error_without_a_file_or_one_warning(freight, tmp_path):
    for number in range(3):
        (tmp_path / f"{number}.csv").write_text("km;kind\n" + "5;NEW\n" * 2)
    line = "predict", freight, tmp_path / "?.csv", "--out", tmp_path / "out.csv"
    error = call(*line, status=1).stderr
    assert "'kind': only unseen" in error
    assert "accept it with --on-mismatch warn" in error
    assert not (tmp_path / "out.csv").exists()
    assert call(*line, "--on-mismatch", "warn").stderr.count("'kind': only unseen") == 1


@pytest.mark.exhaustive
@pytest.mark.filterwarnings("default")
def test_the_advice_on_columns_works_as_options(tmp_path):
    days = [f"{day:02}/{month:02}/2024" for day in range(2, 8) for month in range(1, 11)]
    table = pd.DataFrame({"day": days, "kind": ["a", "b"] * 30, "cost": [1.5, 2.5] * 30})
    table.to_csv(tmp_path / "old.csv", index=False)
    table.assign(kind="NEW").to_csv(tmp_path / "new.csv", index=False)
    fit = "fit", tmp_path / "old.csv", "--target", "cost", "--model", tmp_path / "model"
    assert "--encode day=drop" in call(*fit, status=1).stderr
    call(*fit, "--encode", "day=drop", "--estimator", "ridge")
    test_set = tmp_path / "model", tmp_path / "new.csv", "--target", "cost"
    for line in (["evaluate", *test_set], ["report", *test_set, "--out", tmp_path / "a.html"]):
        assert "--on-mismatch warn" in call(*line, status=1).stderr
        assert "only unseen" in call(*line, "--on-mismatch", "warn").stderr


@pytest.mark.slow
@pytest.mark.filterwarnings("default")
def test_a_vectorizer_in_a_branch_follows_the_options_of_its_model(tmp_path):
    table = pd.DataFrame({"kind": ["a", "b"] * 50, "km": np.linspace(0.0, 1.0, 100)})
    vectorizer = TableVectorizer(on_mismatch="raise")
    columns = make_column_transformer((vectorizer, ["kind", "km"]), (TableVectorizer(), []))
    model = make_pipeline(columns, Ridge()).fit(table, table["km"])
    # A partition without categories is not a batch without them.
    gappy = dd.from_pandas(table.assign(kind=table["kind"].where(table["km"] < 0.5)), npartitions=2)
    dml.write_report(model, tmp_path / "report.html", gappy, gappy["km"])
    dml.save(model, tmp_path / "model")
    table.assign(kind="NEW").to_csv(tmp_path / "new.csv", index=False)
    line = "predict", tmp_path / "model", tmp_path / "new.csv", "--out", tmp_path / "out.csv"
    call(*line, status=1)
    assert "only unseen" in call(*line, "--on-mismatch", "warn").stderr


@pytest.mark.slow(quick_cases=1)
@pytest.mark.parametrize("suffix", ["csv", "parquet"])
def test_kept_columns_of_csv_files_stay_as_they_are_written(freight, tmp_path, suffix):
    kept = {
        "position": ["1.1", "1.10", "1e3"],
        "room": ["07", "7", "10"],
        "big": ["9007199254740993", "", "123456789012345678901"],
        "day": ["13/04/2024", "1/5/2024", "NA"],
        "flag": ["true", "FALSE", "True"],
        "note": [" a ", "null", 'b,"c"'],
        "number": ["1", "0", "-30"],
    }
    (tmp_path / "in").mkdir()
    for row in range(3):
        pd.DataFrame(kept).assign(km=5, kind="a")[row : row + 1].to_csv(tmp_path / f"in/{row}.csv")
    out = tmp_path / f"out.{suffix}"
    call("predict", freight, tmp_path / "in", *(f"--keep={name}" for name in kept), "--out", out)
    if suffix == "csv":
        scored = pd.read_csv(out, dtype=str, na_filter=False)
    else:
        scored = pd.read_parquet(out).fillna({"big": ""})
        kept["number"] = [1, 0, -30]
    assert scored[[*kept]].to_dict("list") == kept


@pytest.mark.slow
def test_kept_columns_of_parquet_files_keep_their_types_and_values(freight, tmp_path):
    kept = pa.table(
        {
            "big": pa.array([None, 2**53 + 1, 2**64 - 1], pa.uint64()),
            "price": pa.array([None, Decimal("1.10"), Decimal("7.00")], pa.decimal128(20, 2)),
            "day": [None, date(2024, 4, 13), date(9999, 12, 31)],
            "at": pa.array([None, 1, 10**18 + 1], pa.timestamp("ns", "Europe/Rome")),
            "key": [None, b"\xff", b"a"],
            "tags": [None, [1, 2], []],
            "code": [None, "007", "NA"],
            "flag": [None, True, False],
        }
    )
    table = kept.append_column("km", [[1, 2, 3]])
    table = table.append_column("kind", pa.array(["a", "b", "a"]).dictionary_encode())
    (tmp_path / "in").mkdir()
    pq.write_table(table[:1], tmp_path / "in/0.parquet")
    pq.write_table(table[1:], tmp_path / "in/1.parquet")
    line = "predict", freight, tmp_path / "in", *(f"--keep={name}" for name in table.column_names)
    call(*line, "--out", tmp_path / "out.parquet")
    scored = pq.read_table(tmp_path / "out.parquet")
    assert scored.select(kept.column_names).cast(kept.schema).equals(kept)
    assert scored.schema.types[:6] == kept.schema.types[:6]
    assert pd.read_parquet(tmp_path / "out.parquet")["big"][1] == 2**53 + 1
    call(*line, "--out", tmp_path / "out.csv")
    row = pd.read_csv(tmp_path / "out.csv", dtype=str).iloc[1]
    expected = ["9007199254740993", "1.10", "2024-04-13", "007", "b"]
    assert row[["big", "price", "day", "code", "kind"]].tolist() == expected


def test_split_keeps_ids_that_look_like_numbers_as_text(tmp_path):
    ids = ["1.1", "1.10", "1.2", "1.20"]
    pd.DataFrame({"id": ids, "amount": 2.5}).to_csv(tmp_path / "all.csv", index=False)
    places = ["--train", tmp_path / "train", "--test", tmp_path / "test"]
    call("split", tmp_path / "all.csv", *places, "--as-text", "id")
    both = pd.concat([pd.read_parquet(place) for place in places[1::2]])
    assert sorted(both["id"]) == ids
    assert both["amount"].tolist() == [2.5] * 4


def test_split_does_not_write_into_an_existing_url(tmp_path):
    pd.DataFrame({"amount": range(8)}).to_csv(tmp_path / "all.csv", index=False)
    places = ["--train", (tmp_path / "train").as_uri(), "--test", (tmp_path / "test").as_uri()]
    call("split", tmp_path / "all.csv", *places)
    assert "exists" in call("split", tmp_path / "all.csv", *places, status=1).stderr


@pytest.mark.slow
def test_fit_takes_encodings_and_weights(tmp_path, orders):
    table = orders.assign(shop=orders.index % 401, count=orders.index % 3)
    table.to_csv(tmp_path / "a.csv", index=False)
    fit = ["fit", tmp_path / "a.csv", "--target", "returned", "--model", tmp_path / "model"]
    assert "COLUMN=KIND" in call(*fit, "--encode", "shop=ids", status=2).stderr
    for option in ("--categorical", "--sample-weight"):
        assert f"{option} shops" in call(*fit, option, "shops", status=2).stderr
    options = ["--categorical", "shop", "--encode", "order_id=drop", "--sample-weight", "count"]
    encodings = call_json(*fit, *options)["encodings"]
    assert [encodings.get(name) for name in ("shop", "order_id", "count")] == [
        "target",
        "drop",
        None,
    ]
    assert "shop.weighted_target_mean" in dml.load_model(tmp_path / "model")[-1].feature_names_in_


@pytest.mark.slow
def test_a_dropped_column_can_decide_the_folds(tmp_path, orders):
    orders.assign(session=orders.index // 4).to_csv(tmp_path / "a.csv", index=False)
    fit = ["fit", tmp_path / "a.csv", "--target", "returned", "--model", tmp_path / "model"]
    refusal = call(*fit, "--drop=session", "--fold-by=session", "--categorical=session", status=2)
    assert "--drop and --categorical both name 'session'" in refusal.stderr
    call(*fit, "--drop=session", "--fold-by=session", "--encode=merchant=target")
    model = dml.load_model(tmp_path / "model")
    assert "folds by 'session'" in model[0].describe()["reason"]["merchant"]
    assert len(model.predict(orders)) == N_ROWS


def test_a_target_of_prices_is_not_taken_for_classes(tmp_path):
    (tmp_path / "a.csv").write_text("size,price\n1,$272.00\n2,$301.50\n3,$99.00\n")
    options = ["--target=price", "--estimator=ridge", "--model", tmp_path / "model"]
    message = call("fit", tmp_path / "a.csv", *options, status=1).stderr
    assert "without a unit" in message
    assert "classifier" not in message
