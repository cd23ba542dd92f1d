"""Rows are joined only if the parties code them alike, and each store counts once."""

from __future__ import annotations

import shutil

import numpy as np
import pandas as pd
import pytest

import dask_dml as dml
from dask_dml.errors import DataError, DataWarning
from dask_dml.linear_model import LogisticRegression

SITES = ["north", "south"]
pytestmark = pytest.mark.slow


def join_classes(folder, codings):
    """Join stores in which the only feature is the number of the class among all."""
    classes = sorted(set().union(*codings))
    for site, coding in zip(SITES, codings, strict=True):
        y = np.resize(coding, 30)
        dml.write_dataset(folder / site, np.eye(len(classes))[np.searchsorted(classes, y)], y)
    return dml.open_dataset([folder / site for site in SITES], join="rows", owners=SITES)


def join_categories(folder, codings):
    for site, coding in zip(SITES, codings, strict=True):
        table = pd.DataFrame({"kind": np.resize(coding, 30), "y": np.arange(30) % 2})
        dml.ingest(table, folder / site, "y", categorical=["kind"])
    return dml.open_dataset([folder / site for site in SITES], join="rows", owners=SITES)


@pytest.mark.parametrize(
    ("codings", "advice", "distinct"),
    [
        ([[0, 1], [1, 2]], "distinct names", [["a", "b"], ["b", "c"]]),
        ([[0, 1], [-1, 1]], "distinct names", [["b", "c"], ["a", "c"]]),
        ([[0, 1, 2], [1, 2, 3]], "distinct names", [["a", "b", "c"], ["b", "c", "d"]]),
        ([["no", "yes"], ["no", "Yes"]], "distinct names", [["no", "yes"], ["no", "very"]]),
        ([["no", "yes"], ["healthy", "ill"]], "consecutively", [[0, 1], [2, 3]]),
        ([[0, 1], [2, 4]], "consecutively", [[0, 1], [2, 3]]),
    ],
)
@pytest.mark.filterwarnings("ignore:.*seem to be coded")
def test_two_codings_of_the_target_are_refused(tmp_path, codings, advice, distinct):
    with pytest.raises(DataError, match=f"target are coded.*'south' has.*{advice}"):
        join_classes(tmp_path, codings)
    for name, remedy in {"alike": [codings[0]] * 2, "distinct": distinct}.items():
        joined = join_classes(tmp_path / name, remedy)
        model = LogisticRegression().fit(joined)
        assert set(model.classes_) == set().union(*remedy)
        assert model.score(joined) == 1.0


@pytest.mark.parametrize(
    "codings", [[[0, 1, 2], [1, 2]], [[0, 1], [1]], [[0], [1]], [["a", "b", "c"], ["a", "b"]]]
)
def test_a_party_may_lack_a_class(tmp_path, codings):
    assert set(join_classes(tmp_path, codings).classes) == set().union(*codings)


@pytest.mark.filterwarnings("ignore:.*seem to be coded")
def test_a_third_party_may_link_two_without_a_common_class(tmp_path):
    farms = {"a": ["cat", "dog"], "b": ["cow", "pig"], "c": ["cow", "dog"]}
    for farm, animals in farms.items():
        dml.write_dataset(tmp_path / farm, np.eye(4), np.resize(animals, 4))
    joined = dml.open_dataset([tmp_path / farm for farm in farms], join="rows")
    assert joined.classes.tolist() == ["cat", "cow", "dog", "pig"]


@pytest.mark.parametrize(
    "codings",
    [
        [["F", "M"], ["female", "male"]],
        [[0, 1], [1, 2]],
        [["no", "yes"], [0, 1]],
        [["no", "yes"], ["No", "Yes"]],
    ],
)
@pytest.mark.filterwarnings("ignore:.*seem to be coded")
def test_two_codings_of_a_column_are_refused(tmp_path, codings):
    with pytest.raises(DataError, match=r"'kind' are coded.*'south' has.*distinct names"):
        join_categories(tmp_path, codings)
    assert join_categories(tmp_path / "alike", [codings[0]] * 2).n_columns == 2
    named = [[f"{site} {x}" for x in own] for site, own in zip(SITES, codings, strict=True)]
    assert join_categories(tmp_path / "distinct", named).n_columns == 4


@pytest.mark.parametrize(
    "codings",
    [
        [["Abel", "Baker"], ["Cole", "Dunn"]],
        [["no", "yes"], ["no", "yes", "Yes"]],
        [[*"abcdefghijkl"], [*"abcdefghijkL"]],
    ],
)
def test_categories_of_a_partys_own_and_stray_spellings_are_kept(tmp_path, codings):
    with pytest.warns(DataWarning, match="If they mean the same"):
        assert join_categories(tmp_path, codings).n_columns == len(set().union(*codings))


@pytest.mark.parametrize(
    ("form", "join", "owners"),
    [
        ("spelling", "rows", SITES),
        ("spelling", "id", None),
        ("copy", "rows", SITES),
        ("appended", "rows", None),
    ],
)
def test_a_store_that_is_listed_twice_is_refused(tmp_path, form, join, owners):
    X = np.random.default_rng(0).normal(size=(200, 2))
    ids = np.arange(200)
    store = tmp_path / "north"
    dml.write_dataset(store, X, X[:, 0] > 0, ids=ids)
    second = f"{store}/../north/" if form == "spelling" else tmp_path / "south"
    if form != "spelling":
        shutil.copytree(store, second)
    if form == "appended":
        dml.write_dataset(second, -X, X[:, 0] < 0, ids=ids + 200, append=True)
    with pytest.raises(DataError, match=r"listed twice.*list each store once"):
        dml.open_dataset([store, second], join=join, owners=owners)
    dml.write_dataset(tmp_path / "other", X + 1, X[:, 0] > 0, ids=ids)
    assert dml.open_dataset([store, tmp_path / "other"], join=join, owners=owners).n_rows >= 200
