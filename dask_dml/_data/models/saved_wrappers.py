"""What is saved of the meta-estimators that calibrate, set a threshold or transform the target.

They are scikit-learn's classes, and are loaded with their real fitted attributes. Only the classes
and functions that are listed here can be named by a file.
"""

from __future__ import annotations

from importlib import import_module
from inspect import signature
from typing import Any

import numpy as np
import scipy.special
import sklearn
from sklearn.base import BaseEstimator

from dask_dml._utils.compat import sklearn as compat
from dask_dml._utils.functions import SavedFunction
from dask_dml._utils.pipelines import (
    WRAPPER_MODULES,
    WRAPPERS,
    get_wrapped,
    has_listed_class,
    is_wrapper,
)
from dask_dml._utils.serialization import require
from dask_dml.errors import IncompatibleError

LOGARITHMS: dict[str, np.ufunc] = {
    "log": np.log,
    "exp": np.exp,
    "log1p": np.log1p,
    "expm1": np.expm1,
    "log2": np.log2,
    "exp2": np.exp2,
    "log10": np.log10,
    "exp10": scipy.special.exp10,
}
# The module of each class that this module saves.
MODULES = WRAPPER_MODULES | compat.CALIBRATION_PARTS
# Prediction does not need these parameters, so objects such as splitters get a stand-in.
_TRAINING_PARAMETERS = ("cv", "scoring", "random_state")
_PRIVATE_ATTRIBUTES = (compat.TARGET_NDIM_ATTRIBUTE, "_coordinates")


def is_wrapper_or_part(value: object) -> bool:
    """Whether a value is of one of the listed classes, and not merely of a subclass."""
    return has_listed_class(value, MODULES)


def is_fitted_name(name: str) -> bool:
    """Whether a name is that of a public fitted attribute, such as ``coef_``."""
    return name.endswith("_") and not name.startswith("_")


def _is_saved(cls: type, name: str) -> bool:
    return is_fitted_name(name) or name in _PRIVATE_ATTRIBUTES or name in signature(cls).parameters


def get_wrapper_state(wrapper: BaseEstimator) -> dict[str, Any]:
    """Return the attributes to save of a wrapper or of one of its parts, fitted or not."""
    cls = type(wrapper)
    state = {name: value for name, value in vars(wrapper).items() if _is_saved(cls, name)}
    # Prediction does not need objects such as a splitter or a scorer, so a placeholder is saved.
    for name in _TRAINING_PARAMETERS:
        if not isinstance(state.get(name), str | int | float | np.number | None):
            state[name] = SavedFunction.of(name, state[name])
    if is_wrapper(wrapper):
        inner_model_attributes = WRAPPERS[cls.__name__]
        if inner_model_attributes.fitted in state:
            # Only the fitted model is saved. The given one may hold column selectors, which cannot
            # be saved, or be frozen, and so be the same model again.
            del state[inner_model_attributes.parameter]
    if "best_threshold_" in state:  # a fitted TunedThresholdClassifierCV
        state["pos_label"] = compat.get_tuned_pos_label(wrapper)
    # What calibrators take as input depends on the version of scikit-learn, so we record it.
    if "calibrators" in state and hasattr(wrapper.estimator, "predict_proba"):
        state["calibrates_probabilities"] = compat.calibrates_probabilities()
    if cls.__name__ == "IsotonicRegression":
        state.pop("f_", None)  # a SciPy interpolator, which is rebuilt from the thresholds
    return state


def build_wrapper(name: str, /, **state: Any) -> BaseEstimator:
    """Rebuild an instance of the class ``name`` from the output of `get_wrapper_state`."""
    if "calibrates_probabilities" in state:
        _check_calibration(state["calibrates_probabilities"])
    cls = getattr(import_module(MODULES[name]), name)
    wrapper: BaseEstimator = object.__new__(cls)
    # A later version of scikit-learn may have added parameters, which get their default values.
    for parameter in signature(cls).parameters.values():
        is_required = parameter.default is parameter.empty
        vars(wrapper)[parameter.name] = None if is_required else parameter.default
    vars(wrapper).update({key: value for key, value in state.items() if _is_saved(cls, key)})
    if name in WRAPPERS:
        _restore_given_model(wrapper, WRAPPERS[name].parameter)
    if "best_threshold_" in state:  # a fitted TunedThresholdClassifierCV
        compat.set_tuned_pos_label(wrapper, state["pos_label"])
    if "X_thresholds_" in state:  # a fitted IsotonicRegression
        for key in ("X_thresholds_", "y_thresholds_"):
            require(state[key].ndim == 1 and state[key].dtype.kind == "f", key)
        compat.build_interpolation(wrapper)
    return wrapper


def _restore_given_model(wrapper: BaseEstimator, parameter_name: str) -> None:
    """Let the fitted model stand in for the given one, which was not saved. A new fit clones it."""
    models = get_wrapped(wrapper)
    require(models and all(isinstance(model, BaseEstimator) for model in models), parameter_name)
    setattr(wrapper, parameter_name, models[0])


def _check_calibration(was_fitted_on_probabilities: bool) -> None:
    """Raise IncompatibleError if saved calibrators would get other inputs than in their fit."""
    if was_fitted_on_probabilities != compat.calibrates_probabilities():
        versions = ">=1.10" if was_fitted_on_probabilities else "<1.10"
        raise IncompatibleError(
            f"this CalibratedClassifierCV was saved with scikit-learn{versions}, and the installed "
            f"{sklearn.__version__} calibrates other scores, so its probabilities could be wrong: "
            f"install 'scikit-learn{versions}', or calibrate the model again"
        )


def get_logarithm(name: str) -> np.ufunc:
    """Return a logarithm or its inverse, or raise LookupError for any other name."""
    return LOGARITHMS[name]
