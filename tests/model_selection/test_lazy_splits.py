"""Splits and folds of lazy rows, for which the driver holds only counts."""

from __future__ import annotations

import tracemalloc

import dask.array as da
import dask.dataframe as dd
import numpy as np
import pandas as pd
import pytest
import scipy.stats
import sklearn.model_selection
from sklearn.model_selection import KFold, StratifiedKFold, TimeSeriesSplit
from sklearn.pipeline import make_pipeline

from dask_dml import compare_models, write_dataset
from dask_dml._data.collections.selection import Cells, Selection, _select_positions
from dask_dml.errors import DataError, DataWarning
from dask_dml.linear_model import LogisticRegression
from dask_dml.model_selection import (
    GridSearchCV,
    HalvingRandomSearchCV,
    HyperbandSearchCV,
    _thresholds,
    cross_validate,
    train_test_split,
)
from dask_dml.model_selection._lazy_folds import resolve_lazy_cv
from dask_dml.preprocessing import MinMaxScaler

CHUNKS = ((70, 0, 1, 129, 100),)
ROWS = np.arange(300)
LAZY_ROWS = da.from_array(ROWS, CHUNKS)


def test_a_seed_keeps_its_rows_and_every_order_is_equally_likely():
    labels = np.repeat([0, 1], [36, 4])
    shares = np.array([[30, 4, 2], [3, 1, 0]])
    n_seeds = 400
    places_of_rare = np.zeros(33)
    for seed in range(n_seeds):
        train = _select_positions(shares, np.array([True, False, False]), (seed, 1), labels)
        test = _select_positions(shares, np.array([False, True, False]), (seed, 1), labels)
        rows = np.random.default_rng((seed, 1)).permutation(len(labels))
        common, rare = rows[labels[rows] == 0], rows[labels[rows] == 1]
        assert sorted(train) == sorted([*common[:30], *rare[:3]])
        assert sorted(test) == sorted([*common[30:34], *rare[3:]])
        places_of_rare += labels[train]
    assert scipy.stats.chisquare(places_of_rare).pvalue > 0.01


def test_billions_of_rows_are_split_exactly():
    train, test = train_test_split(da.zeros(5 * 10**9, chunks=10**8), test_size=0.1)
    assert (len(train), len(test)) == (45 * 10**8, 5 * 10**8)


def test_a_chunk_has_the_share_that_it_would_have_of_a_uniform_sample():
    cells = Cells.of_rows([4, 0, 7, 9])
    found = np.bincount([cells.draw([[10]], seed)[0, 0] for seed in range(400)])
    expected = 400 * scipy.stats.hypergeom(20, 4, 10).pmf(range(5))
    assert scipy.stats.chisquare(found, expected).pvalue > 0.01


@pytest.mark.parametrize("rule", ["stratify", "groups"])
@pytest.mark.parametrize("sizes", [{}, {"train_size": 0.4, "test_size": 20}])
def test_sets_have_the_sizes_that_they_have_in_memory(rule, sizes):
    key = ROWS % (5 if rule == "stratify" else 60)
    lazy = train_test_split(LAZY_ROWS, **{rule: da.from_array(key, 110)}, **sizes)
    train, test = da.compute(*lazy)
    expected = train_test_split(ROWS, **{rule: key}, **sizes)
    assert len({*train, *test}) == sum(map(len, lazy))
    for found, rows in zip((train, test), expected, strict=True):
        assert [*pd.Series(key[found]).value_counts()] == [*pd.Series(key[rows]).value_counts()]


def test_groups_that_are_too_many_to_count_stay_together(monkeypatch):
    monkeypatch.setattr(_thresholds, "_MAX_COUNTED_GROUPS", 20)
    groups = LAZY_ROWS % 150
    train, test = da.compute(
        *train_test_split(groups, groups=groups, test_size=0.5, random_state=0)
    )
    assert not {*train} & {*test}
    assert len(test) == 300 - len(train) == pytest.approx(150, abs=40)


