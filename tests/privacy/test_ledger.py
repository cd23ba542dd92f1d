"""The budget: what is charged, what is resumed, and which ledgers are refused."""

from __future__ import annotations

import json
import pickle
import shutil
import sqlite3
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from threading import Barrier

import dask.dataframe as dd
import numpy as np
import pytest
from sklearn import linear_model as sklearn_linear
from sklearn.model_selection import cross_val_score
from sklearn.pipeline import make_pipeline
from support.patients import SCHEMA, make_patients, open_table, read_ledger

import dask_dml as dml
from dask_dml import privacy
from dask_dml.callbacks import RoundEnded
from dask_dml.errors import BudgetError, DataError, IncompatibleError, LedgerError

PATIENTS = make_patients(2000)


@pytest.fixture
def ledger(tmp_path):
    return tmp_path / "ledger"


@pytest.fixture(scope="module")
def past_fit(tmp_path_factory):
    """A model, the file that it was fitted on, which is gone, and its ledger."""
    folder = tmp_path_factory.mktemp("used")
    PATIENTS.to_parquet(files := folder / "patients.parquet")
    events = []
    model = privacy.LogisticRegression(callbacks=[events.append])
    model.fit(open_table(files, folder / "ledger"), "died")
    files.unlink()
    return model, files, folder / "ledger"


@pytest.fixture
def used_ledger(past_fit):
    return past_fit[-1]


def interrupt_after(number):
    def interrupt(event):
        if isinstance(event, RoundEnded) and event.round == number:
            raise KeyboardInterrupt

    return [interrupt]


def test_new_fits_get_new_noise_and_compose_by_zcdp_until_the_budget_ends(ledger):
    reads = []
    frame = dd.from_map(lambda _: reads.append(1) or PATIENTS, [0], meta=PATIENTS[:0])
    table = open_table(frame, ledger, epsilon=1.5)
    first, second = (privacy.LogisticRegression(random_state=0).fit(table, "died") for _ in "12")
    assert first.intercept_ != second.intercept_
    # The conversion of Canonne, Kamath & Steinke (2020), by brute force.
    alpha = np.linspace(1.01, 100, 100_000)
    rho = 2 * first.privacy_.rho
    bounds = alpha * rho + np.log1p(-1 / alpha) - np.log(1e-6 * alpha) / (alpha - 1)
    assert table.spent_epsilon == pytest.approx(bounds.min(), rel=1e-6)
    reads.clear()
    with pytest.raises(BudgetError, match=r"only epsilon=0\.3\d+ left: 2 fits have spent 1\.45"):
        privacy.LogisticRegression().fit(table, "died")
    assert not reads
    assert table.fits["is_finished"].tolist() == [True, True]


@pytest.mark.slow
def test_the_remaining_budget_can_be_spent_in_full(ledger):
    table = open_table(PATIENTS, ledger, epsilon=3.0)
    privacy.LogisticRegression(epsilon=0.7).fit(table, "died")
    privacy.LinearRegression(epsilon=table.remaining_epsilon).fit(table, "days")
    assert 2.9999 < table.spent_epsilon <= 3.0
    assert table.remaining_epsilon == 0.0


@pytest.mark.parametrize("last_round", [10, 0, 4, 37])
@pytest.mark.slow(quick_cases=1)
def test_an_interrupted_fit_keeps_its_answers_and_pays_once(ledger, last_round):
    table = open_table(PATIENTS, ledger, epsilon=1.0)
    with pytest.raises(KeyboardInterrupt) as interrupt:
        privacy.LinearRegression(callbacks=interrupt_after(last_round)).fit(table, "days")
    (name,) = table.fits["name"]
    assert f"name={name!r}" in interrupt.value.__notes__[0]
    before = read_ledger(ledger, "SELECT * FROM answers")
    assert len(before) == last_round + 1
    if last_round < 37:
        with pytest.raises(IncompatibleError, match="interrupted"):
            privacy.rebuild(table)
    with pytest.raises(BudgetError, match=r"resume an interrupted fit.*days"):
        privacy.LinearRegression(effects="linear").fit(table, "days", name=name)
    reopened = open_table(PATIENTS, ledger, 1.0, dict(reversed(SCHEMA.items())))
    model = privacy.LinearRegression().fit(reopened, "days", name=name)
    after = read_ledger(ledger, "SELECT * FROM answers")
    assert after[: len(before)] == before
    assert len(after) == model.n_iter_ <= 40
    assert len(table.fits) == 1


