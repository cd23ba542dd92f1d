"""scikit-learn's cross-validation splitters, which dask-ml's users import from here."""

from sklearn.model_selection import (
    GroupKFold,
    KFold,
    ShuffleSplit,
    StratifiedKFold,
    TimeSeriesSplit,
    check_cv,
)

__all__ = ["GroupKFold", "KFold", "ShuffleSplit", "StratifiedKFold", "TimeSeriesSplit", "check_cv"]