@pytest.mark.slow(quick_cases=1)
@pytest.mark.parametrize("n_times", [40, 3, 10_000])
@pytest.mark.parametrize("sizes", [{"test_size": 0.3}, {"train_size": 0.05, "test_size": 0.4}])
def test_coarse_histograms_find_the_exact_times(monkeypatch, n_times, sizes):
    times = np.random.default_rng(0).integers(n_times, size=300).astype("M8[s]")
    times[::11] = "NaT"
    frame = dd.from_pandas(pd.DataFrame({"at": times}), npartitions=3)
    expected = [len(part) for part in train_test_split(frame, time="at", **sizes)]
    monkeypatch.setattr(_thresholds, "_CHUNK_QUANTILES", (4, 4))
    assert [len(part) for part in train_test_split(frame, time="at", **sizes)] == expected
    lazy = train_test_split(LAZY_ROWS, time=da.from_array(times, 110), **sizes)
    np.testing.assert_equal(da.compute(*lazy), train_test_split(ROWS, time=times, **sizes))


def test_frames_with_a_number_of_test_rows_stay_aligned():
    frame = dd.from_pandas(pd.DataFrame({"x": ROWS, "y": ROWS % 3}, ROWS * 0), 3, sort=False)
    _, X, _, y = train_test_split(frame[["x"]], frame["y"], stratify=frame["y"], test_size=30)
    test = X.assign(y=y).compute()
    assert [*test["x"] % 3] == [*test["y"]]
    assert [*test["y"].value_counts()] == [10, 10, 10]


def test_wide_rows_keep_their_chunks_beside_a_column_in_one_chunk():
    X = da.from_array(np.column_stack([ROWS, ROWS]), (100, -1))
    ids, _, X_train, _ = train_test_split(da.from_array(ROWS, -1), X)
    assert X_train.numblocks[0] == 3
    np.testing.assert_array_equal(X_train[:, 0], ids)


def test_a_series_follows_partitions_that_differ_from_its_own():
    wide = dd.from_dask_array(da.stack([LAZY_ROWS, LAZY_ROWS], axis=1))
    narrow = dd.from_dask_array(da.from_array(ROWS, ((0, 70, 100, 0, 5, 125, 0),)))
    column, _, table, _ = train_test_split(narrow, wide, test_size=30)
    assert column.compute().tolist() == table[0].compute().tolist()


def test_measurements_are_refused_as_strata_but_ratings_are_not():
    values = da.random.default_rng(0).random(4_000, chunks=2_000)
    with pytest.raises(DataError, match="one chunk has 2,000 different fractional values"):
        train_test_split(values, stratify=values)
    _, test = train_test_split(values, stratify=(10 * values).round() / 2)
    assert len(test) == 1_000


@pytest.mark.fresh_process
def test_many_folds_of_many_classes_take_less_memory_than_the_labels():
    y = da.random.default_rng(0).integers(500, size=1_000_000, chunks=10_000)
    resolve_lazy_cv(2, LogisticRegression(), y[:, None], y, None)  # for the imports
    tracemalloc.start()
    try:
        splits = resolve_lazy_cv(10, LogisticRegression(), y[:, None], y, None)
        held_bytes, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert len(splits) == 10
    assert held_bytes < y.nbytes


def test_labels_that_change_after_the_split_are_refused():
    labels = ROWS % 2
    train, _ = train_test_split(LAZY_ROWS, stratify=LAZY_ROWS.map_blocks(lambda rows: labels[rows]))
    labels[:9] = 0
    with pytest.raises(DataError, match=r"other values.*persist"):
        train.compute()


FEATURES = np.random.default_rng(0).normal(size=(300, 2))
LABELS = np.array(["b", "c", "a"])[np.digitize(FEATURES[:, 0] + np.sin(ROWS), [-1, 0.2])]
WEIGHTS = 1.0 + ROWS % 4
SPLITTERS = [
    3,
    KFold(7),
    StratifiedKFold(4),
    TimeSeriesSplit(3),
    TimeSeriesSplit(3, max_train_size=90, test_size=40, gap=5),
]


@pytest.mark.parametrize("cv", SPLITTERS, ids=str)
def test_folds_are_scikit_learns(cv):
    found = resolve_lazy_cv(cv, LogisticRegression(), LAZY_ROWS, da.from_array(LABELS, 110), None)
    expected = sklearn.model_selection.check_cv(cv, LABELS, classifier=True).split(ROWS, LABELS)
    np.testing.assert_equal([list(map(np.asarray, split)) for split in found], list(expected))


