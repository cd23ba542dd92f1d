"""No field of a party's answer describes single rows, however it writes their values.

`test_leaks.py` searches a cluster's traffic for known bytes, and so misses a value that is rounded,
scaled or encoded. These tests ask instead how each field responds to changes of the rows:

- It *grows* if it is larger for twice as many rows, like a list of values.
- It *follows the order* if shuffling the rows changes it, like a sample.
- It *singles out rows* if one of its numbers depends on only one half of the rows, like a maximum.
  A sum depends on both.

Each exception below must be in the guide's table "What the parties learn".
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Mapping
from dataclasses import fields, is_dataclass
from functools import cache, partial
from unittest import mock

import numpy as np
import pytest
from sklearn.base import clone
from sklearn.pipeline import make_pipeline
from support.custom import Call, OneQuery
from support.entry_points import ENTRY_POINTS
from support.federations import SUPPORTED, AmountNeededError, DatasetSource, make_table
from support.tripwire import FEATURES

import dask_dml as dml
from dask_dml._data.parties.join import PartyReader
from dask_dml._engine.audit.receipts import compute_answer
from dask_dml._engine.flatten import flatten
from dask_dml._engine.local_executor import LocalExecutor
from dask_dml._engine.query import Block
from dask_dml.ensemble import (
    HistGradientBoostingClassifier,
    HistGradientBoostingRegressor,
    RandomForestRegressor,
)
from dask_dml.errors import DataError
from dask_dml.linear_model import LogisticRegression, Ridge, SGDRegressor
from dask_dml.metrics import evaluate, get_scorer
from dask_dml.model_selection import cross_val_score, train_test_split
from dask_dml.naive_bayes import GaussianNB
from dask_dml.preprocessing import StandardScaler

# As an error, a warning would end a call before it can leak.
pytestmark = pytest.mark.filterwarnings("ignore::UserWarning")

PARTIES = ["bank", "shop"]
N_ROWS = 150

BINS = r"\b(GridCounts|Table|SparseHistograms|Histograms)\."
RANGES = r"\.(lower|upper|minimum|maximum|lowest_target|lowest|highest)$"
# Sums over rows that are chosen by their positions: folds, mini-batches and bootstrap samples.
FOLDS = r"FoldStatistics\.|^ValidationRequest$"
SUBSETS = rf"{FOLDS}|StepSums\.(state|losses)$|OutOfBagSums\."
EXCEPTIONS = {
    "grows": BINS,
    "follows the order": rf"{BINS}|{SUBSETS}|\.lowest_target$|BlockClasses\.order$",
    # A row can move to another bin, and three rows of a fold can be in the same half.
    "singles out rows": rf"{BINS}|{FOLDS}|{RANGES}|BoostingSums\.magnitudes$",
}
# In the end, only the rows on the fitted plane have any curvature.
QUANTILE_HESSIAN = "Request Statistics.gram singles out rows"


def walk(value, path):
    """Yield each array in an answer, with the names of the records and fields that lead to it."""
    if is_dataclass(value) or hasattr(value, "_fields"):
        for name in getattr(value, "_fields", None) or [field.name for field in fields(value)]:
            yield from walk(getattr(value, name), f"{path} {type(value).__name__}.{name}")
    elif isinstance(value, Mapping):
        yield from walk(sorted(value.items(), key=lambda item: repr(item[0])), path)
    elif isinstance(value, list | tuple):
        for item in value:
            yield from walk(item, path)
    else:
        yield from ((path, array.ravel()) for array in flatten(value))


def read_fields(answer, name):
    """Return the content of each field as one array of numbers."""
    arrays = defaultdict(list)
    for path, array in walk(answer, name):
        arrays[path].append(array if array.dtype.kind in "biuf" else array.view(np.uint8))
    return {path: np.concatenate(parts).astype(float) for path, parts in arrays.items()}


def shuffle(values):
    return values[np.random.default_rng(0).permutation(len(values))]


def nudge(values, half):
    """Change some rows so slightly that hardly any gets another bin, cluster or predicted class."""
    rows = shuffle(np.arange(len(values)))[half::2]
    nudged = values.copy()
    if values.dtype.kind == "f":
        nudged[rows] *= 1.0 + np.random.default_rng(0).uniform(1e-6, 2e-6, nudged[rows].shape)
    return nudged


CHANGES = [np.copy, shuffle, partial(nudge, half=0), partial(nudge, half=1)]


class Observer:
    """Examines what leaves the parties, as the answers to queries and to direct calls."""

    def __init__(self):
        self.sizes = defaultdict(int)
        self.findings = set()

    def watch(self, call):
        def spy(cls, method, examine):
            original = getattr(cls, method)

            def call_and_examine(*arguments, **options):
                result = original(*arguments, **options)
                examine(result, *arguments)
                return result

            return mock.patch.object(cls, method, call_and_examine)

        with (
            spy(LocalExecutor, "_evaluate", self._examine_round),
            spy(PartyReader, "run", self._examine_call),
            spy(PartyReader, "open", self._examine_store),
        ):
            call()

    def _measure(self, answer):
        for path, values in answer.items():
            self.sizes[path] = max(self.sizes[path], len(values))

    def _examine_call(self, result, _reader, _party, function, *_):
        self._measure(read_fields(result, function.__name__))

    def _examine_store(self, dataset, *_):
        self._measure(
            read_fields(
                [*(part.schema.manifest for part in dataset._rows.parts), dataset.classes],
                "metadata",
            )
        )

    def _examine_round(self, _result, executor, query, _map):
        if not executor.source.columns.is_owned:
            return
        number = min(query.needed_blocks() or [0])
        loaders = executor.source.loaders()
        parts = loaders[number]()
        steps = executor._requests[number].steps

        def ask(change):
            block = Block(number, *(None if part is None else change(part) for part in parts))
            answer = compute_answer(query, len(loaders), block.after(steps), "here")
            return read_fields(answer, query.class_name)

        answer, *others = map(ask, CHANGES)
        self._measure(answer)
        for path, values in answer.items():
            self._compare(path, values, *(other.get(path, ()) for other in others))

    def _compare(self, path, values, shuffled, *nudged):
        rounding = 1e-9 * np.abs(values[np.isfinite(values)]).max(initial=1.0)
        is_close = partial(np.allclose, atol=rounding, equal_nan=True)
        if len(shuffled) != len(values) or not is_close(shuffled, values):
            self.findings.add((path, "follows the order"))
        for one, other in (nudged, nudged[::-1]):
            is_comparable = len(one) == len(other) == len(values)
            if not is_comparable or any((one == values) & ~np.isclose(other, values, 1e-8, 1e-12)):
                self.findings.add((path, "singles out rows"))


@pytest.fixture(scope="module")
def find_leaks(tmp_path_factory):
    @cache
    def write(target, n_rows):
        folder = tmp_path_factory.mktemp("stores")
        table = make_table(len(PARTIES) * n_rows)
        table["grade"] = table["id"] % 3
        table["cents"] = (100_000 * table["amount"]).astype(int)
        table["rounded"] = table["cents"].astype(float)
        for party, rows in table.groupby(np.repeat(PARTIES, n_rows)):
            options = {"sample_weight": rows["weight"], "target": target}
            dml.write_dataset(folder / party, rows[FEATURES], rows[target], **options)
        return [folder / party for party in PARTIES]

    def observe(call, stores):
        observer = Observer()
        observer.watch(lambda: call(dml.open_dataset(stores, join="rows", owners=PARTIES)))
        return observer

    def find(call, target):
        small, large = (observe(call, write(target, n_rows)) for n_rows in (N_ROWS, 2 * N_ROWS))
        grown = {(path, "grows") for path, n in small.sizes.items() if large.sizes[path] > n}
        return sorted(
            f"{path} {finding}"
            for path, finding in small.findings | large.findings | grown
            if not re.search(EXCEPTIONS[finding], path)
        )

    return find


@pytest.mark.slow(ci_cases=8)
@pytest.mark.parametrize("name", sorted(SUPPORTED["horizontal"]))
def test_a_supported_call_sends_no_single_rows(find_leaks, name, tmp_path):
    def call(dataset):
        ENTRY_POINTS[name](DatasetSource(dataset, tmp_path))

    try:
        leaks = find_leaks(call, "label")
    except AmountNeededError:
        leaks = find_leaks(call, "amount")
    assert set(leaks) <= ({QUANTILE_HESSIAN} if "QuantileRegressor" in name else set())


regressor = partial(HistGradientBoostingRegressor, max_iter=2, max_depth=1)
classifier = partial(HistGradientBoostingClassifier, max_iter=2, max_depth=1)
MODELS = {
    "squared error": (regressor(), "amount"),
    "absolute error": (regressor(loss="absolute_error"), "amount"),
    "quantile": (regressor(loss="quantile", quantile=0.8), "amount"),
    "poisson": (regressor(loss="poisson"), "cents"),
    "gamma": (regressor(loss="gamma"), "amount"),
    "stopping by R2": (regressor(early_stopping=True, scoring="r2"), "amount"),
    "stopping by AUC": (classifier(early_stopping=True, scoring="roc_auc"), "label"),
    "three classes": (classifier(class_weight="balanced"), "grade"),
    "out of bag": (RandomForestRegressor(2, max_depth=1, oob_score=True), "amount"),
    "stopping SGD": (SGDRegressor(early_stopping=True, max_iter=2, random_state=0), "amount"),
}


@pytest.mark.slow(quick_cases=1, ci_cases=len(MODELS))
@pytest.mark.parametrize("name", MODELS)
def test_no_loss_or_validation_sends_single_rows(find_leaks, name):
    model, target = MODELS[name]
    leaks = find_leaks(clone(model).fit, target)
    if model.get_params().get("early_stopping") is True:  # Positions choose the validation set.
        leaks = [leak for leak in leaks if not leak.endswith("follows the order")]
    assert not leaks


@pytest.mark.slow
@pytest.mark.parametrize(
    ("model", "target", "scoring"),
    [
        (Ridge(), "cents", "neg_median_absolute_error"),
        (regressor(loss="quantile", quantile=0.8), "amount", "neg_mean_absolute_error"),
        (LogisticRegression(class_weight="balanced"), "grade", "roc_auc_ovr"),
    ],
)
def test_profiles_and_reports_send_no_single_rows(find_leaks, model, target, scoring, tmp_path):
    def call(dataset):
        dml.profile(dataset)
        fitted = clone(model).fit(dataset)
        get_scorer(scoring)(fitted, dataset)
        dml.write_report(fitted, tmp_path / "report.html", dataset)

    assert not find_leaks(call, target)


@pytest.mark.parametrize("target", ["cents", "rounded"])
def test_whole_amounts_do_not_leave_as_classes(find_leaks, target, tmp_path):
    table = make_table(50)
    fitted = LogisticRegression().fit(table[FEATURES], table["label"])
    pipeline = make_pipeline(StandardScaler(), LogisticRegression())
    calls = [
        LogisticRegression().fit,
        lambda dataset: LogisticRegression().fit(dataset, dataset.y // 2),
        GaussianNB().fit,
        classifier().fit,
        partial(cross_val_score, pipeline, cv="parties", error_score="raise"),
        partial(train_test_split, stratify=target),
        partial(evaluate, fitted),
        partial(get_scorer("f1_macro"), fitted),
        partial(dml.write_report, fitted, tmp_path / "report.html"),
    ]

    def make_all_calls(dataset):
        for call in calls:
            with pytest.raises(DataError, match=r"party '(bank|shop)' has amounts"):
                call(dataset)

    assert not find_leaks(make_all_calls, target)


@pytest.mark.parametrize(
    ("leak", "finding"),
    [
        (lambda block: str(np.unique(block.y.round(3))), "grows"),
        (lambda block: np.packbits(block.y[:32] > 2.0), "follows the order"),
        (lambda block: np.log(np.sort(block.y)[:3]).astype(np.float32), "singles out rows"),
    ],
)
def test_a_planted_leak_is_noticed(find_leaks, monkeypatch, leak, finding):
    monkeypatch.setattr(Call, "is_aggregate", True)
    assert f"Call {finding}" in find_leaks(OneQuery(function=leak, blocks=[0]).fit, "amount")
