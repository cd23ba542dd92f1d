"""What a fit does about a worker that miscalculates, and what it tells."""

from __future__ import annotations

import re
from contextlib import ExitStack
from dataclasses import replace
from unittest.mock import patch
from urllib.request import urlopen

import dask.array as da
import dask.dataframe as dd
import numpy as np
import pytest
from distributed import Client, Worker, get_worker
from scipy.sparse import csr_array
from sklearn.model_selection import KFold
from support.audits import (
    A_SAMPLE,
    BLOCK_ROWS,
    MODELS,
    N_COLUMNS,
    OneFlippedBit,
    current_worker,
    fit,
    get_bits,
    is_auditing,
    list_accused,
    make_data,
    miscalculating,
    squares,
)
from support.clinics import SITES, open_clinics
from support.clusters import DEADLINE_S, start_cluster, workers_of
from support.custom import OneQuery
from support.federations import Federation
from support.memory import list_buffered
from support.patients import make_patients, open_table, seeded_noise
from support.study import run_study
from support.tiers import soak

import dask_dml as dml
from dask_dml import privacy
from dask_dml._call.runtime.study import get_site
from dask_dml._distributed.audit.corruption import Corruption
from dask_dml._distributed.audit.tasks import AuditTasks
from dask_dml._distributed.worker_registry import WorkerRegistry
from dask_dml._engine.audit.auditor import Auditor
from dask_dml._engine.data_summary import DataSummary
from dask_dml._engine.flatten import flatten
from dask_dml.callbacks import FitStarted, RoundEnded
from dask_dml.ensemble._binning import BinningSample
from dask_dml.errors import DataError, FitError, IncompatibleError
from dask_dml.linear_model import LogisticRegression, RidgeCV, SGDRegressor
from dask_dml.model_selection import GridSearchCV
from dask_dml.naive_bayes import GaussianNB

EVERY_ANSWER = dml.FaultPolicy(audit=1.0, pause_s=DEADLINE_S)
# As many blocks as there are workers, in every round.
A_QUARTER = dml.FaultPolicy(audit=0.25, pause_s=DEADLINE_S)
slow = pytest.mark.slow


@pytest.fixture
def audited():
    """Have a sample audited in the fits that have no runtime."""
    with dml.supervise(faults=A_SAMPLE):
        yield


@pytest.fixture
def start():
    """Return a function that starts workers with the given names, in this process."""
    with ExitStack() as opened:

        def start(*names):
            workers = {name: {"memory_limit": 0} for name in names}
            return opened.enter_context(
                Client(opened.enter_context(start_cluster(workers, Worker)))
            )

        yield start


@pytest.fixture
def three(start):
    return start("a", "b", "c")


def address(client, name):
    return client.cluster.workers[name].address


def is_undisturbed(name, model, **parameters):
    return get_bits(model) == get_bits(fit(name, "local", **parameters))


def list_findings(model):
    """Return the kinds of the events of audits. A busy machine may cause others."""
    return [k for k in model.faults_["kind"] if k in ("worker-faulty", "not-deterministic")]


def list_first_rounds(events):
    return [event.first_round for event in events if isinstance(event, FitStarted)]


def test_the_worker_the_block_and_the_evidence_are_named_everywhere(three, caplog, until):
    faulty = address(three, "b")
    events = []
    with miscalculating(three, faulty, after_round=3) as callbacks:
        model = fit("minimizer", three, callbacks=[*callbacks, events.append])
    assert is_undisturbed("minimizer", model)
    (fault,) = model.faults_.query("kind == 'worker-faulty'").itertuples()
    assert fault.worker == faulty
    assert re.search(r"block \d+.* differs from that of 2 others", fault.evidence)
    for text in (caplog.text, str(model.diagnose())):
        assert faulty in text
        assert fault.evidence in text
    metrics = three.dashboard_link.replace("status", "metrics")
    series = f'dask_dml_faulty_worker{{evidence="{fault.evidence}",worker="{faulty}"}}'
    until(lambda: series in urlopen(metrics).read().decode(), "Prometheus names the worker")
    restart = max(i for i, event in enumerate(events) if isinstance(event, FitStarted))
    later = [event for event in events[restart:] if isinstance(event, RoundEnded)]
    assert faulty not in {worker for event in later for worker in event.result.busy_s}


