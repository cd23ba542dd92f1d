"""Custom models get the same blocks from every container, and cannot corrupt what is shared."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass
from functools import partial

import dask.array as da
import dask.dataframe as dd
import numpy as np
import pandas as pd
import pytest
from scipy.sparse import csr_array
from sklearn.base import ClassifierMixin, RegressorMixin
from sklearn.exceptions import ConvergenceWarning
from sklearn.pipeline import make_pipeline
from support.custom import Call, OneQuery, Repeat
from support.memory import leave_room

import dask_dml as dml
from dask_dml import core
from dask_dml._engine.local_executor import LocalExecutor
from dask_dml.errors import DataError, IncompatibleError
from dask_dml.preprocessing import StandardScaler

ROWS = np.arange(48.0).reshape(24, 2)
LAZY = da.from_array(ROWS, chunks=(4, 2))


def total(function, X=LAZY, y=None, **fields):
    return OneQuery(function=function, **fields).fit(X, y).total_


@dataclass(frozen=True)
class Layers(core.SumRecord):
    layers: list


def test_lists_tuples_and_dicts_are_added_item_by_item():
    def sums(block):
        return [block.X.sum(), {"rows": (len(block.X),), block.number: 1}, Layers([1, 2])]

    found = total(sums)
    assert found == [ROWS.sum(), {"rows": (24,)} | dict.fromkeys(range(6), 1), Layers([6, 12])]
    assert total(lambda block: Counter("ab")) == Counter(a=6, b=6)
    with pytest.raises(IncompatibleError, match=r"item by item.*block\.number"):
        total(lambda block: [0] * block.number)


@pytest.mark.parametrize(
    "target",
    [lambda block, point: point[0], lambda block, point: block.X, lambda block, point: block.y],
)
def test_a_query_cannot_modify_shared_arrays(target):
    point = [np.zeros(2)]
    X = ROWS.copy()
    y = np.zeros(24)
    with pytest.raises(IncompatibleError, match=r"read-only.*copy"):
        total(lambda block, point: target(block, point).fill(7.0), X, y, arguments=(point,))
    assert (point[0].sum(), X.sum(), y.sum()) == (0.0, ROWS.sum(), 0.0)


@pytest.mark.parametrize("dtype", [np.uint8, np.bool_, np.float16, np.float32])
@pytest.mark.parametrize(
    "wrap", [np.asarray, da.from_array, pd.DataFrame, lambda X: dd.from_pandas(pd.DataFrame(X))]
)
def test_the_dtype_of_a_block_does_not_depend_on_the_container(wrap, dtype):
    found = total(lambda block: {block.X.dtype: block.y}, wrap(ROWS.astype(dtype)))
    assert found == {
        np.dtype(np.float32 if dtype in (np.float16, np.float32) else np.float64): None
    }


def test_sparse_integers_become_floats():
    X = da.from_array(csr_array(np.full((4, 2), 200, np.uint8)), asarray=False)
    assert total(lambda block: (block.X * block.X).sum(), X) == 8 * 200**2


@pytest.mark.parametrize("wrap", [np.asarray, partial(da.from_array, chunks=(5, 1, 2))])
def test_samples_keep_their_dimensions(wrap):
    images = np.arange(72.0).reshape(12, 2, 3)
    model = OneQuery(function=lambda block: block.X.sum(axis=0)).fit(wrap(images))
    np.testing.assert_array_equal(model.total_, images.sum(axis=0))
    mapped = core.map_rows(model, lambda X: X[:, 1], wrap(images))
    assert isinstance(mapped, type(wrap(images)))
    np.testing.assert_array_equal(mapped, images[:, 1])
    with pytest.raises(DataError, match=r"\(3, 2\).*reshape\(-1, 2, 3\)"):
        core.map_rows(model, len, images.reshape(12, 3, 2))


def test_a_classifier_takes_text_labels_and_predicts_an_aligned_series():
    model = type("Labels", (ClassifierMixin, OneQuery), {})(function=lambda block: 0)
    frame = dd.from_pandas(pd.DataFrame(ROWS, columns=["a", "b"]), npartitions=3)
    assert model.fit(frame, np.array(["no", "yes"] * 12)).classes_.tolist() == ["no", "yes"]
    kept = frame[frame["a"] > 17]  # empties a partition
    labels = core.map_rows(model, lambda X: model.classes_[(X[:, 0] > 44).astype(int)], kept)
    assert kept.assign(label=labels).compute()["label"].tolist() == ["no"] * 14 + ["yes"]


def test_a_dataset_brings_its_target(tmp_path):
    dml.write_dataset(tmp_path / "rows", ROWS, np.arange(24.0))
    assert total(lambda block: block.y.sum(), tmp_path / "rows") == 276.0


def test_a_dataset_brings_its_target_through_a_transformer(tmp_path):
    dataset = dml.write_dataset(tmp_path / "rows", ROWS, np.arange(24.0))
    model = make_pipeline(StandardScaler(), OneQuery(function=lambda block: block.y.sum()))
    assert model.fit(dataset)[-1].total_ == 276.0


def test_a_regressor_requires_a_target():
    model = type("Amounts", (RegressorMixin, OneQuery), {})(function=lambda block: 0)
    with pytest.raises(ValueError, match="Amounts requires y"):
        model.fit(ROWS)


@pytest.mark.parametrize("mixin", [ClassifierMixin, RegressorMixin])
def test_a_mixin_that_scikit_learn_would_overlook_is_refused(mixin):
    with pytest.raises(TypeError, match=f"{mixin.__name__} after Estimator.*first base"):
        type("Late", (OneQuery, mixin), {})


@pytest.mark.parametrize("value", [np.nan, np.inf])
@pytest.mark.parametrize("wrap", [np.asarray, csr_array, da.from_array])
def test_new_rows_must_be_finite(wrap, value):
    model = OneQuery(function=len).fit(ROWS)
    X = wrap(np.array([[1e308, 1e308], [0.0, value]]))
    with pytest.raises(DataError, match="NaN or infinity in 'x1', first at row 1"):
        np.asarray(core.map_rows(model, lambda rows: np.zeros(rows.shape[0]), X))


def test_a_solver_that_runs_out_of_iterations_warns():
    class Endless(Repeat):
        def tell(self, state, query, answer):
            return core.State(n_iter=7, reason=core.MAX_ITER)

    with pytest.warns(ConvergenceWarning, match="OneQuery has not converged in 7 iterations"):
        core.train(OneQuery(), lambda summary: Endless(Call(len), n_rounds=1), ROWS)


def test_a_query_reads_only_the_blocks_that_it_needs():
    read = []

    def log(X, block_id):
        read.append(block_id[0])
        return X

    model = OneQuery(function=len)
    source = core._custom.open_samples(model, LAZY.map_blocks(log, meta=ROWS[:0]), ROWS[:, 0])[
        0
    ].source(model)
    executor = LocalExecutor(source)
    with leave_room():
        found = executor.run_round(Call(lambda block: block.X.sum(), (), (4, 1))).total
    executor.close()
    assert (found, sorted(read)) == (ROWS[4:8].sum() + ROWS[16:20].sum(), [1, 4])
    with pytest.raises(IncompatibleError, match="from 0 to 5"):
        total(len, blocks=(6,))


def column_sums(block):
    return block.X.sum(axis=0)


def test_a_custom_model_is_saved_with_its_attributes_but_without_its_code(tmp_path):
    model = make_pipeline(StandardScaler(), OneQuery(function=column_sums)).fit(ROWS)
    dml.save(model, tmp_path / "model")
    loaded = dml.load_model(tmp_path / "model")
    np.testing.assert_array_equal(loaded[-1].total_, model[-1].total_)
    with pytest.raises(IncompatibleError, match=r"column_sums.*load_model\(path, function="):
        loaded.fit(ROWS)
    assert dml.load_model(tmp_path / "model", function=column_sums)[-1].function is column_sums
    with pytest.raises(IncompatibleError, match=r"load_model\(loss=...\)"):
        dml.load_model(tmp_path / "model", loss=len)


def test_loading_needs_the_class_and_saving_needs_plain_attributes(tmp_path):
    cls = type("Passing", (OneQuery,), {"__module__": __name__})
    cls(function=column_sums).fit(ROWS).save(tmp_path / "model")
    cls.__name__ = "Renamed"
    with pytest.raises(IncompatibleError, match=r"Passing.*import or define"):
        dml.load_model(tmp_path / "model")
    with pytest.raises(IncompatibleError, match=r"OneQuery\.total_.*without pickle"):
        OneQuery(function=lambda block: object()).fit(ROWS).save(tmp_path / "other")


def test_a_checkpoint_belongs_to_one_function(tmp_path):
    def scaled(factor):
        return lambda block: factor * block.X.sum()

    fit = partial(OneQuery(checkpoint=tmp_path / "kept").set_params)
    fit(function=scaled(2)).fit(ROWS, ROWS)
    assert "checkpoint-resumed" in set(fit(function=scaled(2)).fit(ROWS, ROWS).faults_["kind"])
    for other in (scaled(3), lambda block: block.X.max()):
        with pytest.raises(IncompatibleError, match="argument 'function'"):
            fit(function=other).fit(ROWS, ROWS)


def test_a_custom_model_is_saved_inside_a_wrapper(tmp_path):
    model = OneQuery(function=column_sums).fit(ROWS)
    dml.save(dml.wrappers.ParallelPostFit(model), tmp_path / "model")
    np.testing.assert_array_equal(dml.load_model(tmp_path / "model").total_, model.total_)
