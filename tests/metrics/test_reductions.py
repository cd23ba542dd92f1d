"""Metrics of lazy rows are reduced block by block, to the results of scikit-learn on all rows."""

from __future__ import annotations

import pickle
import warnings
from collections import Counter

import dask
import dask.array as da
import dask.dataframe as dd
import numpy as np
import pandas as pd
import pytest
import sklearn.metrics
from dask.callbacks import Callback
from sklearn.linear_model import LinearRegression, LogisticRegression
from support.bits import unaligned

import dask_dml as dml
from dask_dml import metrics
from dask_dml.errors import DataError
from dask_dml.inspection._evaluation_pass import run_test_pass
from dask_dml.linear_model import Ridge
from dask_dml.metrics._plan import GraphPlan
from dask_dml.metrics._ranking import compute_areas
from dask_dml.metrics._scorer import accept_lazy_inputs, adapt_to_lazy_data
from dask_dml.naive_bayes import GaussianNB
from dask_dml.wrappers import ParallelPostFit

N = 60
CHUNKS = (0, 7, 1, 0, 12, 9, 5, 6, 10, 10)
RANDOM = np.random.default_rng(0)
# The labels are sorted, so that most blocks lack a class. The scores have many ties.
TWO = np.sort(RANDOM.integers(0, 2, N))
THREE = np.sort(RANDOM.integers(0, 3, N))
GUESS = RANDOM.integers(0, 3, N)
SCORE = RANDOM.random(N).round(1)
COUNTS = RANDOM.integers(1, 5, (N, 3))
PROBA = COUNTS / COUNTS.sum(axis=1, keepdims=True)
TAGS, GUESSED_TAGS = RANDOM.integers(0, 2, (2, N, 3))
AMOUNTS, ESTIMATES = RANDOM.uniform(0.5, 3.0, (2, N, 2))
NAMES = np.array(["ant", "bee", "cat"], object)
WEIGHT = np.where(np.arange(N) < 8, 0.0, RANDOM.uniform(0.5, 2.0, N))  # two blocks weigh nothing
CANCELLING = np.where(np.arange(N) < 7, [1, -1, 1, -1, 2, -2, 0] + [0] * (N - 7), 1)
MANY = np.arange(N) % 30
OVR = {"multi_class": "ovr"}
OVO = {"multi_class": "ovo", "sample_weight": None}