@slow
@pytest.mark.parametrize("name", ["logistic", "boosting", "k-means"])
def test_a_fit_starts_again_without_the_faulty_worker(three, name):
    events = []
    with miscalculating(three, address(three, "a"), after_round=9) as callbacks:
        model = fit(name, three, policy=A_QUARTER, callbacks=[*callbacks, events.append])
    assert list_first_rounds(events) == [0, 0]
    assert is_undisturbed(name, model)
    assert model.history_["round"].tolist() == [*range(len(model.history_))]


@slow
def test_a_large_sample_catches_an_intermittent_fault(three):
    events = []
    with miscalculating(three, address(three, "a"), Corruption(0.3, 0), 3) as callbacks:
        model = fit("k-means", three, policy=A_QUARTER, callbacks=[*callbacks, events.append])
    assert list_first_rounds(events) == [0, 0]
    assert is_undisturbed("k-means", model)


@slow
@pytest.mark.parametrize("policy", [A_SAMPLE, A_QUARTER], ids=["sample", "quarter"])
def test_checkpoints_from_before_a_worker_was_caught_are_not_resumed(three, tmp_path, policy):
    checkpoint = dml.Checkpoint(tmp_path, every_rounds=1)
    events = []

    def interrupt_the_second_attempt(event):
        events.append(event)
        if len(list_first_rounds(events)) == 2:
            raise KeyboardInterrupt

    with miscalculating(three, address(three, "c"), after_round=8) as callbacks:
        callbacks.append(interrupt_the_second_attempt)
        with pytest.raises(KeyboardInterrupt):
            fit("k-means", three, policy=policy, callbacks=callbacks, checkpoint=checkpoint)
    resumed = fit("k-means", "local", checkpoint=checkpoint, callbacks=[events.append])
    assert is_undisturbed("k-means", resumed)
    assert list_first_rounds(events) == [0, 0, 0]


@slow
def test_a_checkpoint_from_after_a_worker_was_caught_is_resumed(three, tmp_path):
    with miscalculating(three, address(three, "c"), after_round=8) as callbacks:
        fit("k-means", three, callbacks=callbacks, checkpoint=tmp_path)
    resumed = fit("k-means", "local", checkpoint=tmp_path)
    assert is_undisturbed("k-means", resumed)
    assert {"worker-faulty", "checkpoint-resumed"} <= set(resumed.faults_["kind"])


@slow
def test_a_faulty_worker_does_not_cost_another_fit_its_checkpoint(three, tmp_path):
    X, y = make_data()
    fit("k-means", "local", (X + 1, y), checkpoint=tmp_path)
    with miscalculating(three, address(three, "c")), pytest.raises(IncompatibleError):
        fit("k-means", three, policy=EVERY_ANSWER, checkpoint=tmp_path)
    resumed = fit("k-means", "local", (X + 1, y), checkpoint=tmp_path)
    assert resumed.faults_["kind"].tolist() == ["checkpoint-resumed"]


@slow
@pytest.mark.parametrize("policy", [A_SAMPLE, EVERY_ANSWER], ids=["sample", "everything"])
def test_a_checkpoint_that_a_faulty_worker_has_spoilt_earlier_is_dropped(
    three, tmp_path, on_round, policy
):
    def interrupt():
        raise KeyboardInterrupt

    with miscalculating(three, address(three, "c"), after_round=8) as callbacks:
        callbacks.append(on_round(12, interrupt))
        with pytest.raises(KeyboardInterrupt):
            fit(
                "k-means",
                three,
                None,
                dml.FaultPolicy(audit=0),
                callbacks=callbacks,
                checkpoint=tmp_path,
            )
        assert is_undisturbed("k-means", fit("k-means", three, None, policy, checkpoint=tmp_path))


