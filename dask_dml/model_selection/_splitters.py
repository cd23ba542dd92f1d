"""scikit-learn's cross-validation splitters, re-exported for compatibility with dask-ml."""

from sklearn.model_selection import (
    GroupKFold,
    KFold,
    ShuffleSplit,
    StratifiedKFold,
    TimeSeriesSplit,
    check_cv,
)

__all__ = ["GroupKFold", "KFold", "ShuffleSplit", "StratifiedKFold", "TimeSeriesSplit", "check_cv"]
