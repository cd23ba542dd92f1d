"""Commands read only the rows that --filter selects."""

import numpy as np
import pandas as pd
import pytest
from deltalake import write_deltalake
from sklearn.pipeline import make_pipeline
from support.commands import call, call_json

import dask_dml as dml
from dask_dml.errors import IncompatibleError
from dask_dml.linear_model import LogisticRegression
from dask_dml.preprocessing import TableVectorizer

ROWS = pd.DataFrame(
    {
        "id": [f"{number:05}" for number in range(300)],
        "day": pd.date_range("2027-01-01", periods=3).date.repeat(100),
        "shop": [2, 9, 10, 11] * 75,
        "amount": np.random.default_rng(0).normal(size=300),
        "late": [0, 1, 1] * 100,
    }
)


@pytest.fixture
def model(tmp_path, monkeypatch):
    """Write the table in each format, and a model, to the working directory."""
    monkeypatch.chdir(tmp_path)
    ROWS.to_parquet("hive", partition_cols=["day"])
    ROWS.to_csv("rows.csv", index=False)
    write_deltalake("delta", ROWS, partition_by=["day"])
    pipeline = make_pipeline(TableVectorizer(encodings={"shop": "category"}), LogisticRegression())
    dml.save(pipeline.fit(ROWS[["shop", "amount"]], ROWS["late"]), "model.zip")
    return pipeline


@pytest.mark.slow(ci_cases=3)
@pytest.mark.parametrize("source", ["hive", "rows.csv", "delta"])
def test_a_day_is_scored_again_without_duplicates(model, source):
    for day in ("2027-01-02", "2027-01-03", "2027-01-03"):
        call(
            "predict", "model.zip", source, "--filter", f"day={day}", "--filter", "shop >= 10",
            "--keep", "id", "--proba", "--out", f"scores-{day}.parquet", "--overwrite",
        )  # fmt: skip
    scores = dml.read_frame("scores-*.parquet").compute()
    expected = ROWS[100:].query("shop >= 10")
    assert scores["id"].tolist() == expected["id"].tolist()
    probabilities = model.predict_proba(expected[["shop", "amount"]])
    np.testing.assert_allclose(scores["proba_1"], probabilities[:, 1], rtol=1e-6)


@pytest.mark.slow(quick_cases=1, ci_cases=3)
@pytest.mark.parametrize(
    "line",
    [
        "predict model.zip hive --out out.csv",
        "fit hive --target late --drop id --model out.zip",
        "evaluate model.zip delta --target late",
        "report model.zip hive --target late --out out.html",
        "split delta --train out --test test",
        "ingest rows.csv out.zarr --target late --drop id --drop day",
        "profile rows.csv",
        "compare hive delta",
        "export model.zip out.sql --dialect sqlite --table t --check hive",
    ],
    ids=lambda line: line.split()[0],
)
def test_each_command_filters_and_says_if_nothing_matches(model, tmp_path, line):
    refused = call(*line.split(), "--filter", "day>2030-01-01", status=1)
    assert "no rows" in refused.stderr
    assert "day > '2030-01-01'" in refused.stderr
    assert not list(tmp_path.glob("out*"))
    result = call_json(*line.split(), "--filter", "day>='2027-01-02'")
    counts = [result[key] for key in ("n_rows", "train_rows", "test_rows") if key in result]
    assert not counts or sum(counts) == 200


@pytest.mark.parametrize("condition", ["day", "day=", "=3", "day<>3", "day>=", "a!=b and c>1"])
def test_a_malformed_condition_is_a_usage_error(condition):
    assert condition in call("profile", "rows.csv", "--filter", condition, status=2).stderr


def test_a_dataset_cannot_be_filtered(stores):
    for words in (["profile"], ["evaluate", stores / "two-model.zarr"]):
        refused = call(*words, stores / "two.zarr", "--filter", "a>0", status=2)
        assert "--filter is for files" in refused.stderr


@pytest.mark.slow
def test_a_checkpoint_of_another_filter_or_version_is_another_fits(model):
    def fit(day, version):
        table = dml.read_frame("delta", filters=[("day", "==", day)], version=version)
        LogisticRegression(checkpoint="checkpoint").fit(table[["amount"]], table["late"])

    write_deltalake("delta", ROWS.assign(amount=-ROWS["amount"]), mode="overwrite")
    fit("2027-01-01", version=0)
    for day, version in [("2027-01-02", 0), ("2027-01-01", 1)]:
        with pytest.raises(IncompatibleError, match="another fit"):
            fit(day, version)