@slow
def test_a_faulty_worker_is_caught_after_it_has_left(three, on_round):
    faulty = address(three, "b")
    with miscalculating(three, faulty, after_round=8) as callbacks:
        callbacks.append(on_round(10, lambda: three.retire_workers([faulty])))
        model = fit("k-means", three, callbacks=callbacks)
    assert list_accused(model) == [faulty]
    assert is_undisturbed("k-means", model)


@slow
def test_a_corruption_does_not_pass_to_the_next_worker_at_its_address(three):
    faulty = address(three, "b")
    options = {"nthreads": 1, "memory_limit": 0, "port": three.cluster.workers["b"].port}
    with miscalculating(three, faulty):
        three.retire_workers([faulty])
        three.sync(three.cluster.workers["b"].finished)
    three.cluster.worker_spec["heir"] = {"cls": Worker, "options": options}
    three.cluster.sync(three.cluster._correct_state)
    assert address(three, "heir") == faulty
    model = fit("ridge", three, policy=EVERY_ANSWER)
    assert list_accused(model) == []


@slow
@pytest.mark.parametrize("form", ["persisted", "in memory", "shuffled", "one chunk"])
def test_blocks_of_any_origin_are_audited(three, form, small_blocks, split):
    X, y = make_data()
    order = np.random.default_rng(0).permutation(len(y))
    data = {
        "persisted": lambda: three.persist([X, y]),
        "in memory": lambda: da.compute(X, y),
        "shuffled": lambda: (X[order], y[order]),
        "one chunk": lambda: (X.rechunk(-1), y.rechunk(-1)),
    }[form]()
    expected = fit("logistic", three, data, max_iter=8)
    with miscalculating(three, address(three, "a"), after_round=2) as callbacks:
        model = fit("logistic", three, data, callbacks=callbacks, max_iter=8)
    assert list_accused(model) == [address(three, "a")]
    assert get_bits(model) == get_bits(expected)


@slow
def test_a_faulty_worker_reads_no_rows_for_the_next_attempt(three):
    def make_frame(misreading_worker):
        X, y = make_data(misreading_worker)
        frame = dd.from_dask_array(
            da.hstack([X, y[:, None]]).rechunk({1: -1}), columns=[*"abcdefy"]
        )
        return frame[[*"abcdef"]], frame["y"]

    faulty = address(three, "a")
    expected = fit("ridge", three, make_frame(""))
    model = fit("ridge", three, make_frame(faulty), EVERY_ANSWER)
    assert list_accused(model) == [faulty]
    assert model.coef_.tobytes() == expected.coef_.tobytes()


@slow
@pytest.mark.parametrize("n_rounds", [1, 5])
def test_an_audit_is_not_wasted_on_a_block_without_weight(three, audited, n_rounds):
    X, _ = make_data()
    is_last_of_worker = np.arange(len(X)) // BLOCK_ROWS % 4 == 3
    weight = da.from_array(is_last_of_worker * 1.0, chunks=BLOCK_ROWS)
    faulty = address(three, "b")

    def add_up(block):
        return (block.sample_weight @ block.X) * (2 if current_worker() == faulty else 1)

    expected = (weight @ X).compute()
    for _ in range(4):  # The audited block is drawn at random.
        model = OneQuery(function=add_up, max_iter=n_rounds).fit(X, sample_weight=weight)
        np.testing.assert_allclose(model.total_, expected)


@slow
def test_copies_of_persisted_blocks_give_the_same_answers(three, audited):
    X = three.persist(da.random.default_rng(0).normal(size=(120_000, 6), chunks=(10_000, 6)))
    model = OneQuery(function=lambda block: block.X.sum(), max_iter=3).fit(X)
    assert model.history_.attrs["audits"].endswith("answers")
    assert list_findings(model) == []  # The copies arrive unaligned, which must not matter.


@slow
@pytest.mark.parametrize("position", range(3))
def test_a_driver_on_a_worker_starts_again_too(three, position):
    faulty = workers_of(three)[position]
    with miscalculating(three, faulty):
        model = fit("logistic", three, driver="worker")
    assert list_accused(model) == [faulty]
    assert is_undisturbed("logistic", model)


