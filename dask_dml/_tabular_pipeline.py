"""`tabular_pipeline`, the model to try first on any table."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Literal

from sklearn.pipeline import Pipeline, make_pipeline

from dask_dml.ensemble import HistGradientBoostingClassifier, HistGradientBoostingRegressor
from dask_dml.errors import IncompatibleError
from dask_dml.preprocessing import TableVectorizer

if TYPE_CHECKING:
    from dask_dml._call.runtime.runtime import Runtime


def tabular_pipeline(
    estimator: Literal["classifier", "regressor"],
    *,
    time: str | None = None,
    groups: str | None = None,
    runtime: Runtime | None = None,
    **parameters: Any,
) -> Pipeline:
    """Return a pipeline of `TableVectorizer` and boosted trees that suits most tables.

    The estimators keep scikit-learn's defaults, with which trees overfit small tables and stop too
    early on large ones. This pipeline's parameters were chosen on real tables instead. It is
    deterministic, and can be searched and saved like any other.

    Parameters
    ----------
    estimator : {"classifier", "regressor"}
        Whether the target has classes or amounts.
    time : str, optional
        A column of dates or numbers, if predictions are for later rows. Early stopping then
        validates on the latest rows, and target means do not look ahead.
    groups : str, optional
        A column such as "customer", if predictions are for new ones. Early stopping and the folds
        of target means then keep each group whole. The column is no feature.
    runtime : Runtime or None
        Where the trees are fitted. None uses the current Dask client if there is one, otherwise
        this process.
    **parameters
        Any others of `HistGradientBoostingClassifier` or its regressor, such as ``loss``.

    Returns
    -------
    sklearn.pipeline.Pipeline
        Its steps are named after their classes, such as "histgradientboostingclassifier".

    Raises
    ------
    IncompatibleError
        If `estimator` is anything else.

    References
    ----------
    The name and the idea are those of ``skrub.tabular_pipeline``.

    Examples
    --------
    >>> import pandas as pd
    >>> import dask_dml as dml
    >>> orders = pd.DataFrame({"amount": range(200), "country": ["NL", "DE"] * 100})
    >>> model = dml.tabular_pipeline("classifier").fit(orders, orders["amount"] > 120)
    >>> model.predict(pd.DataFrame({"amount": [15, 180], "country": ["DE", "FR"]})).tolist()
    [False, True]
    """
    if estimator not in ("classifier", "regressor"):
        raise IncompatibleError(
            f"tabular_pipeline takes 'classifier' or 'regressor', got {estimator!r}. For another "
            "model, use make_pipeline(TableVectorizer(), model)"
        )
    has_classes = estimator == "classifier"
    trees = HistGradientBoostingClassifier if has_classes else HistGradientBoostingRegressor
    tuned: dict[str, Any] = {
        "learning_rate": 0.07,
        "max_leaf_nodes": "auto",
        "max_iter": 1000,
        "min_samples_leaf": 5,
        "l2_regularization": 3.0,
        # This keeps the trees of settled classes small. Gains in amounts depend on their unit.
        "min_gain_to_split": 0.01 if has_classes else 0.0,
        "max_features": 0.35,
        "max_thresholds": 4,
        "early_stopping": True,
        "validation_fraction": 0.2,
        "n_iter_no_change": 20,
        "tol": "auto",
        "refit": False if parameters.get("warm_start") else "auto",
    }
    target_type: Any = "multiclass" if has_classes else "continuous"
    return make_pipeline(
        TableVectorizer(for_trees=True, target_type=target_type, groups=groups, time=time),
        trees(runtime=runtime, **tuned | parameters),
    )
