"""The arguments and classes of dask-ml that do not exist here, and what to use instead."""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import wraps
from typing import NamedTuple, ParamSpec, TypeVar

from dask_dml.errors import IncompatibleError

P = ParamSpec("P")
T = TypeVar("T")


class _Refused(NamedTuple):
    """An argument that is an error, unless its value asks for what happens here anyway."""

    advice: str
    unless: tuple[object, ...] = ()

    def allows(self, value: object) -> bool:
        # The reprs are compared because `value` may be an array, for which == is elementwise.
        return repr(value) in map(repr, self.unless)


# An argument that only tunes how dask-ml computes its result, or that dask-ml itself ignores.
_IGNORED = None

_Arguments = dict[str, _Refused | None]

_GLM: _Arguments = {
    "multi_class": _IGNORED,
    "solver_kwargs": _Refused(
        "give max_iter and tol, and leave the others out", unless=(None, {"normalize": False})
    ),
}
_GLM_REGRESSOR: _Arguments = {
    **_GLM,
    "class_weight": _Refused("give sample_weight to fit", unless=(None,)),
    "dual": _IGNORED,
    "intercept_scaling": _IGNORED,
    "random_state": _IGNORED,
}
_SEARCH: _Arguments = {"cache_cv": _IGNORED, "iid": _IGNORED, "scheduler": _IGNORED}
_COLUMNS = _Refused("choose columns with ColumnTransformer", unless=(None,))
_META = _Refused("wrap the fitted search in ParallelPostFit, which takes it", unless=(None,))
_PRESERVE_FRAME = _Refused("frames stay frames; use set_output for others", unless=(True,))

# For each class or function, the arguments that only its namesake in dask-ml 2025.1 has.
_ARGUMENTS: dict[str, _Arguments] = {
    "ColumnTransformer": {"preserve_dataframe": _PRESERVE_FRAME},
    "GaussianNB": {"classes": _Refused("fit finds them in y; leave classes out", unless=(None,))},
    "GridSearchCV": _SEARCH,
    # dask-ml calls it SuccessiveHalvingSearchCV, which is an alias here.
    "HalvingRandomSearchCV": {
        "aggressiveness": _Refused("use factor", unless=(3,)),
        "max_iter": _Refused(
            "partial_fit is not called; use max_resources, which counts rows, or epochs with "
            "resource='max_iter'",
            unless=(None,),
        ),
        "n_initial_iter": _Refused(
            "min_resources is the number of rows that candidates begin with", unless=(None,)
        ),
        "n_initial_parameters": _Refused("use n_candidates"),
        "parameters": _Refused("use param_distributions"),
        "patience": _Refused("use the estimator's own early stopping", unless=(False,)),
        "prefix": _IGNORED,
        "test_size": _Refused("use cv=ShuffleSplit(1, test_size=...)", unless=(None,)),
        "tol": _Refused("use the estimator's own tol", unless=(1e-3,)),
    },
    "HyperbandSearchCV": {
        "predict_meta": _META,
        "predict_proba_meta": _META,
        "prefix": _IGNORED,
        "transform_meta": _META,
    },
    "KMeans": {
        "init_max_iter": _IGNORED,
        "n_jobs": _IGNORED,
        "oversampling_factor": _IGNORED,
        "precompute_distances": _IGNORED,
    },
    "LinearRegression": {
        **_GLM_REGRESSOR,
        "C": _Refused("use alpha, such as Ridge(alpha=1 / (2 * C))", unless=(math.inf,)),
        "penalty": _Refused("Ridge has the penalty 'l2', and Lasso 'l1'", unless=(None,)),
        "verbose": _IGNORED,
    },
    "LogisticRegression": _GLM,
    "OneHotEncoder": {
        "categorical_features": _COLUMNS,
        "n_values": _Refused("use categories", unless=(None,)),
    },
    "OrdinalEncoder": {"columns": _COLUMNS},
    "PoissonRegression": {
        **_GLM_REGRESSOR,
        "n_jobs": _IGNORED,
        "penalty": _Refused("the penalty is 'l2'; change it with C and l1_ratio", unless=("l2",)),
    },
    "PolynomialFeatures": {"preserve_dataframe": _PRESERVE_FRAME},
    "RandomizedSearchCV": _SEARCH,
    "ShuffleSplit": {
        "blockwise": _Refused(
            "leave blockwise out to shuffle all rows, or use train_test_split for a lazy split"
        )
    },
    "TruncatedSVD": {
        "compute": _Refused("fit always computes the components; leave compute out", unless=(True,))
    },
    "get_scorer": {
        "compute": _Refused("the result is a number; leave compute out", unless=(True,))
    },
    "log_loss": {"eps": _Refused("leave eps out, or clip the probabilities first")},
    "make_regression": {
        "effective_rank": _Refused("use sklearn.datasets.make_regression", unless=(None,)),
        "tail_strength": _IGNORED,  # It matters only with an effective rank.
    },
    "mean_squared_error": {"squared": _Refused("use root_mean_squared_error", unless=(True,))},
    "pairwise_distances_argmin_min": {"batch_size": _IGNORED},
    "train_test_split": {"blockwise": _IGNORED, "convert_mixed_types": _IGNORED},
}

_ALTERNATIVES = {
    "BlockwiseVotingClassifier": "RandomForestClassifier, whose trees learn from all blocks",
    "BlockwiseVotingRegressor": "RandomForestRegressor, whose trees learn from all blocks",
    "FeatureHasher": "TableVectorizer for columns of ids, or HashingVectorizer for tokens",
    "IncrementalSearchCV": "HyperbandSearchCV",
    "InverseDecaySearchCV": "HyperbandSearchCV",
    "SpectralClustering": "KMeans, or scikit-learn's SpectralClustering for a sample of the rows",
    "xgboost": "HistGradientBoostingClassifier or HistGradientBoostingRegressor",
}


def accepts_dask_ml_arguments(function: Callable[P, T]) -> Callable[P, T]:
    """Let a function take the extra arguments of its namesake in dask-ml, if there are any.

    An argument that would have no effect here is ignored. Any other raises an error that suggests a
    replacement.
    """
    if function.__name__ not in _ARGUMENTS:
        return function
    return _drop_arguments(function, namesake=function.__name__)


def init_accepts_dask_ml_arguments(cls: type[T]) -> type[T]:
    """Do for the constructor of a class what `accepts_dask_ml_arguments` does for a function."""
    cls.__init__ = _drop_arguments(cls.__init__, namesake=cls.__name__)  # type: ignore[method-assign]
    return cls


def _drop_arguments(function: Callable[P, T], namesake: str) -> Callable[P, T]:
    """Wrap a function to ignore or refuse the keywords that only dask-ml's ``namesake`` has."""
    refusals = _ARGUMENTS[namesake]

    @wraps(function)
    def call(*args: P.args, **kwargs: P.kwargs) -> T:
        for name, refusal in refusals.items():
            if name not in kwargs:
                continue
            value = kwargs.pop(name)
            if refusal is not None and not refusal.allows(value):
                raise IncompatibleError(
                    f"{namesake}({name}={value!r}) is not available: {refusal.advice}"
                )
        return function(*args, **kwargs)

    return call


def refuse_dask_ml_name(module: str, name: str) -> None:
    """Raise an error that says what to use instead, if ``name`` exists only in dask-ml."""
    # An AttributeError would not do, because `from ... import` discards its message. The price is
    # that `hasattr` raises for these few names too.
    if name in _ALTERNATIVES:
        raise ModuleNotFoundError(f"{module} has no {name}: use {_ALTERNATIVES[name]}")