@slow
@pytest.mark.parametrize(
    "train",
    [
        lambda X, y: GaussianNB().fit(X, y > 0).theta_,
        lambda X, y: (
            SGDRegressor(random_state=np.random.RandomState(0))
            .partial_fit(X, y)
            .partial_fit(X, y)
            .coef_
        ),
        lambda X, y: (
            GridSearchCV(LogisticRegression(), {"C": [0.1, 1.0]}, cv=2, scoring="neg_log_loss")
            .fit(X, y > 0)
            .best_score_
        ),
        lambda X, y: (
            OneQuery(function=lambda block: {"sums": block.X.sum(axis=0)}).fit(X).total_["sums"]
        ),
    ],
    ids=["one pass", "partial_fit", "search", "custom"],
)
def test_other_calls_are_repeated_from_where_they_began(three, train):
    expected = train(*make_data())
    with miscalculating(three, address(three, "a")), dml.supervise(faults=A_SAMPLE) as scope:
        np.testing.assert_array_equal(train(*make_data()), expected)
    assert "worker-faulty" in set(scope.faults["kind"])


@slow
@pytest.mark.parametrize(
    ("name", "first", "more"),
    [
        ("boosting", {"max_iter": 4, "early_stopping": True}, {"max_iter": 8}),
        ("forest", {}, {"n_estimators": 6}),
        ("logistic", {"max_iter": 3}, {"max_iter": 4}),
    ],
)
@pytest.mark.filterwarnings("ignore::sklearn.exceptions.ConvergenceWarning")
def test_a_warm_start_begins_again_from_the_earlier_model(three, name, first, more):
    X, y = make_data()
    target = y if name == "forest" else y > 0
    expected, model = (fit(name, three, warm_start=True, **first) for _ in range(2))
    expected.set_params(**more).fit(X, target)
    with miscalculating(three, address(three, "a"), after_round=0) as callbacks:
        model.set_params(callbacks=callbacks, **more).fit(X, target)
    assert list_accused(model) == [address(three, "a")]
    assert get_bits(model) == get_bits(expected)


@slow
@pytest.mark.parametrize(
    "make_cv",
    [
        lambda X: KFold(3).split(X),
        lambda X: KFold(3, shuffle=True, random_state=np.random.RandomState(0)),
    ],
    ids=["iterator", "random splitter"],
)
def test_a_repeated_call_gets_the_same_folds(three, audited, small_blocks, make_cv):
    X, y = da.compute(*make_data())
    expected = RidgeCV(cv=make_cv(X)).fit(X, y)
    cv = make_cv(X)
    with miscalculating(three, address(three, "a")):
        model = RidgeCV(cv=cv).fit(X, y)
    assert list_accused(model) == [address(three, "a")]
    assert model.best_score_ == expected.best_score_
    assert model.cv is cv


# -- answers that are not finite ------------------------------------------------------------------


@pytest.mark.parametrize("n_calls", [30, 31, soak(32), soak(33)])
@pytest.mark.slow
def test_a_single_nan_is_traced_by_default(three, n_calls):
    faulty = address(three, "c")

    def loss(theta, X, y):
        value, gradient = squares(theta, X, y)
        worker = get_worker()
        worker.n_calls = getattr(worker, "n_calls", 0) + 1
        return value, gradient * (
            np.nan if (worker.address, worker.n_calls) == (faulty, n_calls) else 1
        )

    model = fit("minimizer", three, None, dml.FaultPolicy(), loss=loss, check_loss=False)
    assert list_accused(model) == [faulty]
    assert is_undisturbed("minimizer", model)


@pytest.mark.slow
def test_an_error_blames_the_data_only_if_a_second_worker_agrees(three):
    X, y = make_data()

    def spoil_on(*workers):
        return X.map_blocks(
            lambda x: x * (np.nan if current_worker() in workers else 1), dtype=float
        ), y

    model = fit("ridge", three, spoil_on(address(three, "a")), dml.FaultPolicy())
    assert list_accused(model) == [address(three, "a")]
    with pytest.raises(DataError, match="NaN"):
        fit("ridge", three, spoil_on(*workers_of(three)), dml.FaultPolicy())


