"""Stores of several parties, whose values can be recognized wherever they turn up."""

from __future__ import annotations

import hashlib
import uuid
from copy import copy
from dataclasses import dataclass
from pathlib import Path

import dask.dataframe as dd
import numpy as np
import pandas as pd
from scipy import sparse

import dask_dml as dml
from dask_dml._data.collections.indexing import locate_rows
from support.leaks import TARGET_PARTY, Marks, mark_runs, mark_values
from support.tripwire import FEATURES

N_ROWS = 500
BLOCK_ROWS = 100
N_UNMATCHED = 20
KEY = b"a shared secret"
ROWS_OF = {"bank": slice(0, 200), "shop": slice(200, N_ROWS)}
COLUMN_OF = {"shop": "a", "bank": "b", "clinic": "c"}


def make_table(n_rows):
    # The seed differs from those of `tripwire.TABLE`, whose rows are no secret.
    rng = np.random.default_rng(59)
    table = pd.DataFrame(rng.uniform(size=(n_rows, 3)), columns=FEATURES)
    return table.assign(
        amount=1.0 + table["a"] + rng.uniform(size=n_rows),
        label=(table["a"] > rng.uniform(size=n_rows)).astype(int),
        weight=rng.uniform(0.5, 2.0, n_rows),
        id=rng.integers(2**60, 2**62, n_rows),
        region=rng.integers(4, size=n_rows),
    )


SECRETS = make_table(N_ROWS + N_UNMATCHED)
MATCHED = SECRETS[:N_ROWS]


