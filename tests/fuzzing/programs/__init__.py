"""Whole programs, composed at random, against the same program on pandas and scikit-learn.

A program reads a source, applies some operations, splits the rows, fits a pipeline or a search, and
uses the result in a few ways. One in four runs on a cluster. A failure names the steps so far.
"""

from __future__ import annotations

import atexit
import pickle
from concurrent.futures import CancelledError
from contextlib import ExitStack
from functools import cache
from unittest.mock import patch

import dask
import dask.array as da
import dask.dataframe as dd
import numpy as np
import pandas as pd
from distributed import Client, LocalCluster
from numpy.testing import assert_allclose, assert_array_equal
from sklearn.base import is_classifier, is_clusterer
from sklearn.pipeline import Pipeline

import dask_dml as dml
from dask_dml._call.jobs import placement
from dask_dml._data.collections import compute
from dask_dml._distributed.link import ClientLink

from . import catalog
from .catalog import FEATURES, MODELS, ORACLE, OURS, SEARCHES, SPLITTERS, build, go_together
from .tables import IN_PROCESS_ONLY, NUMBERS, OPERATIONS, SOURCES, choose, make_table

SPLITS = {
    "at random": {},
    "stratified": {"stratify": "label"},
    "by group": {"groups": "store"},
    "by time": {"time": "at"},
    "in order": {"shuffle": False},
    "by number": {"test_size": 70},
}
# A model that has learned from the targets of other rows loses 0.4 of accuracy or 0.7 of R2.
SCORE_SLACK = 0.2
ROW_METHODS = ("predict", "predict_proba", "decision_function", "transform", "shap_values")


@cache
def start_cluster() -> LocalCluster:
    dask.config.set({"dml.preemption.provider": "none"})
    cluster = LocalCluster(n_workers=2, threads_per_worker=1, dashboard_address=":0")
    atexit.register(cluster.close)
    return cluster


def attempt(random, folder) -> None:
    with ExitStack() as place:
        if is_on_cluster := random.random() < 0.25:
            place.enter_context(Client(start_cluster()))
            place.enter_context(dask.config.set({"dml.small-bytes": 0}))
            if random.random() < 0.5:  # The client seems to be far away, so workers drive the fits.
                place.enter_context(patch.object(placement, "runs_its_workers", lambda _: False))
                place.enter_context(
                    patch.object(placement, "measure_link", lambda _: ClientLink(0.03))
                )
        if random.random() < 0.5:  # The models seem to be large, so each gets a task of its own.
            place.enter_context(patch.object(compute, "INLINE_BYTES", 0))
        Program(random, folder).run(without=IN_PROCESS_ONLY if is_on_cluster else ())


