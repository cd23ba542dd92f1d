"""Transformers on many columns or categories: scikit-learn's results, without Python for each."""

from __future__ import annotations

import cProfile
import pstats
import warnings

import cloudpickle
import dask
import dask.array as da
import dask.dataframe as dd
import numpy as np
import pandas as pd
import pytest
import sklearn.preprocessing
from dask.callbacks import Callback
from sklearn.base import clone
from sklearn.pipeline import make_pipeline

from dask_dml._data.encoding import summaries
from dask_dml.impute import SimpleImputer
from dask_dml.preprocessing import (
    MinMaxScaler,
    OneHotEncoder,
    OrdinalEncoder,
    RobustScaler,
    StandardScaler,
    TargetEncoder,
)

NUMERIC_STEPS = [
    StandardScaler(),
    MinMaxScaler(),
    RobustScaler(unit_variance=True),
    *(SimpleImputer(strategy=each) for each in ("mean", "median", "most_frequent", "constant")),
]


def count_calls(function, *arguments):
    with dask.config.set(scheduler="synchronous"), cProfile.Profile() as profile:
        function(*arguments)
    return pstats.Stats(profile).total_calls


def draw_field(n_rows, n_columns):
    values = np.random.default_rng(0).normal(size=(n_rows, n_columns)).round(2)
    return np.where(values > 1.5, np.nan, values)


@pytest.mark.slow
@pytest.mark.parametrize("step", NUMERIC_STEPS, ids=repr)
def test_a_column_of_a_block_takes_few_calls(step):
    def count(n_columns):
        X = da.from_array(draw_field(40, n_columns), chunks=(10, -1))
        fitted = clone(step)
        return np.array([count_calls(fitted.fit, X), count_calls(fitted.transform(X).compute)])

    count(3)  # The first call imports modules.
    fitting, transforming = (count(400) - count(100)) / (300 * 4)
    assert fitting < 30  # Most are Dask's, which builds an empty frame once.
    assert transforming < 5


@pytest.mark.slow
@pytest.mark.parametrize("step", NUMERIC_STEPS, ids=repr)
def test_interleaved_kinds_of_numbers_are_learned_as_in_memory(step):
    table = pd.DataFrame(draw_field(300, 8), columns=[*"abcdefgh"])
    table["a"] = table["a"].round()
    table["c"] = np.arange(300) % 7
    table["d"] = table["d"] > 0
    table["e"] = table["e"].astype(np.float32)
    table["f"] = np.arange(300, dtype=np.int16) % 290
    table["h"] = 0.1
    result = clone(step).fit_transform(dd.from_pandas(table, npartitions=3)).compute()
    np.testing.assert_allclose(result, clone(step).fit_transform(table), atol=1e-12)


@pytest.mark.slow
@pytest.mark.parametrize("later", [RobustScaler(), SimpleImputer(strategy="median")], ids=repr)
@pytest.mark.parametrize("n_sampled", [10, 300])
def test_quantiles_do_not_depend_on_the_sample_of_an_earlier_step(monkeypatch, later, n_sampled):
    monkeypatch.setattr(summaries, "_SAMPLE_VALUES", 5 * n_sampled)
    values = draw_field(300, 5)
    reads = []
    X = da.from_array(values).map_blocks(lambda rows: reads.append(1) or rows, meta=values[:0])
    steps = make_pipeline(StandardScaler(), clone(later)).fit(X)
    assert len(reads) == len(steps)
    expected = clone(steps).fit_transform(values)
    np.testing.assert_allclose(steps.transform(values), expected, atol=1e-12)


@pytest.mark.slow
@pytest.mark.parametrize(
    "step",
    [
        OneHotEncoder(handle_unknown="ignore"),
        OrdinalEncoder(handle_unknown="use_encoded_value", unknown_value=-1),
        TargetEncoder(),
    ],
    ids=lambda step: type(step).__name__,
)
def test_many_categories_are_sent_once_and_take_no_call_each(step):
    table = pd.DataFrame({"id": [f"id{i}" for i in range(100_000)]})
    fitted = clone(step).fit(table, np.arange(len(table)) % 2)
    result = fitted.transform(dd.from_pandas(table[:900], npartitions=3))
    sizes = [len(cloudpickle.dumps(task)) for task in dict(result.__dask_graph__()).values()]
    assert sum(size > len(table) for size in sizes) == 1
    assert count_calls(result.compute) < len(table)


def observe(transform):
    """Return the result, and the messages of its error or warnings."""
    with warnings.catch_warnings(record=True, action="always") as caught:
        try:
            result = transform()
        except ValueError as error:
            return [], [str(error)]
    dense = result.toarray() if hasattr(result, "toarray") else np.asarray(result)
    return dense, [str(each.message) for each in caught]


@pytest.mark.slow
@pytest.mark.parametrize(
    "step",
    [
        OneHotEncoder(),
        OneHotEncoder(handle_unknown="ignore", drop="first", sparse_output=False, dtype=np.int8),
        OneHotEncoder(handle_unknown="warn", min_frequency=2),
        OneHotEncoder(handle_unknown="infrequent_if_exist", min_frequency=2, drop="if_binary"),
        OrdinalEncoder(encoded_missing_value=-2),
        OrdinalEncoder(handle_unknown="use_encoded_value", unknown_value=-1, min_frequency=2),
    ],
)
def test_unknown_values_give_the_results_and_messages_of_scikit_learn(step):
    table = pd.DataFrame({"text": [*"aabc", None], "x": [0.5, 0.5, 1, 2, 3], "same": True})
    ours = clone(step).fit(dd.from_pandas(table, npartitions=2))
    theirs = getattr(sklearn.preprocessing, type(step).__name__)(**step.get_params()).fit(table)
    changes = [{}, {"text": [*"azbzc"]}, {"x": [1, 9, 8, np.nan, 2]}, {"x": [1, 9, np.inf, 1, 1]}]
    for change in [*changes, {"same": False}]:
        new = table.assign(**change)
        result = observe(ours.transform(dd.from_pandas(new, npartitions=1)).compute)
        np.testing.assert_equal(result, observe(lambda new=new: theirs.transform(new)))


def test_no_task_returns_a_wide_frame_for_dask_to_measure():
    results = []
    with Callback(posttask=lambda key, result, *_: results.append(type(result))):
        StandardScaler().fit(da.ones((6, 1_500), chunks=(2, -1)))
    assert results
    assert pd.DataFrame not in results
