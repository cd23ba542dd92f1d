"""The steps of nested pipelines."""

from __future__ import annotations

from types import SimpleNamespace

from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import MinMaxScaler, StandardScaler

from dask_dml._utils.pipelines import flatten_pipeline, iter_steps


def test_nested_pipelines_are_flattened_without_their_placeholders():
    first = MinMaxScaler()
    last = StandardScaler()
    pipeline = make_pipeline(make_pipeline("passthrough", first), None, last)
    assert flatten_pipeline(pipeline) == [first, last]
    assert flatten_pipeline("drop") == []


def test_only_the_steps_of_a_fitted_model_look_inside_a_search():
    first = MinMaxScaler()
    best = StandardScaler()
    search = SimpleNamespace(best_estimator_=make_pipeline(best))
    assert [*iter_steps(make_pipeline(first, search))] == [first, best]
    assert flatten_pipeline(make_pipeline(first, search)) == [first, search]
