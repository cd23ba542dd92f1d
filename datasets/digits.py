"""Handwritten digits of 8 x 8 pixels, in ten classes. See the card `digits.md`."""

from __future__ import annotations

import os

import numpy as np
from sklearn.datasets import load_digits

from dask_dml._data.dataset import Dataset

from ._source import Split, held_out, write_split

__all__ = ["load", "write"]

FEATURE_NAMES = tuple(f"pixel_{row}_{column}" for row in range(8) for column in range(8))


def load(seed: int = 0) -> Split:
    """Read the images that come with scikit-learn; ``seed`` chooses the ones that are held out.

    X has grey levels from 0 to 1, row by row of the image: an array of shape (n, 64) in float32.
    """
    images, digits = load_digits(return_X_y=True)
    X = (images / 16).astype(np.float32)
    y = digits.astype(np.int8)
    is_test = held_out(len(y), seed)
    return Split(X[~is_test], y[~is_test], X[is_test], y[is_test])


def write(
    directory: str | os.PathLike[str], seed: int = 0, overwrite: bool = False
) -> tuple[Dataset, Dataset]:
    """Write the training and test images as datasets.

    The folder ``directory`` gets `train.zarr` and `test.zarr`. Existing datasets raise
    StoreExistsError, unless ``overwrite`` is true. See `load` for ``seed``.
    """
    return write_split(
        directory, load(seed), overwrite, feature_names=FEATURE_NAMES, target="digit"
    )


def __dir__() -> list[str]:
    return __all__