CASES = [
    ("accuracy_score", THREE, GUESS, {"normalize": False}),
    ("accuracy_score", TAGS, GUESSED_TAGS, {}),
    ("accuracy_score", MANY, MANY[::-1], {}),
    ("balanced_accuracy_score", TWO, GUESS, {"adjusted": True}),
    ("classification_report", NAMES[THREE], NAMES[GUESS], {"sample_weight": None}),
    ("classification_report", TAGS, GUESSED_TAGS, {"sample_weight": None}),
    ("confusion_matrix", THREE, GUESS, {"labels": [2, 0], "sample_weight": None}),
    ("confusion_matrix", TWO == 1, SCORE > 0.5, {"sample_weight": COUNTS[:, 0]}),
    ("f1_score", TAGS, GUESSED_TAGS, {"average": "samples"}),
    ("fbeta_score", NAMES[THREE].astype(str), NAMES[GUESS], {"beta": 2, "average": None}),
    ("matthews_corrcoef", THREE, GUESS, {}),
    ("precision_score", TWO[:, None], 0 * TWO, {}),
    ("roc_curve", NAMES[TWO], SCORE, {"pos_label": "ant", "sample_weight": None}),
    ("precision_recall_curve", TWO, SCORE, {"drop_intermediate": True}),
    ("log_loss", NAMES[TWO], SCORE.astype(np.float32), {"normalize": False}),
    ("log_loss", 2 * TWO, PROBA, {"labels": [2, 1, 0]}),
    ("log_loss", THREE, 0.9 * PROBA, {}),
    ("log_loss", TAGS, PROBA, {}),
    ("brier_score_loss", NAMES[TWO], SCORE, {"pos_label": "ant"}),
    ("brier_score_loss", 0 * TWO, SCORE, {"scale_by_half": False}),
    ("brier_score_loss", THREE, PROBA, {}),
    ("top_k_accuracy_score", NAMES[THREE], PROBA, {}),
    ("top_k_accuracy_score", TWO, SCORE, {"k": 1}),
    ("roc_auc_score", NAMES[TWO], SCORE, {}),
    ("roc_auc_score", TWO, AMOUNTS[:, :1], {"max_fpr": 0.3}),
    ("roc_auc_score", TWO, SCORE, {"max_fpr": 0.45, "sample_weight": None}),
    ("roc_auc_score", TWO, 0 * TWO, {}),
    ("roc_auc_score", 0 * TWO, SCORE, {}),
    ("roc_auc_score", TWO, SCORE, {"sample_weight": TWO}),
    ("roc_auc_score", THREE, PROBA, OVR | {"average": "micro"}),
    ("roc_auc_score", TWO, PROBA, OVR | {"average": "weighted", "labels": [0, 1, 2]}),
    ("roc_auc_score", THREE, PROBA, OVO | {"average": "weighted"}),
    ("roc_auc_score", TWO, PROBA, OVO | {"labels": [0, 1, 2]}),
    ("roc_auc_score", TAGS, PROBA, {"average": None}),
    ("average_precision_score", TWO, SCORE, {"pos_label": 0}),
    ("average_precision_score", 0 * TWO, SCORE, {}),
    ("average_precision_score", NAMES[THREE], PROBA, {}),
    ("average_precision_score", TAGS, PROBA, {"average": "samples"}),
    ("mean_absolute_error", AMOUNTS, ESTIMATES, {"multioutput": np.array([1.0, 3.0])}),
    ("mean_pinball_loss", AMOUNTS, ESTIMATES, {"alpha": 0.9, "multioutput": "raw_values"}),
    ("mean_tweedie_deviance", THREE, ESTIMATES[:, 0], {"power": 1.5}),
    ("root_mean_squared_error", AMOUNTS, ESTIMATES, {}),
    ("r2_score", 1e6 + AMOUNTS, 1e6 + ESTIMATES, {"multioutput": "variance_weighted"}),
    ("r2_score", AMOUNTS, ESTIMATES, {"sample_weight": CANCELLING}),
    ("r2_score", np.ones(N), SCORE, {"sample_weight": None}),
    ("median_absolute_error", AMOUNTS, ESTIMATES, {"multioutput": "raw_values"}),
    ("median_absolute_error", AMOUNTS, ESTIMATES, {"sample_weight": None}),
    ("median_absolute_error", THREE, SCORE, {"sample_weight": GUESS}),
    ("explained_variance_score", AMOUNTS, ESTIMATES, {}),
]  # fmt: skip
INVALID = [
    ("accuracy_score", TWO, SCORE, {}, "mix of binary and continuous"),
    ("f1_score", THREE, GUESS, {}, "choose another average"),
    ("log_loss", TWO, np.where(np.arange(N) == 33, 1.5, SCORE), {}, "greater than 1"),
    ("log_loss", TWO, PROBA, {}, "different number of classes"),
    ("roc_auc_score", THREE, PROBA, {}, "multi_class must be in"),
    ("roc_auc_score", TWO, np.where(np.arange(N) == 33, np.inf, SCORE), {}, "infinity"),
    ("mean_gamma_deviance", TWO, SCORE + 1.0, {}, "strictly positive"),
    ("mean_squared_error", TWO, SCORE, {"sample_weight": np.zeros(N)}, "non-zero"),
    ("median_absolute_error", AMOUNTS, PROBA, {}, "different number of output"),
    ("accuracy_score", TWO[:-1], TWO, {}, "inconsistent numbers of samples"),
]


@pytest.fixture(autouse=True)
def without_threads():
    with dask.config.set(scheduler="synchronous"):
        yield


@pytest.fixture
def tiny_tasks(monkeypatch):
    """Make a few rows take several batches, and several stages of a shuffle."""
    monkeypatch.setattr("dask_dml.metrics._plan._BATCH_VALUES", 20)
    monkeypatch.setattr("dask_dml.metrics._plan._MAX_PIECES", 2)
    monkeypatch.setattr("dask_dml.metrics._ranking._MEASURED_ROWS", 3)


def lazy(values, chunks=CHUNKS):
    return da.from_array(values, chunks=(chunks, *values.shape[1:]))


