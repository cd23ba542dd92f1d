"""Every transformer can be a branch of `ColumnTransformer`, with the results it has in memory."""

from __future__ import annotations

import dask.array as da
import dask.dataframe as dd
import numpy as np
import pandas as pd
import pytest
import sklearn.compose
import sklearn.feature_extraction.text
import sklearn.preprocessing
from scipy.sparse import issparse
from sklearn.base import clone
from sklearn.pipeline import make_pipeline
from support.tables import count_reads

import dask_dml as dml
from dask_dml.cluster import KMeans
from dask_dml.compose import make_column_selector, make_column_transformer
from dask_dml.decomposition import PCA, TruncatedSVD
from dask_dml.errors import DataError, IncompatibleError
from dask_dml.feature_extraction.text import (
    CountVectorizer,
    HashingVectorizer,
    TfidfTransformer,
    TfidfVectorizer,
)
from dask_dml.impute import SimpleImputer
from dask_dml.linear_model import LogisticRegression
from dask_dml.preprocessing import (
    BlockTransformer,
    Categorizer,
    DummyEncoder,
    OneHotEncoder,
    StandardScaler,
    TableVectorizer,
    TargetEncoder,
)


def make_tickets(n=120):
    rng = np.random.default_rng(0)
    words = rng.choice([f"word{i}" for i in range(60)], (n, 3))
    return pd.DataFrame(
        {
            "message": [None if i % 11 == 0 else " ".join(row) for i, row in enumerate(words)],
            "channel": rng.choice(["mail", "chat", "phone"], n),
            "price": rng.normal(10, 3, n),
            "hours": rng.exponential(2, n),
        },
        index=np.arange(n) // 2,
    )


TICKETS = make_tickets()
NUMBERS = ["price", "hours"]
SCALED = StandardScaler(), NUMBERS
ENCODED = OneHotEncoder(), ["channel"]
COLUMNS = {
    "words and categories": make_column_transformer(
        (TfidfVectorizer(), "message"), ENCODED, SCALED
    ),
    "few words": make_column_transformer((CountVectorizer(max_features=2), "message"), SCALED),
    "hashed words": make_column_transformer(
        (HashingVectorizer(), "message"), ("drop", ["channel"]), remainder="passthrough"
    ),
    "imputed text": make_column_transformer(
        (
            make_pipeline(
                SimpleImputer(strategy="constant"), CountVectorizer(), TfidfTransformer()
            ),
            ["message"],
        ),
        SCALED,
    ).set_params(transformer_weights={"pipeline": 2.0}),
    "topics": make_column_transformer(
        (make_pipeline(TfidfVectorizer(), TruncatedSVD(2), StandardScaler()), "message"), ENCODED
    ),
    "table": make_column_transformer((TableVectorizer(), ["channel", "price"]), (PCA(1), NUMBERS)),
    "nested": make_column_transformer(
        (
            make_column_transformer(
                (TfidfVectorizer(), "message"),
                (StandardScaler(), make_column_selector(dtype_include="float")),
            ),
            ["message", "price"],
        ),
        ENCODED,
        remainder=PCA(),
    ),
    "dummies and distances": make_column_transformer(
        (make_pipeline(Categorizer(), DummyEncoder()), ["channel"]),
        (KMeans(2, init=[[5, 1], [15, 1]], n_init=1), NUMBERS),
    ),
}


def with_empty_partition(table):
    parts = [table.iloc[:50], table.iloc[:0], table.iloc[50:]]
    return dd.from_map(lambda part: part, parts, meta=table.iloc[:0])


def assert_same(rows, expected):
    rows = rows.compute() if hasattr(rows, "compute") else rows
    if hasattr(expected, "codes"):
        rows = rows.toarray()
        expected = expected.toarray()
    assert issparse(rows) == issparse(expected)
    assert rows.shape == expected.shape
    if issparse(rows):
        assert abs(rows - expected).max() < 1e-6
    else:
        np.testing.assert_allclose(np.asarray(rows, float), np.asarray(expected, float), atol=1e-6)
    assert [*getattr(rows, "columns", ())] == [*getattr(expected, "columns", ())]


@pytest.mark.slow
@pytest.mark.parametrize("name", COLUMNS)
def test_dask_frames_give_what_the_table_in_memory_gives(name, tmp_path):
    frame = with_empty_partition(TICKETS)
    lazy = clone(COLUMNS[name])
    local = clone(COLUMNS[name])
    expected = local.fit_transform(TICKETS)
    assert_same(lazy.fit_transform(frame), expected)
    assert lazy.sparse_output_ == local.sparse_output_
    dml.save(lazy, tmp_path / "columns.zarr")
    loaded = dml.load_model(tmp_path / "columns.zarr")
    assert_same(loaded.transform(frame), expected)
    assert_same(loaded.transform(TICKETS), expected)
    assert_same(clone(loaded).fit_transform(TICKETS), expected)
    if name != "hashed words":  # as in scikit-learn, they have no names
        assert [*loaded.get_feature_names_out()] == [*local.get_feature_names_out()]


