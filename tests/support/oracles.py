"""Arguments for scikit-learn's logistic regression, whose names changed in version 1.10."""

import numpy as np
from sklearn.linear_model import LogisticRegression

HAS_ALPHA = "alpha" in LogisticRegression().get_params()


def translated(**arguments):
    """Replace arguments or search grids that the installed scikit-learn deprecates."""
    if not HAS_ALPHA:
        return arguments
    current = {}
    for key, value in arguments.items():
        prefix, separator, name = key.rpartition("__")
        if name == "C":
            current[f"{prefix}{separator}alpha"] = np.divide(1.0, value).tolist()
        elif name == "Cs":
            current["alphas"] = value if isinstance(value, int) else np.divide(1.0, value)
        elif name != "use_legacy_attributes" or value:
            current[key] = value
    return current


def get_fitted(model, name):
    """Return a fitted attribute, deriving `C_` and `Cs_` from `alpha_` and `alphas_`."""
    if HAS_ALPHA and name in ("C_", "Cs_"):
        with np.errstate(divide="ignore"):
            return np.divide(1.0, getattr(model, name.replace("C", "alpha")))
    return getattr(model, name)


def get_c(model):
    """Return the C of a fitted logistic regression of either package."""
    if hasattr(model, "scores_"):
        return get_fitted(model, "C_")
    may_have_alpha = model.C == 1.0 and getattr(model, "alpha", None) is not None
    if model.C != "deprecated" and not may_have_alpha:
        return model.C
    return 1.0 / model.alpha if model.alpha else np.inf
