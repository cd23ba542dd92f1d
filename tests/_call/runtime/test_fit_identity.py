"""Saved work is used for the same fit, in any process, and never for another."""

import os
import subprocess
import sys
import threading
from types import ModuleType

import dask.array as da
import numpy as np
import pytest
from sklearn.base import clone
from sklearn.preprocessing import FunctionTransformer

import dask_dml as dml
from dask_dml._call.runtime.fit_identity import identify_fit
from dask_dml.cluster import KMeans
from dask_dml.ensemble import HistGradientBoostingClassifier, RandomForestClassifier
from dask_dml.errors import IncompatibleError
from dask_dml.linear_model import (
    LogisticRegression,
    LogisticRegressionCV,
    SGDClassifier,
    SGDRegressor,
)
from dask_dml.model_selection import GridSearchCV
from dask_dml.optimize import Minimizer

# With small integers, no sum depends on the order of the rows.
RNG = np.random.default_rng(0)
X = RNG.integers(4, size=(128, 4)).astype(float)
Y = RNG.integers(2, size=128)
WEIGHT = RNG.integers(1, 3, size=128).astype(float)


def squared_loss(theta, X, y, sample_weight=1.0):
    errors = X @ theta - y
    return (sample_weight * errors) @ errors / 2, X.T @ (sample_weight * errors)


MODELS = [
    SGDClassifier(loss="log_loss", alpha=1.0, max_iter=3, tol=None),
    LogisticRegressionCV(Cs=2, cv=2),
    Minimizer(squared_loss, np.zeros(4)),
    HistGradientBoostingClassifier(max_iter=2),
    RandomForestClassifier(n_estimators=2),
]


def is_resumed(model):
    return "checkpoint-resumed" in set(model.faults_["kind"])


@pytest.mark.slow(quick_cases=1)
@pytest.mark.parametrize("model", MODELS, ids=lambda model: type(model).__name__)
def test_a_checkpoint_ties_each_row_to_its_target_and_weight(model, tmp_path):
    model = clone(model).set_params(checkpoint=tmp_path)
    data = {"X": X, "y": Y, "sample_weight": WEIGHT}
    model.fit(**data)
    for name, values in data.items():
        with pytest.raises(IncompatibleError, match=f"of {name} is"):
            model.fit(**data | {name: values[::-1]})
    assert is_resumed(model.fit(**data | {"X": np.asfortranarray(X)}))


@pytest.mark.slow
def test_each_party_hashes_its_own_columns(tmp_path):
    def fit(name, right):
        stores = [tmp_path / f"{name}-{side}" for side in "ab"]
        ids = np.arange(len(X))
        dml.write_dataset(stores[0], X[:, :2], Y, ids=ids, feature_names=["a", "b"])
        dml.write_dataset(stores[1], right, None, ids=ids, feature_names=["c", "d"])
        joined = dml.open_dataset(stores, join="id", owners=["bank", "shop"])
        return LogisticRegression(checkpoint=tmp_path / "fit").fit(joined)

    fit("first", X[:, 2:])
    assert is_resumed(fit("copy", X[:, 2:]))
    with pytest.raises(IncompatibleError, match="hash of X"):
        fit("reversed", X[::-1, 2:])


@pytest.mark.slow
def test_the_other_arguments_of_fit_count_too(tmp_path):
    trees = HistGradientBoostingClassifier(
        max_iter=2, early_stopping=True, checkpoint=tmp_path / "a"
    )
    trees.fit(X, Y, X_val=da.from_array(X), y_val=Y)
    assert is_resumed(trees.fit(X, Y, X_val=da.from_array(X) + 0, y_val=Y))
    with pytest.raises(IncompatibleError, match="validation_set"):
        trees.fit(X, Y, X_val=da.from_array(X), y_val=1 - Y)
    incremental = SGDRegressor(checkpoint=tmp_path / "b").partial_fit(X, Y)
    with pytest.raises(IncompatibleError, match="before partial_fit"):
        incremental.partial_fit(X, Y)