@pytest.fixture(params=["array", "frame", "dataset"])
def lazy(request, tmp_path, monkeypatch):
    """X, y and weights, whose indices and values scikit-learn cannot load."""
    X = da.from_array(FEATURES, (*CHUNKS, 1))
    y = da.from_array(LABELS, 110)
    if request.param == "frame":
        X = dd.from_pandas(pd.DataFrame(FEATURES, columns=["p", "q"]), npartitions=3)
        y = dd.from_pandas(pd.Series(LABELS), npartitions=2)
    elif request.param == "dataset":
        X = write_dataset(tmp_path / "rows.zarr", FEATURES, LABELS)
        y = None
    for cls in (Selection, da.Array, dd.Series):
        monkeypatch.setattr(cls, "__array__", lambda *_, **__: pytest.fail("rows were gathered"))
    return X, y, da.from_array(WEIGHTS, 200)


@pytest.mark.pairwise
@pytest.mark.slow(quick_cases=1)
@pytest.mark.parametrize("cv", SPLITTERS[:1] + SPLITTERS[3:], ids=str)
@pytest.mark.parametrize("options", [{}, {"scoring": "f1_macro"}, {"return_train_score": True}])
def test_a_weighted_search_has_the_scores_that_it_has_in_memory(lazy, cv, options):
    X, y, weights = lazy
    arguments = {"estimator": LogisticRegression(), "param_grid": {"C": [0.01, 1.0]}, "cv": cv}
    found = GridSearchCV(**arguments, **options).fit(X, y, sample_weight=weights)
    expected = sklearn.model_selection.GridSearchCV(**arguments, **options)
    expected.fit(FEATURES, LABELS, sample_weight=WEIGHTS)
    scores = [pd.DataFrame(each.cv_results_).filter(like="split") for each in (found, expected)]
    np.testing.assert_allclose(*scores)


@pytest.mark.pairwise
@pytest.mark.slow
@pytest.mark.parametrize(
    ("search", "options"),
    [
        (HalvingRandomSearchCV, {"factor": 20, "n_candidates": 2, "min_resources": "exhaust"}),
        (HyperbandSearchCV, {"max_iter": 2, "aggressiveness": 2}),
    ],
)
def test_halving_samples_the_folds_on_the_workers(lazy, search, options):
    model = make_pipeline(MinMaxScaler(), LogisticRegression())
    grid = {"logisticregression__C": [1e-6, 100.0]}
    fitted = search(model, grid, cv=2, random_state=0, **options).fit(*lazy[:2])
    assert fitted.best_params_ == {"logisticregression__C": 100.0}


def test_a_comparison_ignores_the_same_unknown_classes_as_in_memory():
    y = np.where(ROWS == 200, "rare", LABELS)
    losses = []
    for data in [(FEATURES, y), (da.from_array(FEATURES, 110), da.from_array(y, 110))]:
        with pytest.warns(DataWarning, match=r"1 of \['rare'\]"):
            table = compare_models({"linear": LogisticRegression()}, *data, cv=KFold(2))
        losses.append(table["log_loss"])
    np.testing.assert_allclose(*losses, rtol=1e-4)


def test_indices_are_listed_on_request():
    X = da.from_array(FEATURES, 110)
    found = cross_validate(LogisticRegression(), X, LABELS, cv=KFold(2), return_indices=True)
    assert found["indices"]["test"][1].tolist() == [*range(150, 300)]


@pytest.mark.parametrize("test_size", [0.25, 0.5, 0.1, 30])
def test_the_last_rows_begin_in_the_first_partition_of_their_frame(test_size):
    rows = pd.DataFrame({"a": range(400)})
    table = dd.from_pandas(rows, npartitions=4)
    _, X_test, _, y_test = train_test_split(table, table["a"], test_size=test_size, shuffle=False)
    _, expected = train_test_split(rows, test_size=test_size, shuffle=False)
    pd.testing.assert_frame_equal(X_test.head(), expected.head())
    pd.testing.assert_frame_equal(X_test.assign(a=y_test).compute(), expected)
