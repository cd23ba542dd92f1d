"""Plans that do not exist, and fits that can only go in step, are refused before data is read."""

from __future__ import annotations

import numpy as np
import pytest

import dask_dml as dml
from dask_dml.errors import IncompatibleError
from dask_dml.linear_model import HuberRegressor, Lasso, LogisticRegression, TweedieRegressor

RNG = np.random.default_rng(0)
X = RNG.normal(size=(4_000, 4))
Y = (X @ [1.0, -2.0, 0.0, 1.0] + RNG.logistic(size=len(X)) > 0.0).astype(int)


def test_an_asynchronous_fit_in_this_process_has_a_certified_optimum():
    runtime = dml.Runtime(client="local", consistency="async")
    fitted = LogisticRegression(tol=1e-9, runtime=runtime).fit(X, Y)
    assert fitted.gap_ <= 1e-9
    np.testing.assert_allclose(fitted.coef_, LogisticRegression(tol=1e-9).fit(X, Y).coef_, 1e-3)


@pytest.mark.parametrize(
    ("options", "match"),
    [
        ({"topology": ["peer-to-peer"]}, "topology=.*master-worker"),
        ({"topology": "ring"}, "topology='ring'.*master-worker.*peer-to-peer"),
        ({"topology": "peer-to-peer", "consistency": "async"}, "'async'.*topology='peer-to-peer'"),
        ({"transport": "carrier pigeon"}, "pigeon.*'tcp'"),
        ({"consistency": "bounded"}, "staleness=None.*a number"),
        ({"compression": "int8"}, "compression=.*no effect.*'sync'.*'async'"),
        ({"consistency": "async", "compression": "zip"}, "'zip'.*'int8'"),
        ({"consistency": "async", "staleness": 3}, "staleness=3.*None"),
        ({"topology": "peer-to-peer", "rule": "gossip"}, "rule='gossip'.*'tracking', 'plain'"),
        ({"rule": "plain"}, "rule=.*no effect with topology='master-worker'.*'peer-to-peer'"),
        ({"mixing": "metropolis"}, "mixing=.*no effect"),
        ({"topology": "peer-to-peer", "groups": [["a"]]}, "groups=.*use topology='hybrid'"),
    ],
)
def test_combinations_that_do_not_exist_are_named(options, match):
    with pytest.raises(IncompatibleError, match=match):
        dml.Runtime(**options)


@pytest.mark.parametrize("staleness", [0, -1, 1.5])
def test_staleness_is_a_positive_integer(staleness):
    with pytest.raises(ValueError, match=f"staleness.*integer >= 1, got {staleness}"):
        dml.Runtime(consistency="bounded", staleness=staleness)


@pytest.mark.parametrize(
    "model",
    [
        Lasso(),
        HuberRegressor(),
        TweedieRegressor(power=3),
        LogisticRegression(l1_ratio=0.5),
        LogisticRegression(solver="lbfgs"),
        LogisticRegression(checkpoint="fit.zarr"),
    ],
    ids=repr,
)
def test_fits_that_need_synchronous_rounds_are_refused_before_data_is_read(model):
    model.set_params(runtime=dml.Runtime(client="local", consistency="async"))
    with pytest.raises(IncompatibleError, match=r"synchronous sums.*async master-worker"):
        model.fit("no such dataset")


def test_rows_that_do_not_fit_in_memory_are_streamed(fill_memory):
    expected = LogisticRegression().fit(X, Y)
    fill_memory()
    runtime = dml.Runtime(client="local", consistency="async")
    fitted = LogisticRegression(runtime=runtime).fit(X, Y)
    np.testing.assert_allclose(fitted.coef_, expected.coef_, atol=1e-3)