def test_the_order_and_the_types_in_a_dict_may_matter():
    options = [{"a": 1, "b": 2}, {"b": 2, "a": 1}, {"a": 1.0, "b": 2}]
    identities = {str(identify_fit(FunctionTransformer(kw_args=each), {})) for each in options}
    assert len(identities) == len(options)


def test_nothing_is_hashed_unless_state_is_stored(monkeypatch):
    monkeypatch.delattr("dask_dml._utils.hashing._list_parts")
    GridSearchCV(LogisticRegression(), {"C": [1.0]}, cv=2).fit(X, Y)


# In each program, the function `f` depends on the number that replaces EDIT.
PROGRAMS = {
    "helper": "N = EDIT\ndef g(): return [N for _ in 'a']\ndef f(): return g() + f()",
    "settings": "S = {'a': [{EDIT, 'b', 'c'}]}\ndef f(): return S",
    "base class": "class A:\n def m(self): return EDIT\nclass B(A): pass\ndef f(): return B()",
    "property": "class A:\n @property\n def m(self): return EDIT\nf = A()",
    "static method": "class A:\n @staticmethod\n def m(): return EDIT\nf = lambda: A.m()",
    "dataclass": "import dataclasses\n@dataclasses.dataclass\nclass A:\n n: int = EDIT\nf = A",
    "named tuple": "import typing\nclass A(typing.NamedTuple):\n n: int = EDIT\nf = A",
    "default": "import collections\nf = collections.defaultdict(lambda: EDIT).__getitem__",
    "cache": "import functools\n@functools.cache\ndef f(): return EDIT",
    "partial": "import functools, numpy\nf = functools.partial(numpy.add, numpy.ones(9) * EDIT)",
    "module": "import own\nown.N = EDIT\ndef f(): return own.N",
    "late import": "N = EDIT\ndef f():\n from own import N\n return N",
    "distribution": "from scipy import stats\nD = stats.norm(EDIT)\ndef f(): return D.pdf(0)",
    "series": "import pandas\nS = pandas.Series([1.0], index=[EDIT])\ndef f(): return S[1]",
    "model": "import dask_dml.linear_model as m\nf = m.Ridge().fit([[0], [1]], [0, EDIT]).predict",
}


def identify_program(program, number):
    sys.modules["own"] = module = ModuleType("own")
    try:
        exec(program.replace("EDIT", str(number)), vars(module))
        return identify_fit(KMeans(init=module.f), inputs={})
    finally:
        del sys.modules["own"]


@pytest.mark.parametrize("program", PROGRAMS.values(), ids=PROGRAMS)
def test_an_edit_of_anything_that_a_function_refers_to_is_noticed(program):
    identity = identify_program(program, 1)
    assert identity == identify_program(f"# A comment changes nothing.\n{program}", 1)
    assert identity != identify_program(program, 2)


@pytest.mark.slow
def test_another_process_gets_the_same_identities():
    code = (
        f"import runpy; globals().update(runpy.run_path({__file__!r})); "
        "print([identify_program(program, 1) for program in PROGRAMS.values()])"
    )
    environment = os.environ | {"PYTHONHASHSEED": "1"}
    printed = subprocess.check_output([sys.executable, "-c", code], env=environment, text=True)
    assert printed.strip() == str([identify_program(program, 1) for program in PROGRAMS.values()])


def test_code_that_cannot_be_verified_is_fitted_but_not_resumed(tmp_path):
    lock = threading.Lock()

    def loss(theta, X, y):
        with lock:
            return squared_loss(theta, X, y)

    model = Minimizer(loss, np.zeros(4), checkpoint=tmp_path).fit(X, Y)
    with pytest.raises(IncompatibleError, match=r"'loss' is unverifiable .*lock"):
        model.fit(X, Y)


def test_a_search_scores_again_after_an_edit_of_its_scorer(tmp_path):
    settings = {"score": 1.0}
    search = GridSearchCV(
        LogisticRegression(), {}, cv=2, scoring=lambda *_: settings["score"], checkpoint=tmp_path
    )
    assert search.fit(X, Y).best_score_ == 1.0
    settings["score"] = 2.0
    assert search.fit(X, Y).best_score_ == 2.0
