"""The steps at the top of `preprocessing/_base.py` are enough for a new transformer."""

from __future__ import annotations

import dask.dataframe as dd
import numpy as np
import pandas as pd
import pytest
import sklearn.preprocessing
from sklearn.base import BaseEstimator, OneToOneFeatureMixin, TransformerMixin
from sklearn.pipeline import make_pipeline
from sklearn.utils.validation import validate_data

from dask_dml.preprocessing import StandardScaler
from dask_dml.preprocessing._base import NumberTransformer


class UnitRows(NumberTransformer, sklearn.preprocessing.Normalizer):
    def _fit_surrogate(self, X):
        self._fit_matrix(X.counted)


class InMemoryCenterer(OneToOneFeatureMixin, TransformerMixin, BaseEstimator):
    def fit(self, X, y=None):
        self.mean_ = validate_data(self, X).mean(axis=0)
        return self

    def transform(self, X):
        return validate_data(self, X, reset=False) - self.mean_


class Centerer(NumberTransformer, InMemoryCenterer):
    _column_attributes = ("mean_",)

    def _fit_surrogate(self, X):
        self._fit_matrix(X.counted)
        self.mean_ = X.moments().mean


@pytest.mark.parametrize(
    ("lazy_class", "plain_class"),
    [(UnitRows, sklearn.preprocessing.Normalizer), (Centerer, InMemoryCenterer)],
)
def test_a_new_transformer_and_the_step_after_it_are_fitted_as_in_memory(lazy_class, plain_class):
    frame = pd.DataFrame(np.random.default_rng(0).lognormal(size=(300, 2)), columns=["a", "b"])
    lazy = make_pipeline(lazy_class(), StandardScaler(with_mean=False))
    plain = make_pipeline(plain_class(), sklearn.preprocessing.StandardScaler(with_mean=False))
    result = lazy.fit_transform(dd.from_pandas(frame, npartitions=3))
    np.testing.assert_allclose(result.compute(), plain.fit_transform(frame))


def test_a_transformer_that_does_not_say_how_it_learns_is_refused():
    class Forgetful(NumberTransformer, InMemoryCenterer):
        pass

    frame = dd.from_pandas(pd.DataFrame({"a": [1.0, 2.0, 6.0]}), npartitions=2)
    with pytest.raises(NotImplementedError, match=r"Forgetful .* defines _fit_surrogate"):
        Forgetful().fit(frame)


def test_counts_that_were_not_asked_for_are_refused():
    class Mode(NumberTransformer, InMemoryCenterer):
        def _fit_surrogate(self, X):
            self.mean_ = X.totals(0).idxmax()

    with pytest.raises(ValueError, match="set _needs_counts"):
        Mode().fit(dd.from_pandas(pd.DataFrame({"a": np.arange(5000.0)}), npartitions=2))


def test_quantiles_that_were_not_asked_for_are_refused():
    class Forgetful(NumberTransformer, sklearn.preprocessing.RobustScaler):
        def _fit_surrogate(self, X):
            self._fit_matrix(X.sampled_rows)

    with pytest.raises(ValueError, match="set _needs_quantiles"):
        Forgetful().fit(dd.from_pandas(pd.DataFrame({"a": [1.0, 2.0]})))


def test_bases_in_the_wrong_order_are_refused():
    with pytest.raises(TypeError, match="MaxAbsScaler first, whose fit would load all the data"):
        type("Swapped", (sklearn.preprocessing.MaxAbsScaler, NumberTransformer), {})
