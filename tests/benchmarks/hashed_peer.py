"""Fits hashed rows with Vowpal Wabbit, in a process of its own; started by hashed_ids.py.

    python tests/benchmarks/hashed_peer.py FOLDER N_EPOCHS

Reads X.npz and y.npy, and prints the CPU seconds of training from its cache.
It keeps its own learning rates, and has no penalty, so its objective cannot be compared.
"""

from __future__ import annotations

import os
import sys
import time
from pathlib import Path

import numpy as np
import scipy.sparse
from vowpalwabbit import Workspace


def main(folder: str, n_epochs: str) -> None:
    os.chdir(folder)
    X = scipy.sparse.load_npz("X.npz")
    n_columns = X.shape[1]  # The column after the last is the intercept.
    with Path("rows.vw").open("w") as file:
        for label, columns in zip(
            np.load("y.npy"), np.split(X.indices, X.indptr[1:-1]), strict=True
        ):
            print(2 * label - 1, "|", *columns.tolist(), n_columns, file=file)
    options = f"--quiet --noconstant -b {n_columns.bit_length()} --cache_file rows.cache -d rows.vw"
    Workspace(f"{options} --noop").finish()
    start_s = time.process_time()
    model = Workspace(f"{options} --loss_function logistic --holdout_off --passes {n_epochs}")
    print(time.process_time() - start_s)
    model.finish()


if __name__ == "__main__":
    main(*sys.argv[1:])
