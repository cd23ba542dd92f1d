"""A Dask frame of unknown lengths that counts how often each partition is read, in any process."""

from pathlib import Path

import dask.dataframe as dd
import numpy as np
import pandas as pd
import scipy.sparse

from dask_dml.cluster import KMeans
from dask_dml.decomposition import PCA
from dask_dml.ensemble import HistGradientBoostingClassifier, RandomForestClassifier
from dask_dml.linear_model import LogisticRegression, SGDClassifier
from dask_dml.naive_bayes import GaussianNB
from dask_dml.preprocessing import StandardScaler, TableVectorizer

LENGTHS = (300, 0, 170, 240)
NUMBERS = ["a", "b"]


def make_partition(number):
    rng = np.random.default_rng(number)
    n_rows = LENGTHS[number]
    part = pd.DataFrame(rng.normal(size=(n_rows, 2)), columns=NUMBERS)
    # Each partition has a city of its own, and meets the others in another order.
    cities = ["Rome", "Oslo", f"City {9 - number}"]
    part["city"] = pd.Series(rng.choice(cities, n_rows), dtype="str")
    part["weight"] = rng.uniform(1, 2, n_rows)
    part["y"] = (part["a"] + (part["city"] == "Oslo") > rng.normal(size=n_rows)).astype(int)
    return part


def _read(number, log, on_read):
    with Path(log).open("a") as file:
        file.write(f"{number}\n")
    if on_read is not None:
        on_read(number)
    return make_partition(number)


class CountedPartitions:
    def __init__(self, folder, on_read=None):
        self._log = folder / "reads"
        self._log.touch()
        numbers = range(len(LENGTHS))
        meta = make_partition(0).iloc[:0]
        self.frame = dd.from_map(_read, numbers, args=[str(self._log), on_read], meta=meta)

    def take_counts(self):
        """Return the reads of each partition since the last call."""
        numbers = list(map(int, self._log.read_text().split()))
        self._log.write_text("")
        return np.bincount(numbers, minlength=len(LENGTHS)).tolist()


def numbers(frame):
    return {"X": frame[NUMBERS], "y": frame["y"]}


def weighted(frame):
    return {**numbers(frame), "sample_weight": frame["weight"]}


def weighted_without_target(frame):
    return {"X": frame[NUMBERS], "sample_weight": frame["weight"]}


def target_in_memory(frame):
    return {"X": frame[NUMBERS], "y": frame["y"].compute().to_numpy()}


def with_offset(frame):
    return {**weighted(frame), "offset": frame["b"]}


def with_text(frame):
    return {**weighted(frame), "X": frame[["city", *NUMBERS]]}


def with_categories(frame):
    return {**weighted(frame), "X": frame[["city", *NUMBERS]].astype({"city": "category"})}


def filtered_arrays(frame):
    rows = frame[[*NUMBERS, "y"]].to_dask_array()
    rows = rows[rows[:, 1] < 1.0]
    return {"X": rows[:, :2], "y": rows[:, 2]}


def sparse_arrays(frame):
    given = filtered_arrays(frame)
    X = given["X"].map_blocks(scipy.sparse.csr_array, meta=scipy.sparse.csr_array((0, 2)))
    return {**given, "X": X}


def scaled(frame):
    return {**weighted(frame), "X": StandardScaler().fit_transform(frame[NUMBERS])}


def vectorized(frame, for_trees=False):
    X = TableVectorizer(for_trees=for_trees).fit_transform(frame[["city", *NUMBERS]])
    return {"X": X, "y": frame["y"]}


def vectorized_for_trees(frame):
    return vectorized(frame, for_trees=True)


def boosting(**parameters):
    return HistGradientBoostingClassifier(max_iter=2, max_depth=2, **parameters)


FITS = {
    "linear": (LogisticRegression(), weighted),
    "linear, y in memory": (LogisticRegression(), target_in_memory),
    "linear, arrays": (LogisticRegression(), filtered_arrays),
    "linear, sparse": (LogisticRegression(), sparse_arrays),
    "linear, scaled": (LogisticRegression(), scaled),
    "linear, vectorized": (LogisticRegression(), vectorized),
    "sgd": (SGDClassifier(loss="log_loss", max_iter=2, tol=None), numbers),
    "boosting": (boosting(early_stopping=True), with_offset),
    "boosting, arrays": (boosting(), filtered_arrays),
    "boosting, text": (boosting(categorical_features=["city"]), with_text),
    "boosting, categories": (boosting(), with_categories),
    "boosting, vectorized": (boosting(), vectorized_for_trees),
    "forest": (RandomForestClassifier(n_estimators=2, max_depth=2), with_categories),
    "k-means": (KMeans(n_clusters=2), weighted_without_target),
    "pca": (PCA(), numbers),
    "naive Bayes": (GaussianNB(), weighted),
}
