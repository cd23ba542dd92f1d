"""AnnData's matrix and labels go in, and results go back. `make test-newest` has anndata."""

from __future__ import annotations

import numpy as np
import pandas as pd
import pytest
import scipy.sparse

from dask_dml.decomposition import PCA
from dask_dml.errors import DataError
from dask_dml.linear_model import LogisticRegression
from dask_dml.model_selection import train_test_split

anndata = pytest.importorskip("anndata")
pytestmark = pytest.mark.filterwarnings("ignore:::anndata")

N_CELLS = 1500


@pytest.fixture(scope="module")
def cells():
    random = np.random.default_rng(0)
    codes = random.integers(3, size=N_CELLS)
    counts = scipy.sparse.csr_matrix(random.poisson(0.2 + 2 * np.eye(5)[codes]))
    labels = {
        "categories": pd.Categorical.from_codes(codes, ["B", "NK", "T", "unused"]),
        "text": pd.array(np.array(["B", "NK", "T"])[codes], dtype="string"),
        "integers": pd.array(codes, dtype="Int64"),
        "booleans": pd.array(codes == 1, dtype="boolean"),
    }
    names = [f"cell{number}" for number in range(N_CELLS)]
    return anndata.AnnData(counts, pd.DataFrame(labels, names), layers={"csc": counts.tocsc()})


@pytest.fixture(scope="module", params=["zarr", "h5ad"])
def path(request, cells, tmp_path_factory):
    path = tmp_path_factory.mktemp("cells") / f"cells.{request.param}"
    getattr(cells, f"write_{request.param}")(path, convert_strings_to_categoricals=False)
    return path


@pytest.mark.parametrize("column", ["categories", "text", "integers", "booleans"])
def test_lazy_cells_give_the_model_of_those_in_memory(cells, path, column):
    lazy = anndata.experimental.read_lazy(path)
    expected = LogisticRegression(tol=1e-8).fit(cells.X, cells.obs[column])
    for X in (lazy.X, lazy.layers["csc"]):
        model = LogisticRegression(tol=1e-8).fit(X, lazy.obs[column])
        assert model.classes_.tolist() == expected.classes_.tolist()
        np.testing.assert_allclose(model.coef_, expected.coef_, atol=1e-4)


def test_a_selection_of_cells_is_an_ordinary_matrix(cells):
    others = cells[cells.obs["text"] != "B"]
    model = LogisticRegression().fit(others.X, others.obs["categories"])
    assert model.classes_.tolist() == ["NK", "T"]


def test_lazy_results_are_written_with_the_cells(cells, path, tmp_path):
    lazy = anndata.experimental.read_lazy(path)
    model = LogisticRegression().fit(lazy.X, lazy.obs["categories"])
    components = PCA(2).fit(lazy.X)
    results = anndata.AnnData(lazy.X, lazy.obs.to_memory())
    results.obs["predicted"] = model.predict(lazy.X)
    results.obsm["probabilities"] = model.predict_proba(lazy.X)
    results.obsm["X_pca"] = components.transform(lazy.X)
    results.write_zarr(tmp_path / "results.zarr")
    stored = anndata.read_zarr(tmp_path / "results.zarr")
    assert stored.obs["predicted"].tolist() == model.predict(cells.X).tolist()
    np.testing.assert_allclose(stored.obsm["probabilities"], model.predict_proba(cells.X))
    np.testing.assert_allclose(stored.obsm["X_pca"], components.transform(cells.X))


@pytest.mark.parametrize("call", [PCA(2).fit, train_test_split])
def test_the_object_itself_is_refused(cells, path, call):
    for given in (cells, anndata.experimental.read_lazy(path)):
        with pytest.raises(DataError, match=r"AnnData: pass .*cells\.X"):
            call(given)
