"""An export scales in the precision that Python does, since the last bit can decide a split."""

from __future__ import annotations

import dask.dataframe as dd
import numpy as np
import pandas as pd
import pytest
import sklearn.preprocessing
from sklearn.base import clone
from sklearn.pipeline import make_pipeline
from support.databases import run_onnx

import dask_dml as dml
from dask_dml.compose import make_column_transformer
from dask_dml.decomposition import PCA
from dask_dml.ensemble import HistGradientBoostingRegressor
from dask_dml.errors import IncompatibleError
from dask_dml.impute import SimpleImputer
from dask_dml.preprocessing import MinMaxScaler, OrdinalEncoder, RobustScaler, StandardScaler

# Models are fitted on the even rows, so that the odd ones lie on their thresholds.
TABLE = pd.DataFrame({"depth": np.float32(np.arange(400) / 10 + 0.3), "floor": 1})
Y = np.random.default_rng(0).normal(size=200)
TREES = HistGradientBoostingRegressor(max_iter=2, min_samples_leaf=1)
STEPS = {
    "standard": StandardScaler(),
    "min-max": MinMaxScaler(),
    "robust": RobustScaler(),
    "imputed": make_pipeline(SimpleImputer(), StandardScaler()),
    "pca": PCA(1),
    "branch": make_column_transformer((StandardScaler(), ["depth"]), remainder="passthrough"),
}
DTYPES = ["float32", "int8", "bool", "int64", "Float32", "float32[pyarrow]"]


def assert_same_branches(model, table, folder):
    (predictions,) = run_onnx(model, table, folder)
    np.testing.assert_allclose(predictions, model.predict(table), atol=1e-12)


@pytest.mark.pairwise
@pytest.mark.parametrize("is_lazy", [False, True])
@pytest.mark.parametrize("other_dtype", DTYPES)
@pytest.mark.parametrize("step", STEPS.values(), ids=STEPS)
@pytest.mark.slow(quick_cases=2, ci_cases=20)
def test_a_loaded_pipeline_takes_the_same_branches(tmp_path, step, other_dtype, is_lazy):
    table = TABLE.astype({"floor": other_dtype})
    training = table[::2].assign(y=Y)
    if is_lazy:
        training = dd.from_pandas(training, npartitions=2)
    model = clone(make_pipeline(step, TREES)).fit(training[[*table]], training["y"])
    dml.save(model, tmp_path / "model.zip")
    assert_same_branches(dml.load_model(tmp_path / "model.zip"), table, tmp_path)


@pytest.mark.parametrize(
    ("name", "dtype"),
    [("MinMaxScaler", "float32"), ("RobustScaler", "float32"), ("StandardScaler", "float64")],
)
def test_the_scalers_of_scikit_learn_take_the_same_branches(tmp_path, name, dtype):
    table = TABLE.astype(dtype)
    model = make_pipeline(getattr(sklearn.preprocessing, name)(), clone(TREES))
    assert_same_branches(model.fit(table[::2], Y), table, tmp_path)


def test_float32_that_no_step_has_recorded_is_refused(tmp_path):
    model = make_pipeline(sklearn.preprocessing.StandardScaler(), clone(TREES))
    model.fit(TABLE[::2].astype("float32"), Y)
    with pytest.raises(IncompatibleError, match=r"scaled in float32.*dask_dml\.preprocessing"):
        dml.export(model, tmp_path / "model.onnx")


def test_categories_that_round_to_the_same_float32_are_matched_as_in_python(tmp_path):
    table = pd.DataFrame({"rate": [0.3, 0.1 + 0.2] * 100})
    model = make_pipeline(OrdinalEncoder(), clone(TREES)).fit(table, Y)
    assert_same_branches(model, table.astype("float32"), tmp_path)
