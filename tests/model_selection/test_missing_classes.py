"""Out-of-fold predictions for lazy data, if a training fold lacks a class."""

import dask.array as da
import numpy as np
import pytest
import sklearn.model_selection
import sklearn.naive_bayes

from dask_dml.linear_model import LogisticRegression
from dask_dml.model_selection import KFold, cross_val_predict
from dask_dml.naive_bayes import MultinomialNB

X = np.random.default_rng(0).uniform(size=(12, 2))
Y = np.array([*"abbcacacacac"])


@pytest.mark.parametrize("method", ["predict_proba", "predict_log_proba"])
def test_the_class_gets_the_score_that_scikit_learn_gives_it(method):
    options = {"cv": KFold(2), "method": method}
    with pytest.warns(RuntimeWarning, match=r"lacks the classes \['b'\]"):
        scores = cross_val_predict(MultinomialNB(), da.from_array(X), Y, **options)
    reference = sklearn.naive_bayes.MultinomialNB()
    with pytest.warns(RuntimeWarning):
        expected = sklearn.model_selection.cross_val_predict(reference, X, Y, **options)
    np.testing.assert_allclose(scores, expected)


@pytest.mark.slow
def test_one_score_for_two_of_three_classes_is_refused():
    options = {"cv": KFold(2), "method": "decision_function"}
    with pytest.raises(ValueError, match=r"one column for each class.*stratified"):
        cross_val_predict(LogisticRegression(), da.from_array(X), Y, **options)
