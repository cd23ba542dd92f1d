"""What the models that take ``X_val`` say if it does not suit them."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from dask_dml._utils.call_site import warn_at_call_site
from dask_dml.errors import DataError, DataWarning

PIPELINE_RECIPE = """If a pipeline does not transform X_val, fit it in two steps:

    features = pipeline[:-1].fit_transform(X, y)
    pipeline[-1].fit(features, y, X_val=pipeline[:-1].transform(X_val), y_val=y_val)"""


@contextmanager
def reading_validation_set(arguments: str = "X_val, y_val") -> Iterator[None]:
    """Make errors name the validation set, since the shared checks speak only of X and y."""
    try:
        yield
    except (TypeError, ValueError) as error:
        raise DataError(
            f"in the validation set ({arguments}): {error}. {PIPELINE_RECIPE}"
        ) from error


def warn_of_first_round(estimator: object, has_given_set: bool) -> None:
    """Warn that no later round has improved on the first."""
    advice = "The features may not predict the target, or the learning rate may be too high"
    if has_given_set:
        advice = (
            "Check that X_val is prepared like X. If a pipeline does not transform X_val, give "
            "its last step pipeline[:-1].transform(X_val)"
        )
    warn_at_call_site(
        f"early stopping has kept only the first round of {type(estimator).__name__}, because no "
        f"later one did better on the validation set. {advice}",
        DataWarning,
    )
