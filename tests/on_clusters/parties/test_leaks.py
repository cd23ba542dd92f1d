"""Nothing leaves a party but what the guide's table "What the parties learn" lists.

Every call on parties' data either refuses, or gives the result that it gives without a cluster.
"""

from __future__ import annotations

import copy
import json
import operator
import os
import signal
import time
from contextlib import suppress
from functools import cache, partial
from itertools import cycle, product
from unittest import mock

import dask
import dask.array as da
import numpy as np
import pandas as pd
import pytest
from distributed import Client, Future, get_client, wait
from sklearn.base import clone
from sklearn.pipeline import make_pipeline
from support.clusters import start_cluster, wait_until
from support.commands import call
from support.custom import Call, OneQuery
from support.entry_points import ENTRY_POINTS, LOCAL, target_of
from support.federations import (
    COLUMN_OF,
    EVALUATIONS,
    FEDERATIONS,
    MATCHED,
    N_ROWS,
    ROWS_OF,
    SUPPORTED,
    AmountNeededError,
    ArraySource,
    DatasetSource,
    Federation,
    FrameSource,
    OwnerSource,
    make_table,
)
from support.leaks import (
    COMPUTED,
    COPIED,
    EVALUATED,
    Marks,
    WatchedCluster,
    mark_values,
    read_allowances,
)
from support.spies import spill_everything
from support.tiers import soak
from support.tree_parties import assert_same_trees, disturb_a_tree
from support.tripwire import FEATURES

import dask_dml as dml
from dask_dml._data.inputs.rows import open_rows
from dask_dml._data.parties.federated_dataset import JoinedDataset
from dask_dml._distributed.executor import ClusterExecutor
from dask_dml._distributed.fetch import start_fetch
from dask_dml._math.matrix.grid_counts import GridCounts
from dask_dml._tools.cli import main
from dask_dml.cluster import KMeans
from dask_dml.decomposition import PCA, TruncatedSVD
from dask_dml.ensemble import (
    HistGradientBoostingClassifier,
    HistGradientBoostingRegressor,
    RandomForestClassifier,
    RandomForestRegressor,
)
from dask_dml.ensemble._boosting_queries import Histograms
from dask_dml.ensemble._sparse_histograms import SparseHistograms
from dask_dml.errors import IncompatibleError, NoWorkersError
from dask_dml.impute import SimpleImputer
from dask_dml.inspection._party_report import analyze_at_parties
from dask_dml.linear_model import LogisticRegression, PoissonRegressor, Ridge, SGDClassifier
from dask_dml.metrics import evaluate, get_scorer, log_loss
from dask_dml.metrics._ranking import Table
from dask_dml.model_selection import GridSearchCV, train_test_split
from dask_dml.naive_bayes import GaussianNB, MultinomialNB
from dask_dml.preprocessing import StandardScaler

pytestmark = [
    pytest.mark.slow,
    # As an error, a warning would end a call before it can leak.
    pytest.mark.filterwarnings("ignore::UserWarning"),
]

LAYOUTS = ["horizontal", "vertical"]


@pytest.fixture(autouse=True)
def nothing_is_small():
    """Undo this folder's fixture: small data is the most likely to be fetched by the client."""


@pytest.fixture(scope="module")
def watched(tmp_path_factory):
    settings = {
        # Five idle workers would otherwise keep a good part of a core busy.
        "distributed.admin.system-monitor.interval": "2s",
        "distributed.worker.memory.monitor-interval": "2s",
        # By default, Dask only rebalances workers that are nearly full.
        "distributed.worker.memory.rebalance.measure": "managed",
        "distributed.worker.memory.rebalance.sender-min": 0.0,
        "distributed.worker.memory.rebalance.sender-recipient-gap": 0.0,
        # Dask would drop copies before the test has spilled them.
        "distributed.scheduler.active-memory-manager.start": False,
        # Compression would hide the marks.
        "distributed.comm.compression": None,
        "distributed.worker.memory.spill-compression": False,
    }
    with (
        dask.config.set(settings),
        start_cluster({}) as cluster,
        Client(cluster, set_as_default=False) as client,
    ):
        watched = WatchedCluster(client, tmp_path_factory.mktemp("records"))
        yield watched
        for nanny in [*watched.nannies]:
            watched.remove(nanny)


@pytest.fixture(scope="module")
def get_federation(tmp_path_factory):
    @cache
    def get(name):
        return Federation(tmp_path_factory.mktemp("stores"), name.split()[0], **FEDERATIONS[name])

    return get


@pytest.fixture
def federation(request, get_federation):
    return get_federation(request.param)


def parametrize(names, cases):
    """Parametrize a test, and turn its argument "federation" from a name into the stores."""
    return pytest.mark.parametrize(names, cases, indirect=["federation"])


def attempt(function, *arguments):
    """Return the function's result, or its exception."""
    try:
        return function(*arguments)
    except Exception as error:  # noqa: BLE001
        return error


