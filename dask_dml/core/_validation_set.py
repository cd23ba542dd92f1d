"""What the models that take ``X_val`` say if it does not suit them."""

from __future__ import annotations

from dask_dml._utils.call_site import warn_at_call_site
from dask_dml.errors import DataWarning

PIPELINE_RECIPE = """A pipeline does not transform X_val, so fit it in two steps:

    features = pipeline[:-1].fit_transform(X, y)
    pipeline[-1].fit(features, y, X_val=pipeline[:-1].transform(X_val), y_val=y_val)"""


def warn_of_first_round(estimator: object, has_given_set: bool) -> None:
    """Warn that no later round has improved on the first."""
    advice = "The features may not predict the target, or the learning rate may be too high"
    if has_given_set:
        advice = f"Check that X_val is prepared like X. {PIPELINE_RECIPE}"
    warn_at_call_site(
        f"early stopping has kept only the first round of {type(estimator).__name__}, because no "
        f"later one did better on the validation set. {advice}",
        DataWarning,
    )
