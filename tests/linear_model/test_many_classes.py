"""Many classes and one-hot columns, for which `solver="auto"` is L-BFGS."""

import numpy as np
import pandas as pd
import pytest
from sklearn.exceptions import ConvergenceWarning

from dask_dml.linear_model import LogisticRegression
from dask_dml.preprocessing import TableVectorizer


@pytest.fixture(scope="module")
def rows():
    rng = np.random.default_rng(0)
    codes = np.minimum(rng.zipf(1.3, (600, 5)), 20) - 1
    scores = sum(rng.normal(size=(20, 12))[column] for column in codes.T)
    X = TableVectorizer().fit_transform(pd.DataFrame(codes).map("kind {}".format))
    return X, (scores + rng.gumbel(size=scores.shape)).argmax(axis=1)


@pytest.mark.slow
def test_one_hot_columns_need_no_more_iterations_than_centered_ones(rows):
    X, y = rows
    shifted = np.asarray(X, np.float64) + 10.0  # which the fit centers
    plain, centered = (LogisticRegression(solver="lbfgs").fit(each, y) for each in (X, shifted))
    assert plain.n_iter_ <= centered.n_iter_ + 3
    np.testing.assert_allclose(plain.coef_, centered.coef_, atol=1e-3)


@pytest.mark.slow
def test_the_default_limit_lets_lbfgs_converge_and_another_one_is_kept(rows):
    model = LogisticRegression(C=30.0).fit(*rows)
    assert model.solver_ == "lbfgs"
    assert model.n_iter_ > 100
    assert model.gap_ <= model.tol
    with pytest.warns(ConvergenceWarning):
        assert LogisticRegression(C=30.0, max_iter=20).fit(*rows).n_iter_ == 20