def test_words_beside_categories_are_those_of_scikit_learn():
    table = TICKETS.fillna("")
    theirs = sklearn.compose.make_column_transformer(
        (sklearn.feature_extraction.text.TfidfVectorizer(), "message"),
        (sklearn.preprocessing.OneHotEncoder(), ["channel"]),
        (sklearn.preprocessing.StandardScaler(), NUMBERS),
    )
    mine = clone(COLUMNS["words and categories"])
    assert_same(mine.fit_transform(table), theirs.fit_transform(table))
    assert [*mine.get_feature_names_out()] == [*theirs.get_feature_names_out()]
    # Transformers of other libraries that were fitted in memory take one partition at a time.
    mixed = make_column_transformer(*(each[1:] for each in theirs.transformers)).fit(table)
    assert_same(mixed.transform(with_empty_partition(table)), theirs.transform(table))


@pytest.mark.slow
def test_all_branches_learn_in_one_pass():
    frame, reads = count_reads(TICKETS.assign(late=TICKETS["hours"] > 2))
    columns = make_column_transformer(
        (COLUMNS["words and categories"], [*TICKETS]),
        (TableVectorizer(), ["channel", "hours"]),
        (TargetEncoder(), ["channel"]),
    )
    columns.fit(frame[[*TICKETS]], frame["late"])
    assert sorted(reads) == [0, 1, 2, 3]
    model = make_pipeline(columns, LogisticRegression()).fit(frame[[*TICKETS]], frame["late"])
    assert len(reads) == 4 + 4 + 4 + 1  # one partition tells the size of sparse rows
    assert not hasattr(model[-1], "feature_names_in_")  # sparse matrices in memory have none
    assert model.score(TICKETS, TICKETS["hours"] > 2) > 0.9


def test_columns_that_are_no_numbers_keep_their_types():
    table = TICKETS.astype({"channel": "category"})
    columns = make_column_transformer(SCALED, remainder="passthrough")
    expected = columns.fit_transform(table)
    assert expected["remainder__channel"].dtype == "category"
    rows = columns.fit_transform(with_empty_partition(table))
    pd.testing.assert_frame_equal(rows.compute(), expected, check_dtype=False)
    assert [dtype.kind for dtype in rows.dtypes] == [*"ffOO"]
    words = make_column_transformer((TfidfVectorizer(), "message"), remainder="passthrough")
    with pytest.raises(DataError, match=r"not numeric: 'channel'"):
        words.fit(with_empty_partition(TICKETS))


def test_arrays_take_models_and_functions():
    values = TICKETS[NUMBERS].to_numpy()
    columns = make_column_transformer((PCA(1), [0, 1]), (BlockTransformer(np.log1p), [1]))
    rows = columns.fit_transform(da.from_array(values, chunks=(50, 1)))
    assert rows.chunks == ((50, 50, 20), (2,))
    assert_same(rows, columns.fit_transform(values))


def test_a_branch_that_could_not_be_loaded_is_not_saved(tmp_path):
    columns = make_column_transformer((sklearn.preprocessing.MaxAbsScaler(), NUMBERS))
    with pytest.raises(IncompatibleError, match="MaxAbsScaler cannot be saved"):
        dml.save(columns.fit(TICKETS), tmp_path / "columns.zarr")


def test_a_table_vectorizer_warns_once_for_all_partitions():
    vectorizer = TableVectorizer(on_mismatch="warn")
    columns = make_column_transformer((vectorizer, ["channel"]), SCALED).fit(TICKETS)
    with pytest.warns(UserWarning, match="channel") as caught:
        columns.transform(with_empty_partition(TICKETS.assign(channel="fax"))).compute()
    assert len(caught) == 1


@pytest.mark.slow
@pytest.mark.parametrize("is_lazy", [True, False])
def test_cross_fitted_branches_keep_their_rows_if_dask_fuses_files(is_lazy, tmp_path):
    rng = np.random.default_rng(0)
    table = pd.DataFrame({"id": rng.integers(0, 150, 600), "y": rng.integers(0, 2, 600)})
    table = table.assign(row=np.arange(600.0), **{f"unused{j}": rng.random(600) for j in range(12)})
    dd.from_pandas(table, npartitions=6).to_parquet(tmp_path, write_index=False)
    frame = dd.read_parquet(tmp_path)
    columns = make_column_transformer((TargetEncoder(), ["id"]), ("passthrough", ["row"]))
    rows = columns.fit_transform(frame, frame["y"] if is_lazy else table["y"]).compute().to_numpy()
    np.testing.assert_array_equal(rows[:, 1], table["row"])
    assert abs(np.corrcoef(rows[:, 0], table["y"])[0, 1]) < 0.2


def test_integers_that_are_passed_through_keep_all_their_digits():
    table = pd.DataFrame({"a": np.arange(8.0), "id": np.arange(8) + 2**60 + 1})
    columns = make_column_transformer((StandardScaler(), ["a"]), remainder="passthrough")
    lazy = columns.fit_transform(dd.from_pandas(table, npartitions=2)).compute()
    for features in (lazy, columns.fit_transform(table)):
        assert features["remainder__id"].tolist() == table["id"].tolist()


def test_a_vectorizer_in_a_branch_takes_arrays_in_memory_and_lazy_ones():
    X = np.random.default_rng(0).normal(size=(40, 3))
    lazy = da.from_array(X, chunks=20)
    columns = make_column_transformer((TableVectorizer(), [1, 2]))
    expected = np.asarray(clone(columns).fit_transform(X))
    np.testing.assert_allclose(clone(columns).fit(lazy).transform(X), expected, atol=1e-6)
    np.testing.assert_allclose(clone(columns).fit(X).transform(lazy), expected, atol=1e-6)