def start_fit(table, **options):
    """Interrupt a fit after its first answer, and return the number of charges so far."""
    with pytest.raises(KeyboardInterrupt):
        privacy.LogisticRegression(callbacks=interrupt_after(0)).fit(table, "died", **options)
    return len(table.fits)


def test_a_fit_of_a_frame_is_resumed_only_by_its_name_and_with_its_schema(ledger):
    first = open_table(PATIENTS[:1000], ledger)
    second = open_table(PATIENTS[1000:], ledger)
    corrected = open_table(PATIENTS[:1000], ledger, schema=SCHEMA | {"age": (0, 99)})
    assert start_fit(first) == 1
    assert start_fit(second) == 2
    assert start_fit(first, name="first") == 3
    assert start_fit(first, name="first") == 3
    assert start_fit(second, name="second") == 4
    assert start_fit(corrected, name="first") == 5


@pytest.mark.slow(quick_cases=1, ci_cases=3)
@pytest.mark.parametrize("protocol", ["", "memory://"])
@pytest.mark.parametrize("name", [None, "nightly"])
def test_a_fit_of_files_is_resumed_until_they_change(ledger, tmp_path, protocol, name):
    folder = f"{protocol}{tmp_path.as_posix()}"
    files = f"{folder}/*.parquet"
    PATIENTS[:1000].to_parquet(f"{folder}/a.parquet")
    assert start_fit(open_table(files, ledger), name=name) == 1
    assert start_fit(open_table(files, ledger), name=name) == 1
    PATIENTS[1000:].to_parquet(f"{folder}/a.parquet")
    assert start_fit(open_table(files, ledger), name=name) == 2
    PATIENTS[:1000].to_parquet(f"{folder}/b.parquet")
    assert start_fit(open_table(files, ledger), name=name) == 3


@pytest.mark.slow
def test_simultaneous_fits_of_other_rows_get_their_own_models(ledger):
    both_are_charged = Barrier(2, timeout=60)

    def meet(event):
        if isinstance(event, RoundEnded) and event.round == 0:
            both_are_charged.wait()

    def score(rows):
        model = privacy.LogisticRegression(epsilon=3.0, callbacks=[meet])
        return model.fit(open_table(rows, ledger), "died").score(rows, "died")

    with ThreadPoolExecutor(2) as pool:
        assert min(pool.map(score, [PATIENTS, PATIENTS.assign(died=~PATIENTS["died"])])) > 0.65


def test_each_fit_keeps_its_own_schema_and_all_share_the_budget(used_ledger, ledger):
    first = privacy.rebuild(open_table(PATIENTS, shutil.copy(used_ledger, ledger)))
    schema = {"age": {"range": [0, 99]}, "ward": {"categories": ["A", "B"]}, "died": [0, 1]}
    table = open_table(PATIENTS, ledger, schema=schema)
    second = privacy.LogisticRegression().fit(table, "died")
    assert second.terms_[0].startswith("clip(age")
    assert table.spent_epsilon == pytest.approx(1.45, abs=0.01)
    for number, model in enumerate([first, second]):
        rebuilt = privacy.rebuild(table, number)
        assert rebuilt.terms_ == model.terms_
        np.testing.assert_array_equal(rebuilt.coef_, model.coef_)


