"""Parties' data answers only queries that are declared aggregates, and takes no other way out."""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np
import pytest

import dask_dml as dml
from dask_dml import metrics
from dask_dml.cluster import KMeans
from dask_dml.cluster._lloyd import PartyAssignment
from dask_dml.core import Block, Query, ask
from dask_dml.decomposition import PCA
from dask_dml.errors import IncompatibleError
from dask_dml.linear_model import LogisticRegressionCV, RidgeCV
from dask_dml.naive_bayes import GaussianNB

X = np.random.default_rng(0).normal(size=(200, 3))
Y = np.arange(200) % 2


@pytest.fixture(scope="module")
def parties(tmp_path_factory):
    folder = tmp_path_factory.mktemp("parties")
    names = ["north", "south"]
    for name, rows in zip(names, (slice(100), slice(100, None)), strict=True):
        dml.write_dataset(folder / name, X[rows], Y[rows])
    return dml.open_dataset([folder / name for name in names], join="rows", owners=names)


@dataclass(frozen=True)
class Total(Query):
    is_aggregate = True

    def __call__(self, block):
        return block.X.sum(axis=0)


@dataclass(frozen=True)
class FirstRow(Total):
    def __call__(self, block):
        return block.X[0]


def test_a_query_must_be_declared_an_aggregate_by_its_own_class(parties):
    model = PCA().fit(X)
    np.testing.assert_allclose(ask(model, Total(), parties), X.sum(axis=0))
    np.testing.assert_array_equal(ask(model, FirstRow(), X), X[0])
    with pytest.raises(IncompatibleError, match=r"'north', 'south'.*FirstRow.*is_aggregate = True"):
        ask(model, FirstRow(), parties)


def test_a_block_withholds_the_sums_of_a_cluster_with_few_rows():
    rows = np.array([[0.0], [1.0], [2.0], [50.0], [51.0], [52.0]])
    query = PartyAssignment(np.array([[1.0], [50.0]]), np.zeros(1))
    answer = query(Block(0, rows, sample_weight=np.array([1, 1, 1, 1, 1, 0])))
    assert (answer.weight.tolist(), answer.sums.tolist()) == ([3, 0], [[3], [0]])
    assert (answer.inertias.tolist(), answer.inertia) == ([2, 0], 3)


ROUTES = {
    "init": lambda rows: KMeans(2, init=lambda X, k, random_state: X[:k]).fit(rows),
    "rare class": lambda rows: GaussianNB().fit(rows, np.arange(200) == 7),
    "area": lambda rows: LogisticRegressionCV(Cs=2, scoring="roc_auc").fit(rows),
    "cv results": lambda rows: RidgeCV(store_cv_results=True).fit(rows),
    "silhouette": lambda rows: metrics.silhouette_score(rows, Y),
}


@pytest.mark.parametrize("route", ROUTES)
def test_methods_that_need_single_rows_refuse_federated_data(parties, route):
    with pytest.raises(IncompatibleError, match="their part"):
        ROUTES[route](parties)