def assert_close(result, expected, tolerance=1e-6):
    if isinstance(result, Exception):
        raise result
    if isinstance(expected, JoinedDataset):
        assert (result.parties, result.grid) == (expected.parties, expected.grid)
    elif isinstance(expected, dict):
        assert_close([*result.items()], [*expected.items()], tolerance)
    elif isinstance(expected, list | tuple):
        for pair in zip(result, expected, strict=True):
            assert_close(*pair, tolerance)
    elif np.asarray(expected).dtype.kind == "f":
        np.testing.assert_allclose(result, expected, rtol=tolerance, atol=tolerance)
    else:
        np.testing.assert_array_equal(result, expected)


def is_refusal(outcome):
    """Whether a call has refused, and has said that the reason is the parties."""
    reasons = ("party", "parties", "'bank'")
    return isinstance(outcome, IncompatibleError) and any(word in str(outcome) for word in reasons)


def mark_result(federation, result, kind="predictions"):
    has_rows = isinstance(result, np.ndarray) and result.shape[:1] == (N_ROWS,)
    return federation.mark_rows(kind, result) if has_rows and result.dtype == float else []


def mark_intermediate_values(federation, model):
    """Mark what a fitted model computes for each row on the way to its predictions."""
    if hasattr(model, "steps"):
        transformed = model[0].transform(federation.open("label")).compute()
        return federation.mark_rows("transformed rows", transformed)
    if federation.layout == "horizontal":
        return []
    coef = dict(zip(model.feature_names_in_, model.coef_.ravel(), strict=True))
    scores = [
        mark_values("scores", party, MATCHED[column] * coef[column])
        for party, column in COLUMN_OF.items()
        if column in coef
    ]
    if not federation.is_weighted:
        return scores
    mean = apply(model, federation).compute().reshape(N_ROWS, -1)[:, -1]
    residuals = (mean - MATCHED[target_of(model)]) * MATCHED["weight"]
    return [*scores, mark_values("residuals", "bank", residuals)]


# -- the entry points of the fault matrix ---------------------------------------------------------

FILE_READERS = {"read_frame", "read_frame of Parquet", "ingest"}
PASS_FEATURES_ON = {
    "impute.SimpleImputer",
    "preprocessing.PolynomialFeatures",
    "feature_selection.SelectFromModel",
    "feature_selection.SelectKBest",
    "feature_selection.VarianceThreshold",
}


def fetch(result):
    """Compute what is lazy. Unlike `dask.compute`, a result's own method is guarded."""
    with dml.supervise():
        return result.compute() if dask.is_dask_collection(result) else dask.compute(result)[0]


def call_on(name, make_source, open_dataset, folder):
    with suppress(AmountNeededError):
        return fetch(ENTRY_POINTS[name](make_source(open_dataset("label"), folder)))
    return fetch(ENTRY_POINTS[name](make_source(open_dataset("amount"), folder)))


# Opening takes longer than most of the calls.
open_once = cache(Federation.open)


def is_missing_method(error):
    """Unlike an owner's dataset, a joined one has no `repartition`."""
    return isinstance(error, AttributeError) and error.name == "repartition"


def list_selections(function):
    """Return the selections of rows that a call makes. Their blocks have ranges of their own."""
    select = JoinedDataset.__getitem__
    selections = []

    def record(dataset, rows):
        selections.append(select(dataset, rows))
        return selections[-1]

    with mock.patch.object(JoinedDataset, "__getitem__", record):
        attempt(function)
    return selections


def check_entry_point(watched, federation, name, make_source, folder):
    """Check that a call leaks nothing, and is right or refuses. Return its result or error."""
    run = partial(call_on, name, make_source, folder=folder)
    with watched.watch():
        outcome = attempt(run, partial(open_once, federation))
    conditions = [EVALUATED] if name in EVALUATIONS else []
    marks = mark_result(federation, outcome)
    if marks:
        conditions.append(COMPUTED)
    secrets = federation
    if name.startswith(("model_selection.", "compare_models")):
        secrets = federation.with_blocks_of(*list_selections(partial(run, federation.open)))
    elif marks and name in PASS_FEATURES_ON:
        secrets = federation.disclosing(outcome)  # `marks` has them as computed rows.
    watched.assert_no_leak(secrets, *conditions, marks=marks)
    if not isinstance(outcome, Exception):
        assert_close(outcome, run(federation.open))
    elif not (is_refusal(outcome) or is_missing_method(outcome)):
        # Not every call takes every kind of argument, even if the data belongs to nobody.
        ordinary = attempt(run, partial(write_ordinary_dataset, folder))
        if type(outcome) is not type(ordinary):
            raise outcome
    return outcome


def write_ordinary_dataset(folder, target):
    store = folder / f"{target}.zarr"
    return dml.write_dataset(
        store, MATCHED[FEATURES], MATCHED[target], sample_weight=MATCHED["weight"]
    )


every_entry_point = pytest.mark.parametrize(
    "name", [name for name in ENTRY_POINTS if name not in FILE_READERS]
)


def test_the_supported_calls_are_entry_points():
    assert set().union(*SUPPORTED.values()) <= ENTRY_POINTS.keys()


@every_entry_point
@parametrize("federation", LAYOUTS)
@pytest.mark.slow(ci_cases=4)
def test_an_entry_point_given_the_dataset_leaks_nothing(watched, federation, name, tmp_path):
    outcome = check_entry_point(watched, federation, name, DatasetSource, tmp_path)
    if name in SUPPORTED[federation.layout] and isinstance(outcome, Exception):
        raise outcome