@pytest.mark.parametrize("pair", [[0, 120], [-1, 1], [0.5, 1.5], [0, np.inf]])
def test_a_list_that_may_be_a_range_is_refused(ledger, pair):
    with pytest.raises(IncompatibleError, match=r"'age'.*may be a range or two categories"):
        open_table(PATIENTS, ledger, schema=SCHEMA | {"age": pair})
    assert not ledger.exists()


def test_a_feature_with_the_list_zero_one_gives_a_warning(ledger):
    with pytest.warns(UserWarning, match=r"'dose' has \[0, 1\].*read as categories"):
        start_fit(open_table(PATIENTS, ledger, schema=SCHEMA | {"dose": [0, 1]}))
    start_fit(open_table(PATIENTS, ledger, schema=SCHEMA | {"dose": {"categories": [0, 1]}}))


@pytest.mark.slow
def test_racing_fits_share_their_answers_and_never_exceed_the_budget(ledger):
    def fit(target):
        kind = privacy.LinearRegression if target != "died" else privacy.LogisticRegression
        try:
            return kind().fit(open_table(PATIENTS, ledger, epsilon=1.5), target, name="shared")
        except BudgetError:
            return None

    with ThreadPoolExecutor(6) as pool:
        models = [model for model in pool.map(fit, ["died", "days", "age"] * 2) if model]
    table = open_table(PATIENTS, ledger, epsilon=1.5)
    assert len(table.fits) == 2
    for model in models:
        np.testing.assert_array_equal(model.coef_, privacy.rebuild(table, model.privacy_.fit).coef_)


def test_a_model_is_rebuilt_from_the_ledger_and_the_schema_alone(past_fit, tmp_path):
    model, files, ledger = past_fit
    rebuilt = privacy.rebuild(open_table(files, ledger, schema=dict(reversed(SCHEMA.items()))))
    contents = []
    for name, each in {"fitted": model, "rebuilt": rebuilt}.items():
        each.save(folder := tmp_path / name)
        manifest = json.loads((folder / "zarr.json").read_text("utf-8"))["attributes"]["dask_dml"]
        # These describe the act of saving. The rest includes a checksum of each array.
        contents.append(manifest | {"uid": None, "checksum": None})
    assert contents[0] == contents[1]
    assert repr(vars(pickle.loads(pickle.dumps(model)))) == repr(vars(rebuilt))  # noqa: S301


@pytest.mark.parametrize(
    ("changed", "name"),
    [
        ({"unit": "patient"}, "unit"),
        ({"epsilon": 1.5}, "epsilon"),
        ({"delta": 1e-5}, "delta"),
    ],
)
def test_a_ledger_with_another_budget_or_unit_is_refused(used_ledger, changed, name):
    with pytest.raises(LedgerError, match=f"pass the same {name}"):
        open_table(**{"source": PATIENTS, "ledger": used_ledger} | changed)