def unknown(values, chunks):
    array = lazy(values, chunks)
    return da.Array(array.dask, array.name, ((np.nan,) * len(chunks),), meta=array._meta)


def with_warnings(function, *arguments, **options):
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        result = function(*arguments, **options)
    return result, [(each.category, str(each.message)) for each in caught]


@pytest.mark.parametrize(("name", "y", "scores", "options"), CASES, ids=[c[0] for c in CASES])
@pytest.mark.usefixtures("tiny_tasks")
def test_results_and_warnings_are_those_of_scikit_learn(name, y, scores, options):
    metric = getattr(sklearn.metrics, name)
    options = {"sample_weight": WEIGHT} | options
    expected, expected_warnings = with_warnings(metric, y, scores, **options)
    result, caught = with_warnings(accept_lazy_inputs(metric), lazy(y), lazy(scores), **options)
    assert caught == [*dict.fromkeys(expected_warnings)]
    assert type(result) is type(expected) or isinstance(expected, float)
    if isinstance(expected, str):
        assert result == expected
        return
    pairs = zip(result, expected, strict=True) if name.endswith("curve") else [(result, expected)]
    for ours, theirs in pairs:
        rtol = 1e-6 if scores.dtype == np.float32 else 1e-9
        np.testing.assert_allclose(ours, theirs, rtol=rtol, atol=1e-14, strict=True)


@pytest.mark.parametrize(("name", "y", "scores", "options", "message"), INVALID)
def test_invalid_input_is_refused_as_by_scikit_learn(name, y, scores, options, message):
    with pytest.raises(ValueError, match=message):
        getattr(metrics, name)(y, lazy(scores), **options)


@pytest.mark.parametrize("compute", [True, False])
@pytest.mark.parametrize(
    "y",
    [TWO, lazy(TWO, 25), unknown(TWO, (30, 0, 30)), unknown(TWO, (6,) * 10), unknown(TWO, CHUNKS)],
    ids=["in memory", "known", "fewer chunks", "other chunks", "same chunks"],
)
@pytest.mark.usefixtures("tiny_tasks")
def test_targets_are_matched_by_position_however_they_are_chunked(y, compute):
    expected = sklearn.metrics.mean_squared_error(TWO, SCORE)
    for scores in (lazy(SCORE), unknown(SCORE, CHUNKS)):
        result = metrics.mean_squared_error(y, scores, compute=compute)
        assert float(result) == pytest.approx(expected)


def test_unknown_lengths_are_checked():
    with pytest.raises(DataError, match="y_true has 59 rows and y_pred has 60"):
        metrics.accuracy_score(TWO[:-1], unknown(TWO, CHUNKS))
    nothing = unknown(TWO[:0], (0, 0))
    with pytest.raises(DataError, match="no rows"):
        metrics.roc_auc_score(nothing, nothing)


@pytest.mark.parametrize("dtype", ["category", "str", "Int64", "boolean"])
def test_labels_may_have_the_dtypes_of_pandas(dtype):
    y = pd.Series(NAMES[TWO] if dtype in ("category", "str") else TWO).astype(dtype)
    frame = dd.from_pandas(pd.DataFrame({"y": y, "score": SCORE, "row": range(N)}), npartitions=4)
    frame = frame[frame["row"] >= 15]  # the first partition is empty
    expected = sklearn.metrics.roc_auc_score(TWO[15:], SCORE[15:])
    assert metrics.roc_auc_score(frame["y"], frame["score"]) == pytest.approx(expected)


@pytest.mark.parametrize("y", [TWO, unknown(TWO, CHUNKS)], ids=["in memory", "lazy"])
def test_each_block_is_predicted_once(y):
    calls = Counter()

    def predict(block):
        calls[block.tobytes()] += len(block)
        return block

    scores = unknown(SCORE, CHUNKS).map_blocks(predict, meta=SCORE[:0])
    assert metrics.roc_auc_score(y, scores) == pytest.approx(metrics.roc_auc_score(TWO, SCORE))
    assert calls.total() == N