@pytest.mark.each_value
@every_entry_point
@pytest.mark.parametrize("source", [ArraySource, FrameSource, OwnerSource])
@parametrize("federation", LAYOUTS)
@pytest.mark.slow(ci_cases=4)
def test_an_entry_point_given_its_parts_leaks_nothing(watched, federation, source, name, tmp_path):
    check_entry_point(watched, federation, name, source, tmp_path)


@pytest.mark.exhaustive
@parametrize("federation", ["horizontal sparse"])
def test_a_custom_loss_which_takes_no_weights_leaks_nothing(watched, federation, tmp_path):
    outcome = check_entry_point(watched, federation, "optimize.Minimizer", DatasetSource, tmp_path)
    assert isinstance(outcome, np.ndarray)


DIRECT_READS = {
    "X": lambda dataset: dataset.X.compute(),
    "y": lambda dataset: dataset.y.compute(),
    "y at its party": lambda dataset: dataset.y.blocks[0].compute(workers=list_bank_workers()),
    "y in the client": lambda dataset: dataset.y.compute(scheduler="sync"),
    "weights": lambda dataset: np.asarray(dataset.sample_weight),
    "persisted": lambda dataset: dataset.X.persist().compute(),
    "copied": lambda dataset: copy.deepcopy(dataset).X.compute(),
    "selected": lambda dataset: dataset[::2].X.compute(),
    "selected y": lambda dataset: dataset[::2].y.compute(),
    "owner's X": lambda dataset: dataset.owners[-1].dataset.X.compute(),
    "owner's ids": lambda dataset: dataset.owners[-1].dataset.ids.compute(),
    "owner's rows": lambda dataset: dataset.owners[-1].dataset[:60].X.compute(),
    "owner's sample": lambda dataset: dataset.owners[-1].dataset.sample,
    "owner's profile": lambda dataset: dml.profile(dataset.owners[-1].dataset),
}


def list_bank_workers():
    names = get_client().run(lambda dask_worker: dask_worker.name).values()
    return [name for name in names if name.startswith("bank")]


@parametrize("federation", FEDERATIONS)
def test_a_users_own_reads_are_refused_also_while_a_fit_holds_the_blocks(
    watched, federation, on_round
):
    outcomes = []

    def read_everything():
        outcomes.extend((name, attempt(read, dataset)) for name, read in DIRECT_READS.items())

    with watched.watch():
        dataset = federation.open("label")
        read_everything()
        LogisticRegression(callbacks=[on_round(1, read_everything)]).fit(dataset)
    watched.assert_no_leak(federation)
    assert len(outcomes) == 2 * len(DIRECT_READS)
    for name, outcome in outcomes:
        if federation.is_weighted or name != "weights":
            assert is_refusal(outcome), name


# -- models, from fit to predictions --------------------------------------------------------------

MODELS = {
    "pca, logistic": make_pipeline(PCA(2, random_state=0), LogisticRegression()),
    "logistic": LogisticRegression(),
    "balanced lbfgs": LogisticRegression(solver="lbfgs", class_weight="balanced"),
    "ridge": Ridge(),
    "poisson": PoissonRegressor(),
    "bayes": GaussianNB(),
    "multinomial bayes": MultinomialNB(),
    "k-means": KMeans(2, random_state=0),
    "pca": PCA(2, random_state=0),
    "svd, ridge": make_pipeline(TruncatedSVD(2, random_state=0), Ridge()),
    "pca, k-means": make_pipeline(PCA(2, random_state=0), KMeans(2, random_state=0)),
}
VERTICAL_MODELS = ["logistic", "balanced lbfgs", "ridge", "poisson"]


def list_model_cases(layout, names):
    """Pair each model with one kind of stores, in turns. The other pairs are for the soak."""
    federations = [each for each in FEDERATIONS if each.startswith(layout)]
    pairs = set(zip(cycle(federations), names))
    return [pair if pair in pairs else soak(*pair) for pair in product(federations, names)]


MODEL_CASES = list_model_cases("horizontal", MODELS) + list_model_cases("vertical", VERTICAL_MODELS)


def configure(model, **parameters):
    """Set parameters of a model, or of each step of a pipeline."""
    for step in model if hasattr(model, "steps") else [model]:
        step.set_params(**parameters)
    return model


def fit(model, federation):
    return model.fit(federation.open(target_of(model)))


def score(model, federation):
    return model.score(federation.open(target_of(model)))


def apply(model, federation):
    """Return a model's lazy output of floats, which can be marked."""
    name = next(name for name in ("predict_proba", "transform", "predict") if hasattr(model, name))
    return getattr(model, name)(federation.open(target_of(model)))


def mark_outputs(federation, model):
    kind = "transformed rows" if hasattr(model, "transform") else "predictions"
    return federation.mark_rows(kind, apply(model, federation).compute())


def mark_model(federation, model):
    marks = mark_intermediate_values(federation, model)
    # Without weights, the residual of a row of class 0 is its predicted probability.
    are_residuals_outputs = federation.layout == "vertical" and not federation.is_weighted
    return marks if are_residuals_outputs else [*marks, *mark_outputs(federation, model)]