def test_a_nan_outside_the_rounds_is_traced_by_default(three):
    def spoil(answer):
        for array in flatten(answer):
            if array.dtype.kind == "f" and array.shape == (N_COLUMNS,):
                array[0] = np.nan
        return answer

    with miscalculating(three, address(three, "b"), spoil):
        model = fit("ridge", three, policy=dml.FaultPolicy())
    assert list_accused(model) == [address(three, "b")]
    assert is_undisturbed("ridge", model)


@slow
def test_a_malformed_answer_is_traced_by_default(three):
    def spoil(answer):
        if isinstance(answer, BinningSample):
            answer.rows.indices[0] += 2**30
        return answer

    X, y = make_data()
    data = X.map_blocks(csr_array), y
    expected = fit("forest", three, data, dml.FaultPolicy())
    with miscalculating(three, address(three, "b"), spoil):
        model = fit("forest", three, data, dml.FaultPolicy())
    assert list_accused(model) == [address(three, "b")]
    assert get_bits(model) == get_bits(expected)


@slow
@pytest.mark.parametrize("name", [name for name in MODELS if name != "network"])
def test_by_default_healthy_workers_compute_nothing_twice(three, name):
    X, y = make_data()
    X, y = (array.rechunk({0: (0, *array.chunks[0])}) for array in (X, y))
    if name in ("boosting", "forest"):
        X[:BLOCK_ROWS, 0] = np.nan  # Only one worker has missing values.
    with patch.object(Auditor, "audit") as audit:
        fit(name, three, (X, y), dml.FaultPolicy())
    audit.assert_not_called()


# -- no false accusations -------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("policy", [EVERY_ANSWER, A_SAMPLE], ids=["everything", "sample"])
@pytest.mark.parametrize("cause", ["function", "source", "worker"])
def test_random_answers_are_reported_once_and_the_fit_goes_on(three, cause, policy):
    X, _ = make_data()
    functions = {
        "function": lambda block: np.random.default_rng().random(),
        "source": lambda block: block.X.sum(),
        "worker": lambda block: float(hash(current_worker())),
    }
    if cause == "source":
        X = X.map_blocks(lambda x: x + np.random.default_rng().random())
    model = OneQuery(function=functions[cause], max_iter=3, runtime=dml.Runtime(faults=policy)).fit(
        X
    )
    assert list_findings(model) == ["not-deterministic"]
    assert "not deterministic" in model.history_.attrs["audits"]
    assert "not deterministic" in str(model.diagnose())


@slow
@pytest.mark.parametrize("change", ["replaced", "deleted"])
def test_a_source_that_changes_during_the_fit_is_no_workers_fault(
    three, tmp_path, on_round, change
):
    file = tmp_path / "offset"
    file.write_text("0")
    X, y = make_data()
    data = X.map_blocks(lambda x: x + int(file.read_text())), y
    callback = on_round(1, file.unlink if change == "deleted" else lambda: file.write_text("1"))
    model = fit("logistic", three, data, callbacks=[callback])
    assert list_findings(model) == ["not-deterministic"] * (change == "replaced")
    assert is_undisturbed("logistic", model)


@slow
@pytest.mark.parametrize("position", [1, 2])
def test_a_worker_that_cannot_read_a_block_does_not_side_with_its_owner(three, position):
    outdated = workers_of(three)[0]
    cut_off = workers_of(three)[position]
    X, y = make_data(misreading_worker=outdated)

    def read(block):
        if is_auditing() and current_worker() == cut_off:
            raise OSError("the mount is gone")
        return block

    model = fit("ridge", three, (X.map_blocks(read, dtype=float), y))
    assert list_accused(model) == [outdated]
    assert is_undisturbed("ridge", model)


