"""Errors in the user's input have short tracebacks, and all others keep theirs."""

from __future__ import annotations

import traceback

import dask
import dask.array as da
import numpy as np
import pytest
from IPython.core.ultratb import AutoFormattedTB

from dask_dml.errors import DataError
from dask_dml.linear_model import Ridge
from dask_dml.preprocessing import StandardScaler

X = np.array([[0.0], [1.0], [np.nan]])
Y = np.arange(3.0)


def list_files(error):
    return [frame.filename for frame in traceback.extract_tb(error.__traceback__)]


def test_bad_data_shows_only_the_users_frames():
    with pytest.raises(DataError) as raised:
        Ridge().fit(da.from_array(X), Y)
    assert list_files(raised.value) == [__file__]
    assert "".join(traceback.format_exception(raised.value)).count("Traceback") == 1


def test_so_does_data_that_scikit_learn_refuses():
    with pytest.raises(ValueError, match="infinity") as raised:
        StandardScaler().fit(da.from_array(np.nan_to_num(X, nan=np.inf)))
    assert list_files(raised.value) == [__file__]


def test_a_setting_keeps_the_whole_traceback():
    with dask.config.set({"dml.full-tracebacks": True}), pytest.raises(DataError) as raised:
        Ridge().fit(X, Y)
    assert len(list_files(raised.value)) > 5


def test_a_bug_keeps_the_whole_traceback():
    with pytest.raises(ZeroDivisionError) as raised:
        Ridge(callbacks=[lambda _: 1 / 0]).fit(X[:2], Y[:2])
    assert len(list_files(raised.value)) > 5


def test_ipython_shows_a_short_traceback_for_lazy_predictions(monkeypatch):
    shell = type("Shell", (), {"InteractiveTB": AutoFormattedTB(mode="Plain")})
    monkeypatch.setattr("IPython.get_ipython", lambda: shell)
    predictions = Ridge().fit(X[:2], Y[:2]).predict(da.from_array(X))
    with pytest.raises(DataError) as raised:
        predictions.compute()
    shown = "\n".join(raised.value._render_traceback_())
    assert "predictions.compute()" in shown
    assert "contains NaN" in shown
    assert shown.count("\n") < 10