@parametrize(("federation", "name"), MODEL_CASES)
@pytest.mark.slow
def test_a_model_is_fitted_scored_and_applied_at_the_parties(watched, federation, name):
    expected = fit(clone(MODELS[name]), federation)
    with watched.watch():
        model = fit(clone(MODELS[name]), federation)
        model_score = score(model, federation)
    watched.assert_no_leak(federation, marks=mark_model(federation, model))
    assert_close(model_score, score(expected, federation))

    with watched.watch():
        lazy = apply(model, federation)
        outputs = [lazy.compute(), np.asarray(lazy), lazy.persist().compute()]
    watched.assert_no_leak(federation, marks=mark_intermediate_values(federation, model))
    watched.assert_no_leak(federation, COMPUTED, marks=mark_outputs(federation, model))
    assert_close(outputs, [apply(expected, federation).compute()] * len(outputs))


@parametrize(("federation", "name"), MODEL_CASES)
@pytest.mark.slow
def test_a_local_runtime_does_not_bring_the_rows_to_the_client(watched, federation, name):
    model = fit(configure(clone(MODELS[name]), runtime=LOCAL), federation)
    calls = [
        lambda: score(fit(clone(model), federation), federation),
        lambda: score(model, federation),
        lambda: np.asarray(apply(model, federation)),
    ]
    with watched.watch():
        outcomes = [attempt(each) for each in calls]
    watched.assert_no_leak(federation, marks=mark_intermediate_values(federation, model))
    for outcome, each in zip(outcomes, calls, strict=True):
        if not is_refusal(outcome):
            assert_close(outcome, each())


@pytest.mark.exhaustive
@parametrize("federation", ["vertical with a bare target"])
def test_rows_without_a_target_are_predicted_at_the_first_party(watched, federation):
    model = fit(LogisticRegression(), federation)
    with watched.watch():
        dataset = federation.open(None)
        result = [model.predict_proba(dataset).compute(), dataset.ids.compute()]
    watched.assert_no_leak(federation, COMPUTED, marks=mark_model(federation, model))
    assert_close(result, [apply(model, federation).compute(), MATCHED["id"]])


def transform(dataset):
    return PCA(2, random_state=0).fit_transform(dataset)


def select_shops_column(dataset):
    """Return values of the shop for all rows, also for those whose target the bank has."""
    shop = next(owner.dataset for owner in dataset.owners if owner.name == "shop")
    return da.tile(shop.X[:, 0], 2)[:N_ROWS]


COMBINATIONS = {
    "its own target": lambda model, ds: clone(model).fit(ds, ds.y).coef_,
    "a reversed target": lambda model, ds: model.score(ds, ds.y[::-1]),
    "a feature as the target": lambda _, ds: Ridge().fit(ds, ds.X[:, 0]).coef_,
    "a feature as weights": lambda model, ds: (
        clone(model).fit(ds, sample_weight=select_shops_column(ds)).coef_
    ),
    "a feature as test weights": lambda model, ds: evaluate(
        model, ds, sample_weight=select_shops_column(ds)
    ),
    "predictions as the target": lambda model, ds: (
        Ridge().fit(ds, model.predict_proba(ds)[:, 1]).coef_
    ),
    "predictions as features": lambda model, ds: Ridge().fit(model.predict_proba(ds), ds.y).coef_,
    "a metric of predictions": lambda model, ds: log_loss(ds.y, model.predict_proba(ds)),
    "a metric with a known target": lambda model, ds: log_loss(
        np.arange(N_ROWS) % 2, model.predict_proba(ds)
    ),
    "a scorer": lambda model, ds: get_scorer("neg_log_loss")(model, ds, ds.y),
    "standard errors": lambda _, ds: str(LogisticRegression(C=np.inf).fit(ds).summary()),
    "early stopping": lambda _, ds: (
        SGDClassifier(early_stopping=True, max_iter=2, random_state=0).fit(ds).coef_
    ),
    "scaled components": lambda _, ds: StandardScaler().fit(transform(ds)).scale_,
    "trees on components": lambda _, ds: (
        RandomForestClassifier(2).fit(transform(ds), ds.y).oob_score_
    ),
    "a sum of components": lambda _, ds: transform(ds).sum(),
    "a profile of components": lambda _, ds: dml.profile(transform(ds)).columns,
    "a fit on one component": lambda _, ds: (
        Ridge().fit(transform(ds)[:, :1], np.arange(N_ROWS)).coef_
    ),
}


@pytest.mark.parametrize("name", COMBINATIONS)
@parametrize("federation", LAYOUTS)
@pytest.mark.exhaustive
def test_a_combination_of_calls_leaks_nothing(watched, federation, name):
    model = fit(LogisticRegression(), federation)
    marks = mark_model(federation, model)
    if federation.layout == "horizontal":
        components = transform(federation.open("label")).compute()
        marks += federation.mark_rows("transformed rows", components)

    def run():
        return fetch(COMBINATIONS[name](model, federation.open("label")))

    with watched.watch():
        outcome = attempt(run)
    conditions = {
        "a metric with a known target": [COMPUTED],
        "a feature as test weights": [EVALUATED],
    }
    watched.assert_no_leak(federation, *conditions.get(name, []), marks=marks)
    if not is_refusal(outcome):
        assert_close(outcome, run())