class Program:
    """One program. ``X``, ``y`` and ``ids`` are lazy test rows, and ``rows`` those in pandas."""

    def __init__(self, random, folder):
        self.random = random
        self.folder = folder
        self.steps = []

    def run(self, **fixed) -> None:
        """Run the program; ``fixed`` has choices by their kind, or those to do ``without``."""
        self.fixed = fixed
        try:
            self.read()
            if not self.is_computable():
                return
            self.choose_model()
            self.fit(*self.split())
            for _ in range(3):
                getattr(self, self.pick("use", self.uses()))()
        except Exception as error:
            error.add_note("The program: " + "; ".join(self.steps))
            raise

    def pick(self, kind, options):
        choice = choose(self.random, [o for o in options if o not in self.fixed.get("without", ())])
        choice = self.fixed.get(kind, choice)
        self.steps.append(f"{kind} {choice}")
        return choice

    def read(self):
        table = make_table(self.random)
        (self.folder / "table").mkdir()
        frame = SOURCES[self.pick("source", SOURCES)](table, self.random, self.folder / "table")
        names = [name for name in OPERATIONS if name not in self.fixed.get("without", ())]
        names = self.random.permutation(names)[: self.random.integers(4)].tolist()
        for name in self.fixed.get("operations", names):
            self.steps.append(name)
            frame = OPERATIONS[name](frame)
            table = OPERATIONS[name](table)
        self.frame, self.table = frame, table.set_index("id", drop=False)

    def is_computable(self):
        """Whether Dask alone can compute the frame; its persisted Arrow reads may lack a task."""
        if "persist" in self.steps:
            try:
                self.frame["id"].compute()
            except CancelledError:
                return False
        return True

    def choose_model(self):
        self.last = MODELS[self.pick("model", MODELS)]
        suitable = [name for name, each in FEATURES.items() if go_together(each, self.last)]
        self.features = FEATURES[self.pick("features", suitable)]
        self.model = build(OURS, self.features, self.last)
        self.target = "label" if is_classifier(self.model) else "amount"
        self.is_exact = self.last.is_exact and self.features.is_exact

    def take(self, frame):
        """Return the features, target, weights, groups and ids of a frame."""
        names = self.features.columns, self.target, "weight", "store", "id"
        return [frame[name] for name in names]

    def split(self):
        """Keep the test rows, and return the training rows: lazy, and in pandas."""
        rule = self.pick("split", [*SPLITS, None, None])
        if rule is None:
            train = test = self.take(self.frame)
            # These settings give the order that a fit sees.
            plain = {"optimization.tune.active": False, "dataframe.shuffle.method": "tasks"}
            with dask.config.set(plain):
                train_ids = test_ids = train[-1].compute()
        else:
            options = {"test_size": 0.3, "random_state": 0} | SPLITS[rule]
            if self.pick("splitting", ["the frame", "the columns"]) == "the frame":
                train, test = map(self.take, OURS.train_test_split(self.frame, **options))
            else:
                options |= {k: self.frame[v] for k, v in options.items() if isinstance(v, str)}
                parts = OURS.train_test_split(*self.take(self.frame), **options)
                train = parts[::2]
                test = parts[1::2]
            train_ids = train[-1].compute()
            test_ids = test[-1].compute()
            assert sorted([*train_ids, *test_ids]) == sorted(self.table["id"])
            # Computed by itself, the target has the same rows in the same order.
            self.assert_same(test[1].compute(), self.table.loc[test_ids, self.target])
        self.X, self.y, self.weight, _, self.ids = test
        self.rows = self.table.loc[test_ids]
        return train, self.take(self.table.loc[train_ids])

    def fit(self, lazy, local):
        oracle = build(ORACLE, self.features, self.last)
        is_pipeline = isinstance(oracle, Pipeline)
        prefix = f"{oracle.steps[-1][0]}__" if is_pipeline else ""
        ways = ["plain"] * 3 + ["with weights"] * self.last.takes_weights
        ways += ["search", "cross_val_score", "cross_val_predict"] * bool(self.last.grid)
        self.way = self.pick("fit", ways)
        given = [{}, {}]
        if self.way == "with weights":
            given = [{f"{prefix}sample_weight": rows[2]} for rows in (lazy, local)]
        elif self.way == "search":
            oracle = self.search(oracle, prefix, lazy, local)
        elif self.way != "plain":
            self.cross_validate(oracle, lazy, local)
        if self.way != "search":
            self.model.fit(*lazy[:2], **given[0])
            oracle.fit(*local[:2], **given[1])
        self.compare(oracle, *self.take(self.table)[:2])

    def choose_splitter(self, lazy, local, leave_out=()):
        leave_out = [*leave_out, *["StratifiedKFold"] * (self.target != "label")]
        name = self.pick("splitter", [name for name in SPLITTERS if name not in leave_out])
        groups = [{"groups": rows[3]} if name == "GroupKFold" else {} for rows in (lazy, local)]
        cv = SPLITTERS[name](OURS)
        assert OURS.compute_n_splits(cv, *lazy[:2]) == cv.get_n_splits()
        return cv, groups

    def search(self, oracle, prefix, lazy, local):
        name = self.pick("search", SEARCHES)
        grid = {prefix + key: values for key, values in self.last.grid.items()}
        is_exhaustive = name in ("grid", "random")
        cv, groups = self.choose_splitter(lazy, local) if is_exhaustive else (None, [{}, {}])
        self.model = SEARCHES[name](OURS, self.model, grid, cv).fit(*lazy[:2], **groups[0])
        if is_exhaustive:
            theirs = SEARCHES[name](ORACLE, oracle, grid, cv).fit(*local[:2], **groups[1])
            ours, theirs = (each.cv_results_["mean_test_score"] for each in (self.model, theirs))
            self.assert_scores(ours, theirs)
        return oracle.set_params(**self.model.best_params_).fit(*local[:2])

    def cross_validate(self, oracle, lazy, local):
        overlap = ("ShuffleSplit", "TimeSeriesSplit") if self.way == "cross_val_predict" else ()
        cv, groups = self.choose_splitter(lazy, local, overlap)
        ours = getattr(OURS, self.way)(self.model, *lazy[:2], cv=cv, **groups[0])
        theirs = getattr(ORACLE, self.way)(oracle, *local[:2], cv=cv, **groups[1])
        if self.way == "cross_val_predict":
            metric = ORACLE.accuracy_score if self.target == "label" else ORACLE.r2_score
            ours, theirs = (metric(local[1], np.asarray(each)) for each in (ours, theirs))
        self.assert_scores(ours, theirs)

    def assert_scores(self, ours, theirs):
        if self.is_exact:  # a row near the boundary of two classes may change an accuracy
            assert_allclose(ours, theirs, atol=0.02 if self.target == "label" else 2e-3)
        else:
            assert np.max(ours) >= np.max(theirs) - SCORE_SLACK, (ours, theirs)

    def compare(self, oracle, X, y):
        """Compare the fitted model with the oracle on the whole table in memory."""
        assert isinstance(self.model.predict(X), np.ndarray)
        if is_clusterer(oracle):
            if self.features.is_exact:
                assert self.model.score(X) >= 1.5 * oracle.score(X)  # minus the inertia
        elif self.is_exact:
            method = "predict_proba" if self.target == "label" else "predict"
            assert_allclose(getattr(self.model, method)(X), getattr(oracle, method)(X), atol=5e-3)
        else:
            self.assert_scores(self.model.score(X, y), oracle.score(X, y))

    # Each use compares lazy results with those of the same model for the rows in pandas.

    def uses(self):
        uses = ["attach", "attach", "write", "restore", "pairs", "compute_alone", "new_file"]
        uses += ["arrays"] * ({*self.features.columns} <= {*NUMBERS, "gappy"})
        uses += ["transform"] * isinstance(self.model, Pipeline)
        if is_clusterer(self.model):
            return [*uses, "silhouette"]
        uses += ["score", "metric", "evaluate", "residuals"]
        uses += ["encode_labels"] * (self.target == "label")
        return uses + ["probabilities"] * 2 * hasattr(self.model, "predict_proba")

    def expect(self, method="predict", ids=None):
        rows = self.rows if ids is None else self.table.loc[ids]
        return getattr(self.model, method)(rows[self.features.columns])

    def assert_same(self, actual, expected):
        actual = np.asarray(actual)
        expected = np.asarray(expected)
        if expected.dtype.kind == "f":
            assert_allclose(actual, expected, rtol=1e-5, atol=1e-6)
        else:
            assert_array_equal(actual, expected)

    def assert_attached(self, frame, method="predict"):
        assert sorted(frame["id"]) == sorted(self.rows["id"])
        expected = self.expect(method, frame["id"])
        self.assert_same(frame["new"], expected if expected.ndim == 1 else expected[:, 1])

    def attach(self):
        predicted = self.model.predict(self.X)
        assert isinstance(predicted, dd.Series), type(predicted)
        frame = self.X.to_frame() if self.X.ndim == 1 else self.X
        self.assert_attached(frame.assign(new=predicted, id=self.ids).compute())

    def write(self):
        path = self.folder / f"written{len(self.steps)}"
        self.ids.to_frame().assign(new=self.model.predict(self.X)).to_parquet(path)
        self.assert_attached(pd.read_parquet(path))

    def compute_alone(self):
        self.assert_computes_alone(self.X)

    def new_file(self):
        path = self.folder / f"new{len(self.steps)}.parquet"
        self.rows.to_parquet(path, index=False)
        self.assert_computes_alone(dd.read_parquet(path)[self.features.columns])

    def assert_computes_alone(self, X):
        """Compute a result with nothing attached to it, so that Dask can fuse all of its tasks."""
        method = self.pick("method", [name for name in ROW_METHODS if hasattr(self.model, name)])
        lazy = getattr(self.model, method)(X)
        if isinstance(lazy, dd.Series) and self.pick("form", ["series", "array"]) == "array":
            lazy = lazy.to_frame().to_dask_array()[:, 0]
        # A shuffled frame has no fixed order of rows.
        self.assert_same(np.sort(lazy.compute(), axis=0), np.sort(self.expect(method), axis=0))

    def probabilities(self):
        probabilities = self.model.predict_proba(self.X)
        assert isinstance(probabilities, da.Array), type(probabilities)
        frame = self.ids.to_frame().assign(new=probabilities.to_frame()[1])
        self.assert_attached(frame.compute(), "predict_proba")
        name = self.pick("metric", catalog.OF_PROBABILITIES)
        second = self.model.classes_[1]
        expected = self.rows["label"] == second, self.expect("predict_proba")[:, 1]
        if 0 < expected[0].sum() < len(self.rows):
            options = catalog.OF_PROBABILITIES[name]
            ours = getattr(OURS, name)(self.y == second, probabilities[:, 1], **options)
            # The metric gets the lazy probabilities, so that rounding cannot break ties otherwise.
            known = frame.compute().set_index("id").loc[self.rows["id"], "new"]
            theirs = getattr(ORACLE, name)(expected[0], known, **options)
            if name == "precision_recall_curve":  # its arrays differ in length
                ours = np.concatenate(ours)
                theirs = np.concatenate(theirs)
            assert_allclose(ours, theirs, atol=0.01)

    def residuals(self):
        predicted = self.model.predict(self.X)
        y = self.rows[self.target]
        if self.target == "label":
            assert (self.y == predicted).sum().compute() == (y == self.expect()).sum()
        else:
            self.assert_same(
                abs(self.y - predicted).mean().compute(), abs(y - self.expect()).mean()
            )

    def score(self):
        expected = self.model.score(*self.take(self.rows)[:2])
        self.assert_same(self.model.score(self.X, self.y), expected)
        name = "accuracy" if self.target == "label" else "r2"
        scorer = choose(self.random, [OURS.get_scorer(name), OURS.check_scoring(self.model, name)])
        expected = ORACLE.get_scorer(name)(self.model, *self.take(self.rows)[:2])
        self.assert_same(scorer(self.model, self.X, self.y), expected)

    def metric(self):
        metrics = catalog.OF_LABELS if self.target == "label" else catalog.OF_AMOUNTS
        name = self.pick("metric", metrics)
        predicted = self.model.predict(self.X)
        expected = self.expect()
        if self.target == "amount":  # deviances need positive predictions
            predicted = predicted.clip(lower=0.01)
            expected = expected.clip(0.01)
        ours = getattr(OURS, name)(self.y, predicted, sample_weight=self.weight, **metrics[name])
        y = self.rows[self.target]
        weight = self.rows["weight"]
        theirs = getattr(ORACLE, name)(y, expected, sample_weight=weight, **metrics[name])
        if name == "classification_report":  # it prints all digits of the sums of weights
            ours, theirs = (text.split()[:8] for text in (ours, theirs))
        self.assert_same(ours, theirs)

    def evaluate(self):
        classes = getattr(self.model, "classes_", ())
        pos_label = classes[0] if len(classes) == 2 else None
        ours = OURS.evaluate(self.model, self.X, self.y, pos_label=pos_label)
        theirs = OURS.evaluate(self.model, *self.take(self.rows)[:2], pos_label=pos_label)
        assert_allclose([*ours.values()], [*theirs.values()], atol=0.01)

    def restore(self):
        if self.last.can_be_saved and self.features.can_be_saved and self.way != "search":
            path = self.folder / f"model{len(self.steps)}.zarr"
            dml.save(self.model, path)
            model = dml.load_model(path)
        else:
            model = pickle.loads(pickle.dumps(self.model))  # noqa: S301 - its own bytes
        self.assert_attached(self.ids.to_frame().assign(new=model.predict(self.X)).compute())

    def arrays(self):
        X, y = (each.to_numpy() for each in self.take(self.table)[:2])
        lazy = da.from_array(X, chunks=(97, choose(self.random, [1, -1])))
        X_train, X_test, y_train, _ = OURS.train_test_split(lazy, da.from_array(y, chunks=150))
        model = build(OURS, self.features, self.last).fit(X_train, y_train)
        predicted = model.predict(X_test)
        assert isinstance(predicted, da.Array), type(predicted)
        self.assert_same(predicted, model.predict(X_test.compute()))
        if not is_clusterer(model):
            oracle = build(ORACLE, self.features, self.last).fit(X, y)
            assert model.score(X, y) >= oracle.score(X, y) - SCORE_SLACK

    def transform(self):
        lazy, local = (self.model[:-1].transform(X) for X in (self.X, self.take(self.rows)[0]))
        assert dask.is_dask_collection(lazy)
        if self.features.form != "categories":
            both = [X.toarray() if hasattr(X, "toarray") else X for X in (lazy.compute(), local)]
            self.assert_same(*(np.sort(np.asarray(X, float), axis=0) for X in both))

    def encode_labels(self):
        encoder = OURS.LabelEncoder().fit(self.y)
        expected = ORACLE.LabelEncoder().fit_transform(self.rows["label"])
        self.assert_same(np.sort(encoder.transform(self.y).compute()), np.sort(expected))

    def silhouette(self):
        labels = self.model.predict(self.frame[self.features.columns])
        expected = self.expect(ids=self.table["id"])
        if len(set(expected)) > 1:
            theirs = ORACLE.silhouette_score(self.table[NUMBERS], expected)
            self.assert_same(OURS.silhouette_score(self.frame[NUMBERS], labels), theirs)

    def pairs(self):
        name = self.pick("metric", catalog.OF_PAIRS)
        points = np.eye(3)
        ours = getattr(OURS, name)(self.frame[NUMBERS], points)
        theirs = getattr(ORACLE, name)(self.table[NUMBERS].to_numpy(), points)
        if isinstance(theirs, tuple):
            ours = ours[1]
            theirs = theirs[1]
        self.assert_same(np.sort(ours.compute(), axis=0), np.sort(theirs, axis=0))
