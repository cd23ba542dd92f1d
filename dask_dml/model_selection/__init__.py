"""Training and test rows, and searches for the best parameters, for data of any size."""

from sklearn.model_selection import (
    GroupKFold,
    KFold,
    ShuffleSplit,
    StratifiedKFold,
    TimeSeriesSplit,
    check_cv,
)

from dask_dml.late import late_names
from dask_dml.model_selection.searching import (
    GridSearchCV,
    HalvingRandomSearchCV,
    HyperbandSearchCV,
    RandomizedSearchCV,
    SuccessiveHalvingSearchCV,
    cross_val_predict,
    cross_val_score,
    cross_validate,
)
from dask_dml.model_selection.splitting import compute_n_splits, train_test_split

__getattr__ = late_names(__name__, {})

__all__ = [
    "GridSearchCV",
    "GroupKFold",
    "HalvingRandomSearchCV",
    "HyperbandSearchCV",
    "KFold",
    "RandomizedSearchCV",
    "ShuffleSplit",
    "StratifiedKFold",
    "SuccessiveHalvingSearchCV",
    "TimeSeriesSplit",
    "check_cv",
    "compute_n_splits",
    "cross_val_predict",
    "cross_val_score",
    "cross_validate",
    "train_test_split",
]