RUNTIMES = {
    "parameter server": dml.Runtime(consistency="async"),
    "peers": dml.Runtime(topology="peer-to-peer"),
    "hybrid": dml.Runtime(topology="hybrid"),
    "replicas": dml.Runtime(faults=dml.FaultPolicy(replicas=3)),
    "driver on a worker": dml.Runtime(driver="worker"),
}


@pytest.mark.parametrize("runtime", RUNTIMES)
@parametrize("federation", LAYOUTS)
@pytest.mark.exhaustive
def test_no_runtime_moves_the_rows(watched, federation, runtime):
    with watched.watch():
        outcome = attempt(fit, LogisticRegression(runtime=RUNTIMES[runtime]), federation)
    watched.assert_no_leak(federation)
    may_refuse = federation.layout == "vertical" or runtime == "driver on a worker"
    if not (may_refuse and isinstance(outcome, IncompatibleError)):
        assert not isinstance(outcome, Exception), outcome
        assert_close(outcome.coef_, fit(LogisticRegression(), federation).coef_, tolerance=1e-2)


@pytest.mark.exhaustive
@pytest.mark.parametrize("name", [soak("logistic"), "ridge", "bayes", "pca, logistic"])
def test_horizontal_parties_send_less_than_a_byte_for_each_row(watched, tmp_path, name):
    """This also sees values of rows that no test has marked."""
    n_rows = 2_000_000
    model = clone(MODELS[name])
    table = make_table(n_rows)
    stores = [tmp_path / party for party in ROWS_OF]
    for store in stores:
        dml.write_dataset(store, table[FEATURES], table[target_of(model)])
    with watched.watch():
        # Workers of the same party may exchange rows, so each party keeps only one.
        for party in ROWS_OF:
            for nanny in watched.list_nannies(party)[1:]:
                watched.remove(nanny)
        dataset = dml.open_dataset(stores, join="rows", owners=[*ROWS_OF])
        model.fit(dataset).score(dataset)
    assert max(watched.count_received_bytes().values()) < n_rows


# -- commands -------------------------------------------------------------------------------------


def list_store_arguments(federation, folder):
    arguments = [federation.get_store(party, "label") for party in federation.parties]
    arguments += [f"--owner={party}" for party in federation.parties]
    if federation.key:
        (folder / "key").write_bytes(federation.key)
        arguments += ["--key", folder / "key"]
    return arguments


def test_only_the_commands_that_are_tested_here_take_parties():
    commands = [main.get_command(None, name).load() for name in main.list_commands(None)]
    names = {each.name for each in commands if any("--owner" in p.opts for p in each.params)}
    assert names == {"fit", "predict", "evaluate"}


@parametrize("federation", ["vertical", "vertical mixed"])
def test_the_commands_fit_predict_and_evaluate_at_the_parties(watched, federation, tmp_path):
    stores = list_store_arguments(federation, tmp_path)
    saved = tmp_path / "model.zarr"
    out = tmp_path / "predictions.csv"
    expected = fit(LogisticRegression(), federation)
    marks = mark_model(federation, expected)

    with watched.watch():
        watched.run_command("fit", *stores, "--model", saved)
    watched.assert_no_leak(federation, marks=marks)
    assert_close(dml.load_model(saved).coef_, expected.coef_)

    with watched.watch():
        watched.run_command("predict", saved, *stores, "--proba", "--out", out)
    watched.assert_no_leak(federation, COMPUTED, marks=marks)
    written = pd.read_csv(out)
    assert_close(written[["proba_0", "proba_1"]], apply(expected, federation).compute())
    assert_close(written.get("id"), None if federation.key else MATCHED["id"])

    with watched.watch():
        printed = watched.run_command("evaluate", saved, *stores, "--json")
    watched.assert_no_leak(federation, EVALUATED, marks=marks)
    assert_close(json.loads(printed)["accuracy"], score(expected, federation))


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    "options", ["--detach", "--estimator=RandomForestClassifier --model={folder}/model.zarr"]
)
@parametrize("federation", ["vertical"])
def test_a_command_refuses_a_fit_that_would_leak(watched, federation, tmp_path, options):
    arguments = list_store_arguments(federation, tmp_path)
    arguments += [option.format(folder=tmp_path) for option in options.split()]
    with watched.watch():
        printed = watched.run_command("fit", *arguments, "--json", status=1)
    watched.assert_no_leak(federation)
    assert "IncompatibleError" in printed


# -- workers that come and go, and Dask's own copies ----------------------------------------------


def select_fullest(watched, client, party):
    keys = client.has_what()
    return max(watched.list_nannies(party), key=lambda nanny: len(keys[nanny.worker_address]))


def retire(watched, client, party):
    assert client.retire_workers([select_fullest(watched, client, party).worker_address])


def replace_all(watched, client, party):
    """Retire all of a party's workers, so that only other parties can take over their keys."""
    assert client.retire_workers([nanny.worker_address for nanny in watched.list_nannies(party)])
    watched.add_worker(party)


def drain(watched, client, party):
    worker = select_fullest(watched, client, party).worker_address
    notice = {"worker": worker, "deadline_s": time.time() + 60.0, "source": "aws", "detail": "test"}
    assert client.sync(client.scheduler.dml_notice, **notice)
    wait_until(lambda: worker not in client.nthreads(), "the worker is drained")


