"""Fits a click log with polars and LightGBM, in a process of its own; started by parquet.py.

    python tests/benchmarks/click_peer.py TRAIN_FOLDER TEST_FOLDER TARGET

The training files are Parquet or CSV. Prints the CPU seconds from the folder to the fitted model,
and the test log loss, as JSON.
"""

from __future__ import annotations

import json
import sys
import time
from pathlib import Path

import lightgbm
import numpy as np
import polars as pl
from numpy.typing import NDArray

MIN_CATEGORY_ROWS = 50
N_TREES = 100


def select_categories(column: pl.Series) -> pl.Enum:
    counts = column.drop_nulls().value_counts()
    return pl.Enum(counts.filter(pl.col("count") >= MIN_CATEGORY_ROWS)[column.name].sort())


def encode(X: pl.DataFrame, categories: dict[str, pl.Enum]) -> NDArray[np.float32]:
    """Replace frequent ids by their codes, and the others by NaN."""
    codes = (
        pl.col(name).cast(each, strict=False).to_physical() for name, each in categories.items()
    )
    return X.with_columns(codes).cast(pl.Float32).to_numpy()


def main(train_folder: str, test_folder: str, target: str) -> None:
    started_s = time.process_time()
    is_csv = any(Path(train_folder).glob("*.csv"))
    X = pl.read_csv(f"{train_folder}/*.csv") if is_csv else pl.read_parquet(train_folder)
    y = X.drop_in_place(target).to_numpy()
    categories = {each.name: select_categories(each) for each in X if each.dtype == pl.String}
    rows = lightgbm.Dataset(
        encode(X, categories), y, feature_name=X.columns, categorical_feature=[*categories]
    )
    model = lightgbm.train({"objective": "binary", "verbose": -1}, rows, N_TREES)
    cpu_s = time.process_time() - started_s

    test = pl.read_parquet(test_folder)
    probabilities = model.predict(encode(test.drop(target), categories))
    likelihoods = np.where(test[target].to_numpy(), probabilities, 1 - probabilities)
    print(json.dumps({"cpu_s": cpu_s, "loss": -np.log(likelihoods).mean()}))


if __name__ == "__main__":
    main(*sys.argv[1:])
