"""Errors that translate the parameter names of LightGBM and XGBoost into ours."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import wraps
from typing import ParamSpec, TypeVar

P = ParamSpec("P")
T = TypeVar("T")

# What to use here, and the names that it replaces. `docs/models/trees.md` has the same table.
_REPLACEMENTS = {
    "max_iter": "n_estimators num_iterations num_boost_round num_round num_trees",
    "learning_rate": "eta shrinkage_rate",
    "max_leaf_nodes": "num_leaves max_leaves",
    "min_samples_leaf": "min_child_samples min_data_in_leaf",
    "min_hessian_leaf": "min_child_weight min_sum_hessian_in_leaf",
    "min_gain_to_split": "min_split_gain gamma min_split_loss",
    "l1_regularization": "reg_alpha lambda_l1",
    "l2_regularization": "reg_lambda lambda_l2",
    "subsample": "bagging_fraction bagging_freq subsample_freq",
    "max_features_per_tree": "colsample_bytree feature_fraction",
    "max_thresholds": "extra_trees",
    "max_features": "colsample_bynode colsample_bylevel feature_fraction_bynode",
    "max_bins": "max_bin",
    "loss": "objective",
    "power": "tweedie_variance_power",
    "delta": "huber_slope",
    "quantile or delta": "alpha quantile_alpha",
    "scoring": "metric eval_metric",
    "n_iter_no_change": "early_stopping_rounds early_stopping_round",
    "class_weight": "scale_pos_weight is_unbalance",
    "categorical_features": "categorical_feature enable_categorical",
    "monotonic_cst": "monotone_constraints",
    "interaction_cst": "interaction_constraints",
    "random_state": "seed",
    "verbose": "verbosity verbose_eval",
    "warm_start": "init_model xgb_model",
    "fit(X, y, X_val=..., y_val=...)": "eval_set valid_sets eval_X eval_y",
    "fit(..., sample_weight_val=...)": "eval_sample_weight sample_weight_eval_set",
    "fit(X, y, offset=...)": "init_score base_margin",
    "fit(..., offset_val=...)": "eval_init_score base_margin_eval_set",
}
OUR_NAMES = {name: ours for ours, names in _REPLACEMENTS.items() for name in names.split()}
# LightGBM and XGBoost take these in `fit`, and we take them in the constructor.
_IN_FIT = {
    "callbacks": "the constructor's n_iter_no_change, verbose and callbacks",
    "verbose": "the constructor's verbose",
}


def refuse_foreign_names(
    estimator: object, names: Iterable[str], error: type[Exception], method: str = ""
) -> None:
    """Raise ``error`` if any of the names of arguments belongs to LightGBM or XGBoost."""
    replacements = (OUR_NAMES | _IN_FIT) if method == "fit" else OUR_NAMES
    advice = [f"for {name}, use {replacements[name]}" for name in names if name in replacements]
    if advice:
        raise error(
            f"{type(estimator).__name__} takes scikit-learn's parameter names, not those of "
            f"LightGBM or XGBoost: {'; '.join(advice)}"
        )


def explains_foreign_names(method: Callable[P, T]) -> Callable[P, T]:
    """Decorate a method so that a keyword of LightGBM or XGBoost raises a helpful TypeError."""

    @wraps(method)
    def call(*args: P.args, **kwargs: P.kwargs) -> T:
        refuse_foreign_names(args[0], kwargs, TypeError, method.__name__)
        return method(*args, **kwargs)

    return call


def constructor_explains_foreign_names(cls: type[T]) -> type[T]:
    """Apply `explains_foreign_names` to a generated constructor."""
    cls.__init__ = explains_foreign_names(cls.__init__)  # type: ignore[method-assign]
    return cls