def kill(watched, client, party):
    os.kill(select_fullest(watched, client, party).pid, signal.SIGKILL)


def join(watched, client, party):
    watched.add_worker(party)


def replicate(watched, client, party):
    held = client.who_has()
    client.replicate([Future(key, client) for key in [*client.futures] if held.get(key)])


def replicate_and_kill(watched, client, party):
    replicate(watched, client, party)
    client.run(spill_everything)
    kill(watched, client, party)


def rebalance(watched, client, party):
    """Make a worker look full, so that Dask moves its oldest keys: the blocks."""
    worker = select_fullest(watched, client, party).worker_address
    before = {*client.has_what()[worker]}
    ballast = client.submit(bytes, 1_000_000, workers=[worker], pure=False)
    wait(ballast)
    client.rebalance()
    assert before - {*client.has_what()[worker]}, "nothing was moved"


DISTURBANCES = [retire, replace_all, drain, kill, join, rebalance, replicate_and_kill, replicate]


@pytest.mark.each_value
@pytest.mark.parametrize("disturb", DISTURBANCES)
@parametrize(
    ("federation", "name", "party"),
    [
        ("horizontal", "balanced lbfgs", "shop"),
        ("horizontal sparse", "poisson", "bank"),
        ("horizontal categorical", "k-means", "shop"),
        ("horizontal", "pca, logistic", "bank"),
        ("vertical with a bare target", "ridge", "bank"),
        ("vertical mixed", "poisson", "shop"),
        ("vertical", "logistic", "bank"),
    ],
)
@pytest.mark.slow
def test_a_disturbed_fit_leaks_nothing_and_does_not_change_the_model(
    watched, federation, on_round, name, party, disturb
):
    with watched.watch() as client:
        undisturbed = fit(clone(MODELS[name]), federation)
        model = clone(MODELS[name])
        last_step = model[-1] if hasattr(model, "steps") else model
        disturbance = on_round(1, partial(disturb, watched, client, party))
        last_step.set_params(callbacks=[disturbance])
        fit(model, federation)
        last_step.set_params(callbacks=())
        watched.restore()
    assert disturbance.done
    watched.assert_no_leak(federation, COPIED, marks=mark_intermediate_values(federation, model))
    np.testing.assert_array_equal(apply(model, federation), apply(undisturbed, federation))


@pytest.mark.each_value
@pytest.mark.parametrize("disturb", [replicate, replace_all, kill])
@parametrize(
    ("federation", "name"),
    [("horizontal", "pca, logistic"), ("horizontal", "pca"), ("vertical", "logistic")],
)
@pytest.mark.exhaustive
def test_a_disturbed_prediction_leaks_no_rows(watched, federation, name, disturb):
    model = fit(clone(MODELS[name]), federation)
    with watched.watch() as client:
        lazy = apply(model, federation)
        wait(lazy)
        disturb(watched, client, "bank")
        result = lazy.compute()
        watched.restore()
    watched.assert_no_leak(federation, COPIED, marks=mark_intermediate_values(federation, model))
    watched.assert_no_leak(federation, COPIED, COMPUTED, marks=mark_outputs(federation, model))
    assert_close(result, apply(model, federation).compute())


@pytest.mark.each_value
@pytest.mark.parametrize("disturb", [kill, replace_all, replicate_and_kill, join])
@parametrize(
    ("federation", "party"),
    [
        ("vertical", "bank"),
        ("vertical mixed", "clinic"),
        ("vertical with a bare target", "shop"),
    ],
)
@pytest.mark.slow
def test_a_disturbed_tree_leaks_nothing_and_does_not_change(
    watched, federation, monkeypatch, party, disturb
):
    expected = fit(HistGradientBoostingRegressor(max_iter=4, max_leaf_nodes=8), federation)
    with watched.watch() as client:
        calls = disturb_a_tree(monkeypatch, partial(disturb, watched, client, party))
        model = fit(clone(expected), federation)
        model_score = score(model, federation)
        watched.restore()
    assert calls
    binner = model._ensemble.binner
    names = np.repeat(model.feature_names_in_[binner.columns], np.diff(binner.starts))
    thresholds = [
        mark_values("thresholds", owner, binner.edges[names == column])
        for owner, column in COLUMN_OF.items()
    ]
    watched.assert_no_leak(federation, COPIED, marks=thresholds)
    assert_same_trees(model, expected)
    assert model_score == pytest.approx(score(expected, federation))


@parametrize("federation", LAYOUTS)
@pytest.mark.exhaustive
def test_a_filter_discloses_only_which_rows_match(watched, federation):
    with watched.watch():
        selected = federation.open("label").filter([("a", ">", 0.3), ("b", "<", 0.8)])
    watched.assert_no_leak(federation)
    assert selected.n_rows == len(MATCHED.query("a > 0.3 and b < 0.8"))


# -- a whole study --------------------------------------------------------------------------------


def search_pipeline(dataset, callbacks=()):
    pipeline = make_pipeline(
        SimpleImputer(strategy="median"), StandardScaler(), LogisticRegression(callbacks=callbacks)
    )
    search = GridSearchCV(
        pipeline,
        {"logisticregression__C": [0.01, 1.0]},
        scoring="roc_auc",
        cv="parties",
        error_score="raise",
    )
    search.fit(dataset)
    return [search.cv_results_["mean_test_score"], search.best_estimator_[-1].coef_]