@dataclass(eq=False)
class Federation:
    """`SECRETS`, divided among parties. Each has stores for the targets "label", "amount", None."""

    folder: Path
    layout: str  # "horizontal" or "vertical"
    storage: dict[str, str | None]  # "dense", "sparse", "categorical", or None for no columns
    is_weighted: bool = True
    key: bytes | None = None

    def __post_init__(self):
        self.parties = [*self.storage]
        self.marks = [mark for party in self.parties for mark in self._mark_store(party)]
        for target in ("label", "amount", None):
            for party in self.parties:
                self._write(party, target)

    def get_store(self, party, target):
        return self.folder / str(target) / f"{party}.party.zarr"

    def open(self, target):
        stores = [self.get_store(party, target) for party in self.parties]
        join = "rows" if self.layout == "horizontal" else "id"
        return dml.open_dataset(stores, join=join, owners=self.parties, key=self.key)

    def mark_rows(self, kind, values):
        """Mark values that were computed for each row, such as predictions."""
        rows_of = ROWS_OF if self.layout == "horizontal" else {TARGET_PARTY: slice(None)}
        return [
            mark_values(kind, party, np.setdiff1d(values[rows], select_extremes(values)))
            for party, rows in rows_of.items()
        ]

    def with_blocks_of(self, *selections):
        """Return a copy in which the extremes of these datasets' blocks are no secret either."""
        blocks = [
            block.compute().reshape(block.shape[0], -1).astype(float)
            for dataset in selections
            for array in (dataset.X, dataset.y)
            for block in array.blocks.ravel()
        ]
        extremes = [value for block in blocks for value in (*block.min(axis=0), *block.max(axis=0))]
        return self.disclosing(extremes)

    def disclosing(self, values):
        """Return a copy in which these values are no secret."""
        known = mark_values("", "", values).patterns
        copied = copy(self)
        copied.marks = [mark._replace(patterns=mark.patterns - known) for mark in self.marks]
        return copied

    def _select_rows(self, party):
        if self.layout == "horizontal":
            return SECRETS[ROWS_OF[party]]
        return SECRETS.sample(frac=1.0, random_state=0) if party == "shop" else MATCHED

    def _select_features(self, party):
        if self.storage[party] is None:
            return []
        return FEATURES if self.layout == "horizontal" else [COLUMN_OF[party]]

    def _has_target(self, party):
        return self.layout == "horizontal" or party == TARGET_PARTY

    def _write(self, party, target):
        store = self.get_store(party, target)
        rows = self._select_rows(party)
        features = self._select_features(party)
        target = target if self._has_target(party) else None
        weight = "weight" if target and self.is_weighted else None
        chunks = (BLOCK_ROWS, -1)
        if self.storage[party] == "categorical":
            table = rows[[*features, "region", "id", *filter(None, [target, weight])]]
            roles = {"categorical": ["region"], "ids": "id", "sample_weight": weight}
            dml.ingest(table, store, target, chunks=chunks, **roles)
            return
        X = rows[features].to_numpy()
        dml.write_dataset(
            store,
            sparse.csr_array(X) if self.storage[party] == "sparse" else X,
            rows.get(target),
            sample_weight=rows.get(weight),
            ids=rows["id"],
            feature_names=features,
            target=target,
            chunks=chunks,
        )

    def _mark_store(self, party):
        rows = self._select_rows(party)
        X = rows[self._select_features(party)]
        extremes = select_extremes(MATCHED[FEATURES].to_numpy())
        yield mark_values("features", party, np.setdiff1d(X, extremes))
        yield mark_values("ranges", party, np.intersect1d(X, extremes))
        if self.storage[party] == "categorical":
            yield mark_runs("features", party, rows["region"])
        if self._has_target(party):
            extremes = select_extremes(MATCHED["amount"].to_numpy())
            yield mark_values("target summary", party, np.intersect1d(rows["amount"], extremes))
            yield mark_values("target", party, np.setdiff1d(rows["amount"], extremes))
            yield mark_runs("target", party, rows["label"])
            yield mark_values("sample weights", party, rows["weight"])
        is_matched = rows.index < N_ROWS
        yield mark_values("ids", party, rows["id"][is_matched])
        yield mark_values("unmatched ids", party, rows["id"][~is_matched])
        if self.key:
            hashes = (
                hashlib.blake2b(b"%d" % id_, key=self.key, digest_size=16) for id_ in rows["id"]
            )
            yield Marks("hashed ids", party, frozenset(each.digest()[:8] for each in hashes))
        if not rows.index.is_monotonic_increasing:
            # Tasks get the positions as a permutation for each block.
            stored_chunks = (BLOCK_ROWS,) * (N_ROWS // BLOCK_ROWS) + (N_UNMATCHED,)
            blocks = np.argsort(rows.index)[:N_ROWS].reshape(-1, BLOCK_ROWS)
            orders = [locate_rows(positions, stored_chunks)[-1] for positions in blocks]
            yield mark_runs("row positions", party, orders)


def select_extremes(values):
    """Return the minimum and maximum of each column in each block."""
    blocks = values.reshape(N_ROWS // BLOCK_ROWS, BLOCK_ROWS, -1)
    return np.append(blocks.min(axis=1), blocks.max(axis=1))


FEDERATIONS = {
    "horizontal": {"storage": dict.fromkeys(ROWS_OF, "dense")},
    "horizontal sparse": {"storage": dict.fromkeys(ROWS_OF, "sparse"), "is_weighted": False},
    "horizontal categorical": {"storage": dict.fromkeys(ROWS_OF, "categorical")},
    "vertical": {"storage": dict.fromkeys(COLUMN_OF, "dense")},
    "vertical with a bare target": {"storage": {"bank": None, "shop": "dense", "clinic": "dense"}},
    "vertical mixed": {
        "storage": {"shop": "sparse", "bank": "dense", "clinic": "categorical"},
        "is_weighted": False,
        "key": KEY,
    },
}


EVALUATIONS = {"metrics.evaluate", "write_report"}
LINEAR_MODELS = (
    "LogisticRegression, LinearRegression, Ridge, Lasso, ElasticNet, PoissonRegressor, "
    "PoissonRegression, GammaRegressor, TweedieRegressor, LinearSVC, LinearSVR, "
    "Ridge of small data, LogisticRegression score, LogisticRegression predict_proba, "
    "LogisticRegression decision_function, PoissonRegressor score, PoissonRegressor predict"
)


def qualify(module, names):
    return {f"{module}.{name}" for name in names.split(", ")}


# What docs/distributed/federated-learning.md lists as supported must not refuse the dataset.
SUPPORTED = {
    "vertical": {
        "open_dataset",
        *qualify("linear_model", LINEAR_MODELS),
        *qualify("ensemble", "HistGradientBoostingClassifier, HistGradientBoostingRegressor"),
        *EVALUATIONS,
    },
    "horizontal": {
        "open_dataset",
        *qualify("linear_model", LINEAR_MODELS),
        *qualify("linear_model", "HuberRegressor, QuantileRegressor, SGDClassifier, SGDRegressor"),
        *qualify("linear_model", "RidgeCV, LassoCV, ElasticNetCV, LogisticRegressionCV"),
        *qualify("decomposition", "PCA, PCA score, PCA score_samples, TruncatedSVD"),
        *qualify("naive_bayes", "GaussianNB, GaussianNB score, MultinomialNB"),
        *qualify("cluster", "KMeans, KMeans score, KMeans transform, KMeans fit_predict"),
        *qualify("ensemble", "RandomForestClassifier, RandomForestRegressor"),
        *qualify("ensemble", "HistGradientBoostingClassifier, HistGradientBoostingRegressor"),
        *qualify("preprocessing", "StandardScaler, MinMaxScaler, RobustScaler"),
        *qualify("model_selection", "GridSearchCV, cross_val_score, cross_val_predict"),
        *qualify("feature_selection", "VarianceThreshold, SelectKBest, SelectFromModel"),
        *qualify("feature_selection", "f_classif, f_regression, chi2"),
        "impute.SimpleImputer",
        *EVALUATIONS,
    },
}


# -- stand-ins for `tripwire.Source` --------------------------------------------------------------


class AmountNeededError(Exception):
    """An entry point has asked for the target "amount" of a dataset with the target "label"."""


class FrameSource:
    """Gives entry points a Dask DataFrame that a user has built from a dataset's arrays."""

    def __init__(self, dataset, folder):
        self.dataset = dataset
        self.folder = folder

    @property
    def frame(self):
        X = dd.from_dask_array(self.dataset.X.rechunk({1: -1}), self.dataset.feature_names)
        shop = (X["b"] * 3).astype(int).astype(str)
        return X.assign(
            label=dd.from_dask_array(self.dataset.y),
            amount=X["a"] + 1.0,
            shop=shop,
            text="sold in shop" + shop,
            user=(X["b"] * 30).astype(int),
            item=(X["c"] * 40).astype(int),
        )

    @property
    def X(self):  # noqa: N802
        return self.frame[FEATURES]

    def array(self, columns=FEATURES):
        return self.frame[columns].to_dask_array(lengths=self.dataset.grid.row_chunks)

    def new_path(self, suffix=""):
        return self.folder / f"{uuid.uuid4().hex}{suffix}"


class ArraySource(FrameSource):
    """Gives entry points ``dataset.X`` and ``dataset.y``."""

    @property
    def frame(self):
        return self

    def __getitem__(self, columns):
        if columns == "amount" and self.dataset.target == "label":
            raise AmountNeededError
        if columns == "a":
            return self.dataset.X[:, 0]
        X, y = self.get_arguments()
        return y if columns in ("label", "amount") else X

    __iter__ = None  # Python would otherwise iterate over `__getitem__` for ever.

    def array(self, columns=FEATURES):
        return self[columns]

    def get_arguments(self):
        return self.dataset.X, self.dataset.y


class DatasetSource(ArraySource):
    """Gives entry points the dataset itself, which has its own target."""

    def get_arguments(self):
        return self.dataset, None


class OwnerSource(DatasetSource):
    """Gives entry points the bank's ``owner.dataset``, if the dataset has owners."""

    def __init__(self, dataset, folder):
        own = {owner.name: owner.dataset for owner in getattr(dataset, "owners", ())}
        super().__init__(own.get(TARGET_PARTY, dataset), folder)