@slow
def test_a_block_that_only_its_worker_can_read_is_copied(three):
    X, y = make_data()

    def read(block):
        if is_auditing():
            raise FileNotFoundError("it is on another machine")
        return block

    faulty = address(three, "b")
    with miscalculating(three, faulty):
        model = fit("ridge", three, (X.map_blocks(read, dtype=float), y))
    assert "copied, since no auditor could read them" in model.history_.attrs["audits"]
    assert list_accused(model) == [faulty]
    assert is_undisturbed("ridge", model)


@slow
@pytest.mark.parametrize("n_silent", [3, 1])
def test_a_passing_silence_exempts_no_answer_from_its_audit(three, monkeypatch, n_silent):
    run = AuditTasks.run

    def run_once_in_silence(*arguments):
        monkeypatch.setattr(AuditTasks, "run", run)
        with patch.object(WorkerRegistry, "paused", set(workers_of(three)[:n_silent])):
            return run(*arguments)

    monkeypatch.setattr(AuditTasks, "run", run_once_in_silence)
    X, y = make_data()
    # Auditors need copies of these blocks, so the silence of their holder stops an audit too.
    model = fit("ridge", three, (X.persist(), y.persist()), EVERY_ANSWER)
    assert re.fullmatch(r"(\d+) of \1 answers", model.history_.attrs["audits"])


def test_a_solver_may_update_the_arrays_of_its_query_in_place(three, audited):
    weights = np.ones(N_COLUMNS)
    model = OneQuery(
        function=lambda block, weights: (block.X @ weights).sum(),
        arguments=(weights,),
        callbacks=[lambda event: np.add(weights, 1, out=weights)],
    )
    assert list_findings(model.fit(make_data()[0])) == []


# -- too few workers ------------------------------------------------------------------------------


@pytest.mark.slow
def test_history_says_why_nothing_was_audited(start):
    client = start("only")
    assert "only one worker" in fit("ridge", client).history_.attrs["audits"]
    unaudited = fit("ridge", client, policy=dml.FaultPolicy(audit=0))
    assert "audit=0" in unaudited.history_.attrs["audits"]


@slow
def test_the_driver_decides_between_two_workers_if_it_can_read_the_block(start):
    client = start("a", "b")
    X, y = make_data()
    only_on_workers = X.map_blocks(lambda x: get_worker() and x, meta=X._meta), y
    with miscalculating(client, address(client, "b")):
        model = fit("ridge", client)
        assert list_accused(model) == [address(client, "b")]
        assert is_undisturbed("ridge", model)
        for arguments in ({"data": only_on_workers}, {"driver": "worker"}):
            with pytest.raises(FitError, match="have different answers for block") as caught:
                fit("ridge", client, **arguments)
            assert all(worker in str(caught.value) for worker in workers_of(client))


@slow
def test_it_is_an_error_if_all_workers_are_found_faulty(start):
    client = start("a", "b")
    with (
        miscalculating(client, address(client, "a"), OneFlippedBit(1, seed=0)),
        miscalculating(client, address(client, "b"), OneFlippedBit(70, seed=0)),
        pytest.raises(FitError, match="All workers have been found faulty"),
    ):
        fit("logistic", client, policy=EVERY_ANSWER)


# -- columns, parties, studies and privacy --------------------------------------------------------


def test_audits_of_column_blocks_are_refused(three):
    X, y = make_data()
    with pytest.raises(IncompatibleError, match=r"audit=0.02.* 3 parts: set audit=0.*rechunk"):
        fit("logistic", three, (X.rechunk((1800, 2)), y.rechunk(1800)), solver="block-newton")


@slow
@pytest.mark.parametrize("name", ["a", "b"])
def test_a_nan_in_a_column_block_names_its_worker(three, name, on_round):
    def spoil_memory(dask_worker):
        for value in [*dask_worker.data.values(), *list_buffered(dask_worker)]:
            if isinstance(value, np.ndarray) and value.ndim == 2:
                value.flags.writeable = True
                value[...] = np.nan

    X, y = make_data()
    data = X.rechunk((1800, 2)).map_blocks(np.copy), y.rechunk(1800)
    faulty = address(three, name)
    callbacks = [on_round(1, lambda: three.run(spoil_memory, workers=[faulty]))]
    with pytest.raises(FitError, match=f"{faulty} has computed NaN"):
        fit("logistic", three, data, dml.FaultPolicy(), solver="block-newton", callbacks=callbacks)


