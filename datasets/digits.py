"""Handwritten digits of 8 x 8 pixels, in ten classes. See the data card `digits.md`."""

from __future__ import annotations

import os

import numpy as np
from sklearn.datasets import load_digits

from dask_dml._data.zarr.dataset import Dataset

from ._source import Split, draw_test_mask, write_split

__all__ = ["load", "write"]

FEATURE_NAMES = tuple(f"pixel_{row}_{column}" for row in range(8) for column in range(8))


def load(seed: int = 0) -> Split:
    """Load the images bundled with scikit-learn, split at random according to ``seed``.

    X is a float32 array of shape (n, 64), with the grey values of each image from 0 to 1 in
    row-major order.

    Examples
    --------
    >>> from dask_dml.datasets import digits
    >>> data = digits.load()
    >>> data.train_X.shape, data.test_X.shape
    ((1438, 64), (359, 64))
    """
    images, digits = load_digits(return_X_y=True)
    X = (images / 16).astype(np.float32)
    y = digits.astype(np.int8)
    is_test = draw_test_mask(len(y), seed)
    return Split(X[~is_test], y[~is_test], X[is_test], y[is_test])


def write(
    directory: str | os.PathLike[str], seed: int = 0, overwrite: bool = False
) -> tuple[Dataset, Dataset]:
    """Write the training and test images as Zarr datasets, and return both.

    They are written to `train.zarr` and `test.zarr` in ``directory``. If they already exist,
    StoreExistsError is raised unless ``overwrite`` is true. See `load` for ``seed``.

    Examples
    --------
    >>> import tempfile
    >>> from dask_dml.datasets import digits
    >>> with tempfile.TemporaryDirectory() as folder:
    ...     train, test = digits.write(folder)
    ...     train.n_rows, test.n_rows
    (1438, 359)
    """
    return write_split(
        directory, load(seed), overwrite, feature_names=FEATURE_NAMES, target="digit"
    )


def __dir__() -> list[str]:
    return __all__