def test_predictions_for_parties_are_not_shuffled_between_workers(tmp_path, monkeypatch):
    X = AMOUNTS
    names = ["north", "south"]
    for name, rows in zip(names, (slice(30), slice(30, None)), strict=True):
        dml.write_dataset(tmp_path / name, X[rows], TWO[rows])
    parties = dml.open_dataset([tmp_path / name for name in names], join="rows", owners=names)
    model = GaussianNB().fit(X, TWO)
    monkeypatch.delattr(GraphPlan, "add_samples")
    expected = metrics.roc_auc_score(TWO, model.predict_proba(X)[:, 1])
    assert metrics.roc_auc_score(TWO, model.predict_proba(parties)[:, 1]) == pytest.approx(expected)


@pytest.mark.slow
def test_parties_with_different_columns_are_evaluated_in_the_caller(tmp_path, monkeypatch):
    dml.write_dataset(tmp_path / "bank", AMOUNTS[:, :1], SCORE, ids=np.arange(N))
    dml.write_dataset(tmp_path / "shop", AMOUNTS[:, 1:], None, ids=np.arange(N))
    stores = [tmp_path / "bank", tmp_path / "shop"]
    parties = dml.open_dataset(stores, join="id", owners=["bank", "shop"])
    model = Ridge().fit(parties)
    expected = pytest.approx(np.abs(model.predict(parties).compute() - SCORE).mean())
    monkeypatch.delattr(GraphPlan, "call")
    assert metrics.mean_absolute_error(SCORE, model.predict(parties)) == expected
    assert metrics.evaluate(model, parties)["mae"] == expected
    assert run_test_pass(model, parties).results["metrics"][0][2] == expected


@pytest.mark.parametrize(
    ("lengths", "tasks_per_block"),
    [([1_000] * 1_000, 2), ([100_000] * 1_000, 5), (None, 50)],
    ids=["tiny", "small", "unknown"],
)
def test_the_tasks_of_a_sort_do_not_grow_with_the_square_of_the_blocks(lengths, tasks_per_block):
    plan = GraphPlan()
    plan.set_block_sizes(lengths, n_columns=1)
    compute_areas(plan, [plan.call(dict) for _ in range(1_000)])
    tasks = plan._graph.tasks.values()
    assert len(tasks) < tasks_per_block * 1_000
    assert sum(len(task.dependencies) for task in tasks) < 3 * tasks_per_block * 1_000


class Traffic(Callback):
    """A scheduler that measures its final results, and the largest result of any task."""

    def __init__(self):
        super().__init__()
        self.received_bytes = self.largest_bytes = 0

    def _posttask(self, key, result, *_):
        self.largest_bytes = max(self.largest_bytes, len(pickle.dumps(result)))

    def get(self, graph, keys, **options):
        with self:
            results = dask.get(graph, keys, **options)
        self.received_bytes += len(pickle.dumps(results))
        return results


ORDERS = {
    "sorted": np.sort,
    "random": np.copy,
    "sorted in each file": lambda scores: np.sort(scores.reshape(8, -1)).ravel(),
    "skewed": lambda scores: scores**50,
    "mostly tied": lambda scores: np.maximum(scores, 0.9).astype(np.float32),
    "constant": np.ones_like,
}


@pytest.mark.slow(quick_cases=1, ci_cases=2)
@pytest.mark.parametrize("order", ORDERS)
@pytest.mark.parametrize("name", ["roc_auc_score", "median_absolute_error"])
def test_no_task_of_a_sort_holds_more_than_a_few_blocks(name, order):
    random = np.random.default_rng(0)
    chunks = (1_000,) * 64
    scores = ORDERS[order](random.random(sum(chunks)))
    y = random.random(len(scores)) < 0.3
    traffic = Traffic()
    with dask.config.set(scheduler=traffic.get):
        result = getattr(metrics, name)(unknown(y, chunks), unknown(scores, chunks))
    assert result == pytest.approx(getattr(sklearn.metrics, name)(y, scores))
    assert traffic.largest_bytes < 4 * 8 * chunks[0]