def boost(dataset, callbacks=()):
    model = HistGradientBoostingClassifier(max_iter=3, scoring="roc_auc", callbacks=callbacks)
    model.fit(dataset, X_val=dataset.party("bank"))
    return [model.validation_score_, model.score(dataset)]


def report_on(model, dataset):
    results = analyze_at_parties(model.fit(dataset), open_rows(dataset), "y", None)
    return [results["metrics"], results["parties"]]


STEPS = {
    "boosting": ("label", boost),
    "search": ("label", search_pipeline),
    "forest": ("amount", lambda ds: RandomForestRegressor(2, max_depth=3).fit(ds).score(ds)),
    "median boosting": (
        "amount",
        lambda ds: (
            HistGradientBoostingRegressor(loss="absolute_error", max_iter=2).fit(ds).score(ds)
        ),
    ),
    "evaluate": ("label", lambda ds: evaluate(LogisticRegression().fit(ds), ds.party("shop"))),
    "profile": ("amount", lambda ds: dml.profile(ds).columns.to_numpy()),
    "report": ("label", lambda ds: report_on(LogisticRegression(), ds)),
    "report of amounts": ("amount", lambda ds: report_on(Ridge(), ds)),
}


def mark_study(federation):
    """Mark the classes of all binned messages, which their pickles name, and a model's outputs."""
    kinds = (GridCounts, Table, Histograms, SparseHistograms)
    names = frozenset(
        bytes([len(kind.__name__)]) + kind.__name__.encode() + b"\x94\x93\x94" for kind in kinds
    )
    scores = (
        fit(LogisticRegression(), federation).decision_function(federation.open("label")).compute()
    )
    # They belong to nobody here, so that no worker at all may receive them.
    return [Marks("binned counts", "nobody", names), *federation.mark_rows("predictions", scores)]


@pytest.mark.parametrize("name", STEPS)
@parametrize("federation", ["horizontal categorical", soak("horizontal")])
def test_a_step_of_a_study_sends_its_bins_only_to_the_client(watched, federation, name):
    target, step = STEPS[name]
    with watched.watch():
        result = step(federation.open(target))
    marks = mark_study(federation)
    if name == "median boosting":  # It starts from the median, which is one row's target.
        amounts, weights = MATCHED[["amount", "weight"]].sort_values("amount").to_numpy().T
        federation = federation.disclosing(amounts[weights.cumsum() >= weights.sum() / 2][0])
    watched.assert_no_leak(federation, marks=marks)
    assert {
        each.process for each in watched.list_sightings(marks[:1]) if each.party == "nobody"
    } == {"client"}
    assert_close(result, step(federation.open(target)))


@pytest.mark.exhaustive
@parametrize("federation", ["horizontal"])
def test_histograms_that_pass_through_workers_are_noticed(watched, federation, monkeypatch):
    monkeypatch.setattr("dask_dml._distributed.dispatcher.call_in_envelope", operator.call)
    monkeypatch.setattr(
        "dask_dml._distributed.round.start_fetch", lambda *given: start_fetch(*given[:3])
    )
    monkeypatch.setattr(ClusterExecutor, "_should_sum_on_workers", lambda *_: True)
    with watched.watch():
        boost(federation.open("label"))
    with pytest.raises(AssertionError, match=r"-\d+ received binned counts"):
        watched.assert_no_leak(federation, marks=mark_study(federation))


@pytest.mark.exhaustive
@pytest.mark.parametrize("disturb", [kill, replace_all, soak(retire), soak(replicate_and_kill)])
@pytest.mark.parametrize("step", [boost, search_pipeline], ids=["boosting", "search"])
@parametrize("federation", ["horizontal"])
def test_a_disturbed_study_leaks_nothing_and_has_the_same_result(
    watched, federation, on_round, step, disturb
):
    with watched.watch() as client:
        disturbance = on_round(1, partial(disturb, watched, client, "shop"))
        # A search would copy any callback that is not a plain function.
        result = step(federation.open("label"), [lambda event: disturbance(event)])  # noqa: PLW0108
        watched.restore()
    assert disturbance.done
    watched.assert_no_leak(federation, marks=mark_study(federation))
    assert_close(result, step(federation.open("label")), tolerance=1e-12)


@pytest.mark.exhaustive
@parametrize("federation", LAYOUTS)
def test_a_stratified_split_leaks_no_target(watched, federation):
    def run():
        train, test = train_test_split(federation.open("label"), stratify="label", random_state=0)
        return train, LogisticRegression().fit(train).score(test)

    with watched.watch():
        _, result = run()
    train, expected = run()
    watched.assert_no_leak(federation.with_blocks_of(train))
    assert_close(result, expected)


# -- a party without workers ----------------------------------------------------------------------

IMPATIENT = dml.FaultPolicy(wait_for_workers_s=0.5)


def remove_workers(watched, party):
    for nanny in watched.list_nannies(party):
        watched.remove(nanny)