@pytest.mark.parametrize(
    "damage",
    [
        lambda content: b"",
        lambda content: content[: len(content) // 2],
        lambda content: b"not a database" * 100,
        lambda content: content.replace(b"Gradient", b"Gradiant"),
        "DELETE FROM fits",
        "UPDATE fits SET rho = 0.001",
        "DELETE FROM answers WHERE number > 20",
        "DROP TABLE finished",
    ],
)
def test_a_damaged_ledger_is_refused_and_left_as_it_is(used_ledger, ledger, damage):
    table = open_table(PATIENTS, shutil.copy(used_ledger, ledger))
    if callable(damage):
        ledger.write_bytes(damage(ledger.read_bytes()))
    else:
        with closing(sqlite3.connect(ledger)) as database, database:
            database.execute(damage)
    damaged = ledger.read_bytes()
    with pytest.raises(LedgerError, match="restore it from a backup"):
        open_table(PATIENTS, ledger)
    with pytest.raises(LedgerError, match="restore it from a backup"):
        privacy.LogisticRegression().fit(table, "died")
    assert ledger.read_bytes() == damaged


@pytest.mark.parametrize(
    "entry", [None, float, (0, np.inf), (5, 5), (0, None), [], [1, 1.0], [None], ("A", "B")]
)
def test_a_column_without_a_range_is_refused(ledger, entry):
    with pytest.raises(IncompatibleError, match=r"column 'age' has no usable range.*never from"):
        open_table(PATIENTS, ledger, schema=SCHEMA | {"age": entry})
    assert not ledger.exists()


def test_wrong_calls_name_the_remedy_and_spend_nothing(ledger):
    table = open_table(PATIENTS, ledger)
    model = privacy.LogisticRegression()
    scaler = dml.preprocessing.StandardScaler()
    numbers = PATIENTS[["age"]]
    scaled = dml.preprocessing.TableVectorizer().fit_transform(dd.from_pandas(numbers, 2))
    on_worker = privacy.LogisticRegression(runtime=dml.Runtime(driver="worker"))
    for remedy, call in [
        ("no step before", lambda: make_pipeline(scaler, model).fit(numbers, "died")),
        ("that step's input", lambda: open_table(scaled, ledger)),
        ("name of a column", lambda: model.fit(table, PATIENTS["died"])),
        ("name of a column", lambda: model.fit(table, "patient")),
        ("name must be", lambda: model.fit(table, "died", name=3)),
        ("two categories", lambda: model.fit(table, "ward")),
        ("give it a range", lambda: privacy.LinearRegression().fit(table, "died")),
        ("stays with the ledger", lambda: on_worker.fit(table, "died")),
        ("must be larger", lambda: privacy.LogisticRegression(1e-9).fit(table, "died")),
        ("one column 'age'", lambda: open_table(PATIENTS.drop(columns="age"), ledger)),
    ]:
        with pytest.raises(ValueError, match=remedy):
            call()
    assert table.spent_epsilon == 0.0


def test_a_file_without_a_column_spends_nothing(ledger, tmp_path):
    PATIENTS.drop(columns="dose").to_csv(tmp_path / "patients.csv", index=False)
    table = open_table(tmp_path / "patients.csv", ledger)
    with pytest.raises(DataError, match="one column 'dose'"):
        privacy.LogisticRegression().fit(table, "died")
    assert table.fits.empty


def test_nothing_else_can_read_a_private_table(used_ledger):
    table = open_table(PATIENTS, used_ledger)
    model = privacy.rebuild(table)
    estimators = [
        dml.linear_model.LogisticRegression(),
        dml.ensemble.HistGradientBoostingClassifier(),
        dml.ensemble.RandomForestRegressor(),
        dml.cluster.KMeans(),
        dml.decomposition.PCA(),
        dml.preprocessing.TableVectorizer(),
        dml.preprocessing.OneHotEncoder(),
        dml.model_selection.GridSearchCV(model, {"epsilon": [1.0]}),
        make_pipeline(dml.preprocessing.StandardScaler(), model),
        sklearn_linear.LogisticRegression(),
    ]
    calls = [lambda table, own=each: own.fit(table, "died") for each in estimators]
    calls += [model.predict, dml.profile, pickle.dumps, dml.recommendation.ALS().fit]
    for call in (*calls, lambda table: cross_val_score(model, table)):
        with pytest.raises(IncompatibleError, match=r"directly to the fit of privacy\.Logistic"):
            call(table)
    assert len(table.fits) == 1


def test_a_wait_for_a_locked_ledger_is_logged_and_ends(tmp_path, monkeypatch, caplog):
    monkeypatch.setattr("dask_dml.privacy._ledger._LOCK_NOTICE_S", 0.01)
    monkeypatch.setattr("dask_dml.privacy._ledger._LOCK_TIMEOUT_S", 0.01)
    table = open_table(make_patients(100), tmp_path / "ledger")
    with closing(sqlite3.connect(tmp_path / "ledger", isolation_level=None)) as other:
        other.execute("BEGIN IMMEDIATE")
        with pytest.raises(LedgerError, match=r"has locked the ledger.*end that process"):
            privacy.LogisticRegression().fit(table, "died")
    assert "Waiting for at most" in caplog.text
