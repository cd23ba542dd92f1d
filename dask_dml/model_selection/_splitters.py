"""scikit-learn's cross-validation splitters, re-exported for compatibility with dask-ml."""

import sklearn.model_selection
from sklearn.model_selection import GroupKFold, KFold, StratifiedKFold, check_cv

from dask_dml._utils.dask_ml_names import init_accepts_dask_ml_arguments

__all__ = ["GroupKFold", "KFold", "ShuffleSplit", "StratifiedKFold", "check_cv"]


@init_accepts_dask_ml_arguments
class ShuffleSplit(sklearn.model_selection.ShuffleSplit):
    """Random splits into a training set and a test set.

    Parameters and splits are those of `sklearn.model_selection.ShuffleSplit`.

    Raises
    ------
    IncompatibleError
        If dask-ml's ``blockwise`` is given. Rows are always shuffled across blocks.

    Examples
    --------
    >>> from dask_dml.model_selection import ShuffleSplit
    >>> splitter = ShuffleSplit(n_splits=2, test_size=0.25, random_state=0)
    >>> [len(test) for train, test in splitter.split(range(8))]
    [2, 2]
    """