@pytest.mark.parametrize("n_rows", [300, 70_000])
def test_counts_of_tied_scores_do_not_overflow(n_rows):
    y = np.arange(n_rows) > 10
    scores = np.arange(n_rows) > 5
    result = metrics.average_precision_score(y, lazy(scores, n_rows // 2))
    assert result == pytest.approx(y.sum() / scores.sum())


def score_by_name(name, model, X, y):
    return adapt_to_lazy_data(sklearn.metrics.get_scorer(name))(model, X, y)


USES = {
    "accuracy": lambda model, X, y: metrics.accuracy_score(y, model.predict(X)),
    "score": lambda model, X, y: model.score(X, y),
    "roc_auc": lambda *given: score_by_name("roc_auc", *given),
    "log_loss": lambda *given: score_by_name("neg_log_loss", *given),
    "evaluate": metrics.evaluate,
    "report": lambda *given: run_test_pass(*given).results["metrics"][2][2],
}


@pytest.mark.slow(quick_cases=2, ci_cases=4)
@pytest.mark.parametrize("use", USES)
def test_neither_the_caller_nor_any_task_gets_all_rows(use, monkeypatch):
    monkeypatch.setattr("dask_dml.inspection._evaluation_pass._SAMPLE_ROWS", 10)
    monkeypatch.setattr("dask_dml.inspection._evaluation_pass.SHUFFLED_ROWS", 400)
    monkeypatch.setattr("dask_dml.inspection._evaluation_pass._SEARCHED_ROWS", 400)
    monkeypatch.setattr("dask_dml.inspection._error_analysis._SAMPLE_ROWS", 100)
    monkeypatch.setattr("dask_dml.metrics._plan._BATCH_VALUES", 8_000)
    random = np.random.default_rng(0)
    traffic = Traffic()
    X = random.normal(size=(40_000, 1))
    y = X[:, 0] > random.normal(size=len(X))
    model = GaussianNB().fit(X[:100], y[:100])
    with dask.config.set(scheduler=traffic.get):
        result = USES[use](model, lazy(X, 2_000), lazy(y, 2_000))
    assert result == pytest.approx(USES[use](model, X, y))
    assert 0 < traffic.received_bytes < 15_000
    assert traffic.largest_bytes < X.nbytes


def test_a_metric_of_the_user_gets_rows_in_memory():
    scorer = sklearn.metrics.make_scorer(
        lambda y, predicted: type(y) is type(predicted) is np.ndarray
    )
    model = GaussianNB().fit(AMOUNTS, TWO)
    assert adapt_to_lazy_data(scorer)(model, lazy(AMOUNTS, 20), lazy(TWO, 20))


@pytest.mark.slow(quick_cases=1, ci_cases=2)
@pytest.mark.parametrize("y", [TWO, THREE, SCORE], ids=["binary", "multiclass", "regression"])
@pytest.mark.usefixtures("tiny_tasks")
def test_evaluations_and_reports_do_not_depend_on_the_blocks(y):
    model = (LinearRegression if y is SCORE else LogisticRegression)().fit(AMOUNTS, y)
    blocks = lazy(AMOUNTS, 7), lazy(y, 11), lazy(WEIGHT, 7)
    expected = metrics.evaluate(model, AMOUNTS, y, WEIGHT)
    result = metrics.evaluate(ParallelPostFit(model), *blocks)
    assert result == pytest.approx(expected, nan_ok=True)
    ours, whole = (run_test_pass(model, *rows).results for rows in (blocks, (AMOUNTS, y, WEIGHT)))
    np.testing.assert_allclose(*([row[2:] for row in each["metrics"]] for each in (ours, whole)))
    (plot,) = ours.keys() & {"thresholds", "classes", "errors"}
    for name in whole[plot].keys() - {"names"}:
        np.testing.assert_allclose(ours[plot][name], whole[plot][name])
    if y is SCORE:
        errors = np.abs(model.predict(AMOUNTS) - y)
        within = np.quantile(errors, [0.5, 0.9], method="averaged_inverted_cdf")
        np.testing.assert_allclose(ours["errors"]["within"], within)


@pytest.mark.slow(quick_cases=1)
@pytest.mark.parametrize("metric", [metrics.log_loss, metrics.mean_squared_error])
def test_a_score_is_the_same_if_its_chunks_come_from_another_worker(metric):
    def score(seed, move):
        columns = np.random.default_rng(seed).uniform(size=(3, 30_000))
        columns[0] = columns[0].round()
        y, predicted, weight = (da.from_array(c).map_blocks(move, meta=c[:0]) for c in columns)
        return metric(y, predicted, sample_weight=weight)

    # Two orders of addition often give the same sum, so one sample would not do.
    seeds = range(10)
    assert [score(seed, unaligned) for seed in seeds] == [score(seed, np.copy) for seed in seeds]