@slow
def test_a_party_audits_its_own_workers(start, audited, tmp_path):
    client = start("shop-0", "shop-1", "shop-2", "bank-0")
    data = Federation(tmp_path, "horizontal", {"bank": "dense", "shop": "dense"}).open("label")
    expected = LogisticRegression().fit(data)
    alone = address(client, "bank-0")
    assert expected.history_.attrs["audits"].endswith(f"no other worker could audit {alone}")
    faulty = address(client, "shop-1")
    with miscalculating(client, faulty):
        model = LogisticRegression().fit(data)
        assert list_accused(model) == [faulty]
        assert get_bits(model) == get_bits(expected)
        # Neither the bank nor the driver may settle a mismatch within the shop.
        client.retire_workers([address(client, "shop-2")])
        with pytest.raises(FitError, match="have different answers"):
            LogisticRegression().fit(data)
    assert "dml-audit" not in str(client.cluster.workers["bank-0"].state.log)


@slow
def test_a_nan_from_a_partys_only_worker_names_it(start, tmp_path, caplog):
    def spoil(answer):
        return replace(answer, gradient=np.nan * answer.gradient)

    client = start("shop-0", "bank-0")
    data = Federation(tmp_path, "horizontal", {"bank": "dense", "shop": "dense"}).open("label")
    faulty = address(client, "bank-0")
    with (
        miscalculating(client, faulty, spoil, after_round=0) as callbacks,
        dml.supervise() as scope,
        pytest.raises(FitError),
    ):
        LogisticRegression(solver="lbfgs", callbacks=callbacks).fit(data)
    assert scope.faults.query("kind == 'answers-not-finite'")["worker"].tolist() == [faulty]
    assert faulty in caplog.text


@slow
def test_a_site_of_a_study_stops_and_names_its_faulty_worker(start, tmp_path):
    client = start(*(f"{site}-0" for site in SITES), f"{SITES[0]}-1", f"{SITES[0]}-2")

    def main(ds):
        is_on_cluster = get_site().exit.party == SITES[0]
        runtime = dml.Runtime(client if is_on_cluster else "local", faults=EVERY_ANSWER)
        return LogisticRegression(runtime=runtime).fit(ds.select(["age"]))

    def spoil(answer):
        return answer if isinstance(answer, DataSummary) else Corruption(1.0, 0)(answer)

    open_clinics(tmp_path)
    faulty = address(client, f"{SITES[0]}-0")
    with miscalculating(client, faulty, spoil):
        own_error, *_ = run_study(main, tmp_path).list_errors()
    assert re.search(f"{faulty} is faulty.*cannot start again alone", own_error)


@slow
def test_a_private_fit_stops_and_can_be_resumed_if_no_wrong_answer_was_released(three, tmp_path):
    def fit_privately(ledger, policy, callbacks=()):
        table = open_table(dd.from_pandas(make_patients(6000), npartitions=3), tmp_path / ledger)
        model = privacy.LogisticRegression(runtime=dml.Runtime(faults=policy), callbacks=callbacks)
        return get_bits(model.fit(table, "died", name="first")), table.spent_epsilon

    faulty = address(three, "a")
    with seeded_noise():
        expected = fit_privately("healthy", dml.FaultPolicy())
    with seeded_noise():
        with (
            miscalculating(three, faulty, lambda sums: sums + 1, after_round=5) as callbacks,
            pytest.raises(FitError, match=f"(?s){faulty} is faulty.*To resume it"),
        ):
            fit_privately("everything", EVERY_ANSWER, callbacks)
        assert fit_privately("everything", EVERY_ANSWER) == expected
    with (
        miscalculating(three, faulty, lambda sums: sums + 1),
        pytest.raises(FitError, match=f"{faulty} is faulty.*budget is spent"),
    ):
        fit_privately("sample", A_SAMPLE)