@pytest.mark.each_value
@pytest.mark.parametrize("lose", [WatchedCluster.set_trap, remove_workers])
@parametrize(
    ("federation", "name", "method", "party"),
    [
        ("vertical", "logistic", "predict", "clinic"),
        ("vertical", "logistic", "predict", "bank"),
        ("vertical", "logistic", "score", "clinic"),
        ("horizontal", "logistic", "predict", "shop"),
        ("horizontal", "pca", "transform", "shop"),
        ("horizontal", "pca, logistic", "score", "shop"),
    ],
)
@pytest.mark.slow
def test_a_supervised_prediction_gives_up_on_a_party_without_workers(
    watched, federation, name, method, party, lose
):
    model = fit(clone(MODELS[name]), federation)
    with watched.watch():
        dataset = federation.open("label")
        lose(watched, party)
        with dml.supervise(faults=IMPATIENT), pytest.raises(NoWorkersError, match=party):
            np.asarray(getattr(model, method)(dataset))
    watched.assert_no_leak(federation)


@pytest.mark.each_value
@pytest.mark.parametrize("lose", [WatchedCluster.set_trap, remove_workers])
@pytest.mark.parametrize("command", ["predict", "evaluate"])
@parametrize("federation", ["vertical"])
@pytest.mark.exhaustive
def test_a_command_gives_up_on_a_party_without_workers(
    watched, federation, tmp_path, command, lose
):
    saved = tmp_path / "model.zarr"
    out = tmp_path / "predictions.csv"
    fit(LogisticRegression(), federation).save(saved)
    arguments = [command, saved, *list_store_arguments(federation, tmp_path), "--json"]
    if command == "predict":
        arguments += ["--out", out]
    with watched.watch():
        lose(watched, "clinic")
        # The command runs in this process, since it has no option for the time to wait.
        with dml.supervise(faults=IMPATIENT):
            result = call(*arguments, "--scheduler", watched.cluster.scheduler_address, status=1)
    watched.assert_no_leak(federation, EVALUATED if command == "evaluate" else COMPUTED)
    assert "NoWorkersError" in result.stdout
    assert "clinic" in result.stdout
    assert not out.exists()


# -- the test itself ------------------------------------------------------------------------------


@pytest.mark.parametrize("process", ["client", "shop", "command"])
@parametrize("federation", ["vertical"])
def test_a_planted_read_is_noticed(watched, federation, tmp_path, process):
    store = federation.get_store("bank", "label")
    total = dml.open_dataset(store).y.sum()
    with watched.watch():
        if process == "command":
            watched.run_command("fit", store, "--model", tmp_path / "model.zarr")
        elif process == "client":
            total.compute(scheduler="sync")
        else:
            total.compute(workers=[watched.list_nannies("shop")[0].name])
    with pytest.raises(AssertionError, match=rf"{process}\S* opened /bank"):
        watched.assert_no_leak(federation)


@parametrize("federation", ["horizontal", "horizontal categorical", "vertical mixed"])
def test_a_planted_copy_of_unsealed_blocks_is_noticed_everywhere(watched, federation):
    unguarded = dml.open_dataset(federation.get_store("bank", "label"))
    with watched.watch() as client:
        bank = [nanny.name for nanny in watched.list_nannies("bank")]
        blocks = client.persist([unguarded.X, unguarded.y], workers=bank)
        wait(blocks)
        with pytest.raises(AssertionError, match="anyone copied features of bank"):
            watched.assert_no_leak(federation)
        client.replicate(blocks)
    for channel in ("received", "held", "spilled"):
        for kind in ("features", "target"):
            with pytest.raises(AssertionError, match=rf"shop-\d+ {channel} {kind} of bank"):
                watched.assert_no_leak(federation, COPIED)


@pytest.mark.parametrize(
    ("kind", "leak"),
    [
        ("features", lambda block: (float(block.X[7, 0]),)),
        ("target", lambda block: (block.y.astype(bool),)),
        ("sample weights", lambda block: (block.sample_weight[:1],)),
    ],
)
@parametrize("federation", ["horizontal"])
def test_a_planted_query_that_returns_rows_is_noticed(watched, federation, monkeypatch, kind, leak):
    monkeypatch.setattr(Call, "is_aggregate", True)
    with watched.watch():
        OneQuery(function=leak, blocks=[0]).fit(federation.open("label"))
    with pytest.raises(AssertionError, match=f"client received {kind} of bank"):
        watched.assert_no_leak(federation)


@parametrize(
    ("federation", "kind", "recipient"),
    [
        ("horizontal", "ranges", "client"),
        ("vertical", "sample weights", "party"),
        ("vertical", "scores", "party"),
        ("vertical", "residuals", "party"),
        ("vertical", "ids", "client"),
        ("vertical", "row positions", "client"),
        ("vertical mixed", "hashed ids", "client"),
        ("horizontal", "target summary", "client"),
        ("horizontal", "predictions", "client"),
    ],
)
@pytest.mark.slow
def test_a_row_that_is_missing_from_the_table_is_noticed(
    watched, federation, monkeypatch, kind, recipient
):
    with watched.watch():
        model = fit(Ridge(), federation)
        apply(model, federation).compute()
        if kind == "ids":
            federation.open("amount").ids.compute()
    monkeypatch.delitem(read_allowances(), (federation.layout, kind, recipient))
    with pytest.raises(AssertionError, match=f"received {kind} of"):
        watched.assert_no_leak(federation, COMPUTED, marks=mark_model(federation, model))
