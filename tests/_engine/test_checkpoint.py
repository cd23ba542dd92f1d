"""A fit that was interrupted goes on from its checkpoint, with the bits of one that was not."""

from __future__ import annotations

import io
import logging
import pickletools
import shutil
import uuid
from pathlib import Path

import fsspec
import numpy as np
import pandas as pd
import pytest
import scipy.sparse
from sklearn.base import clone
from sklearn.exceptions import ConvergenceWarning

import dask_dml as dml
from dask_dml._data.collections.chunking import BlockGrid
from dask_dml._data.zarr.locations import resolve_location
from dask_dml._data.zarr.saved_arrays import load_arrays, save_arrays
from dask_dml._data.zarr.store import FORMAT, read_manifest, write_manifest
from dask_dml._engine.loop import FitStarted, RoundEnded
from dask_dml.ensemble import HistGradientBoostingClassifier
from dask_dml.errors import (
    FaultWarning,
    FitError,
    IncompatibleError,
    NoWorkersError,
    StoreError,
    StoreExistsError,
    StoreFormatError,
    StoreVersionError,
)
from dask_dml.linear_model import (
    HuberRegressor,
    Lasso,
    LinearRegression,
    LogisticRegression,
    QuantileRegressor,
    Ridge,
)

LOCAL = dml.Runtime(client="local")
RNG = np.random.default_rng(5)
X = RNG.normal(size=(400, 4)) * np.logspace(-1, 1, 4) + 0.5
SCORES = X @ RNG.normal(size=(4, 3)) / 3 + RNG.gumbel(size=(400, 3))
TWO = (SCORES[:, 0] > SCORES[:, 1]).astype(np.int64)
THREE = np.array(["a", "b", "c"])[SCORES.argmax(axis=1)]
WEIGHT = RNG.uniform(0.1, 3.0, size=400)


@pytest.fixture(scope="module", autouse=True)
def small_blocks():
    """Blocks of 64 rows, so that little data makes several."""

    def choose(n_rows, n_columns, itemsize, **_):
        return BlockGrid.regular(n_rows, n_columns, 64, n_columns)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("dask_dml._data.inputs.rows.choose_grid", choose)
        yield


class StopError(Exception):
    """Ends a fit in these tests."""


class StopAt:
    """A callback that raises after a round."""

    def __init__(self, number, error=StopError):
        self.number = number
        self.error = error

    def __call__(self, event):
        if isinstance(event, RoundEnded) and event.round == self.number:
            raise self.error


def interrupt(model, number, *data, error=StopError):
    """Fit until a round is over, and have the fit end there."""
    stopped = clone(model).set_params(callbacks=[StopAt(number, error)])
    with pytest.raises(error if isinstance(error, type) else type(error)) as raised:
        stopped.fit(*data)
    return raised.value


def names(place):
    return sorted(path.name for path in Path(place).iterdir())


def assert_same_fit(fitted, expected):
    assert fitted.coef_.tobytes() == expected.coef_.tobytes()
    assert np.asarray(fitted.intercept_).tobytes() == np.asarray(expected.intercept_).tobytes()
    np.testing.assert_array_equal(fitted.gap_, expected.gap_)
    assert fitted.n_iter_ == expected.n_iter_
    for column in ("round", "objective", "gap", "order", "n_iter"):
        pd.testing.assert_series_equal(fitted.history_[column], expected.history_[column])


MODELS = {
    "newton": (LogisticRegression(solver="newton", tol=1e-10), TWO),
    "newton of three classes": (LogisticRegression(solver="newton", C=0.3), THREE),
    "lbfgs": (LogisticRegression(solver="lbfgs", tol=1e-10), THREE),
    "gd": (LogisticRegression(solver="gd", tol=1e-8), TWO),
    "balanced": (LogisticRegression(solver="lbfgs", class_weight="balanced"), THREE),
    "least squares": (LinearRegression(solver="lbfgs"), SCORES[:, 0]),
    "ridge": (Ridge(0.5, fit_intercept=False), SCORES[:, 0]),
    "lasso": (Lasso(0.02), SCORES[:, 0]),
    "absolute values": (LogisticRegression(C=0.1, l1_ratio=0.7), THREE),
    "huber": (HuberRegressor(), SCORES[:, 0]),
    "quantile": (QuantileRegressor(alpha=0.01), SCORES[:, 0]),
}


@pytest.mark.slow(ci_cases=4)
@pytest.mark.parametrize("name", MODELS)
def test_a_fit_resumes_after_any_round_with_an_identical_result(name, tmp_path):
    model, target = MODELS[name]
    model = clone(model).set_params(runtime=LOCAL)
    expected = clone(model).fit(X, target, WEIGHT)
    n_rounds = len(expected.history_)
    for number in {0, n_rounds // 2, n_rounds - 1}:
        place = tmp_path / f"{number}"
        model.set_params(checkpoint=place)
        interrupt(model, number, X, target, WEIGHT)
        resumed = clone(model).fit(X, target, WEIGHT)
        assert_same_fit(resumed, expected)
        spent = 1  # The data is summarized and hashed again.
        if name == "least squares" and number == n_rounds - 1:
            # Without a penalty the last round's Hessian is for inference, and is not kept.
            spent += 1
        assert resumed.n_passes_ == expected.n_passes_ + spent
        (event,) = resumed.faults_.to_dict("records")
        assert event["kind"] == "checkpoint-resumed"
        assert event["round"] == number
        assert f"round-{number + 1:06d}" in event["evidence"]
        assert event["cost_s"] > 0.0


@pytest.mark.slow
@pytest.mark.parametrize("is_logistic", [False, True])
def test_a_fit_with_few_of_many_columns_resumes_too(is_logistic, tmp_path):
    rng = np.random.default_rng(8)
    wide = rng.normal(size=(300, 160))
    target = wide[:, :3].sum(axis=1) + rng.normal(size=300)
    model = Lasso(0.05, runtime=LOCAL)
    if is_logistic:
        model = LogisticRegression(0.1, l1_ratio=1.0, runtime=LOCAL)
        target = target > 0.0
    expected = clone(model).fit(wide, target)
    for number in range(len(expected.history_)):
        model.set_params(checkpoint=tmp_path / f"{number}")
        interrupt(model, number, wide, target)
        assert_same_fit(model.fit(wide, target), expected)


@pytest.mark.slow
@pytest.mark.parametrize("solver", ["lbfgs", "gd"])
def test_a_gradient_method_without_certificate_resumes_too(solver, tmp_path, monkeypatch):
    monkeypatch.setattr("dask_dml.linear_model._minimization.auto._HESSIAN_COORDINATES", 0)
    model = LogisticRegression(solver=solver, tol=1e-6, runtime=LOCAL)
    expected = clone(model).fit(X, TWO)
    model.set_params(checkpoint=str(tmp_path / "fit"))
    interrupt(model, 3, X, TWO)
    assert_same_fit(model.fit(X, TWO), expected)


@pytest.mark.slow
def test_a_fit_resumes_after_several_interruptions(tmp_path):
    expected = LogisticRegression(solver="lbfgs", runtime=LOCAL).fit(X, THREE)
    model = LogisticRegression(solver="lbfgs", runtime=LOCAL, checkpoint=tmp_path)
    for number in (1, 4, 5):
        interrupt(model, number, X, THREE)
    model.fit(X, THREE)
    assert_same_fit(model, expected)
    assert model.n_passes_ == expected.n_passes_ + 3
    assert list(model.faults_["kind"]) == ["checkpoint-resumed"] * 3
    assert list(model.faults_["round"]) == [1, 4, 5]
    assert model.faults_["when"].is_monotonic_increasing
    assert model.faults_["when"].dt.tz is not None


@pytest.mark.slow
def test_a_resumed_fit_rebuilds_the_same_preconditioner(tmp_path):
    wide = scipy.sparse.hstack([X, scipy.sparse.eye(len(X), 1300, k=1200)], format="csr")
    expected = LogisticRegression(runtime=LOCAL).fit(wide, TWO)
    assert "preconditioner" in expected.history_.attrs["why"]
    model = LogisticRegression(runtime=LOCAL, checkpoint=tmp_path)
    interrupt(model, 3, wide, TWO)
    assert_same_fit(model.fit(wide, TWO), expected)


@pytest.mark.slow(quick_cases=1)
@pytest.mark.parametrize("is_sampled", [True, False])
def test_a_sample_is_solved_only_once(is_sampled, tmp_path, monkeypatch):
    monkeypatch.setattr("dask_dml.linear_model._base.choose_sample_fraction", lambda *_: 0.5)
    monkeypatch.setattr("dask_dml.linear_model._fit._MIN_ROWS_PER_TERM", 10)
    expected = LogisticRegression(runtime=LOCAL).fit(X, TWO)
    assert expected.history_.attrs["why"].endswith(
        "50 % of the rows are solved first, in this process"
    )
    n_sampled = sum("50 % of the rows" in what for what in expected.history_["what"])
    assert 2 < n_sampled < len(expected.history_) - 2
    number = 1 if is_sampled else n_sampled + 1
    model = LogisticRegression(runtime=LOCAL, checkpoint=tmp_path)
    interrupt(model, number, X, TWO)
    assert_same_fit(model.fit(X, TWO), expected)
    # The summary is computed again, with the sample in it.
    assert model.n_passes_ == expected.n_passes_ + 1


def test_a_finished_fit_is_returned_as_it_is(tmp_path):
    first = LogisticRegression(runtime=LOCAL, checkpoint=tmp_path).fit(X, THREE)
    assert len(first.faults_) == 0
    before = {path: path.stat().st_mtime_ns for path in tmp_path.rglob("*")}
    for _ in range(2):
        again = LogisticRegression(runtime=LOCAL, checkpoint=tmp_path).fit(X, THREE)
        assert_same_fit(again, first)
        assert again.n_passes_ == first.n_passes_ + 1
        assert "nothing left to do: converged" in again.faults_["action"].iloc[0]
    assert {path: path.stat().st_mtime_ns for path in tmp_path.rglob("*")} == before


def test_a_model_that_was_fitted_with_checkpoints_is_saved_without_them(tmp_path):
    model = Ridge(runtime=LOCAL, checkpoint=dml.Checkpoint(tmp_path / "fit"))
    model.fit(X, SCORES[:, 0]).save(tmp_path / "model.zarr")
    assert dml.load_model(tmp_path / "model.zarr").checkpoint is None


def test_a_fit_that_ran_out_of_iterations_says_so_again(tmp_path):
    model = LogisticRegression(runtime=LOCAL, max_iter=1, checkpoint=tmp_path)
    with pytest.warns(ConvergenceWarning, match="max_iter"):
        coef = model.fit(X, TWO).coef_
    with pytest.warns(ConvergenceWarning, match="max_iter"):
        assert model.fit(X, TWO).coef_.tobytes() == coef.tobytes()


@pytest.mark.slow
def test_a_checkpoint_takes_precedence_over_a_warm_start(tmp_path):
    warm = LogisticRegression(solver="lbfgs", warm_start=True, runtime=LOCAL)
    undisturbed = clone(warm).fit(X, TWO, WEIGHT).fit(X, TWO)
    begun = clone(warm).fit(X, TWO, WEIGHT)
    begun.set_params(checkpoint=tmp_path, callbacks=[StopAt(0)])
    with pytest.raises(StopError):
        begun.fit(X, TWO)
    # A new estimator resumes the warm fit, and so does one with other coefficients.
    fresh = clone(begun).set_params(callbacks=()).fit(X, TWO)
    assert_same_fit(fresh, undisturbed)
    other = clone(warm).fit(X, TWO, WEIGHT)
    assert_same_fit(other.set_params(checkpoint=tmp_path).fit(X, TWO), undisturbed)


# -- what is refused ------------------------------------------------------------------------


@pytest.fixture(scope="module")
def interrupted(tmp_path_factory):
    arguments = {"solver": "lbfgs", "runtime": LOCAL, "checkpoint": tmp_path_factory.mktemp("fit")}
    interrupt(LogisticRegression(**arguments), 2, X, TWO, WEIGHT)
    return arguments


@pytest.fixture
def begun(interrupted, tmp_path):
    """The arguments of an interrupted fit, with a copy of its checkpoint."""
    copy = shutil.copytree(interrupted["checkpoint"], tmp_path / "fit")
    return interrupted | {"checkpoint": copy}


@pytest.mark.slow(quick_cases=3)
@pytest.mark.parametrize(
    ("arguments", "said"),
    [
        ({"C": 2.0}, "argument 'C' is 1.0 there and 2.0 here"),
        ({"tol": 1e-3}, "argument 'tol' is 1e-08 there and 0.001 here"),
        ({"solver": "newton"}, "argument 'solver' is 'lbfgs' there and 'newton' here"),
        ({"max_iter": 7}, "argument 'max_iter' is 100 there and 7 here"),
        ({"fit_intercept": False}, "argument 'fit_intercept' is True there and False here"),
        ({"class_weight": {0: 2.0}}, "argument 'class_weight' is None there"),
        ({"warm_start": True}, "argument 'warm_start' is False there and True here"),
    ],
)
def test_other_arguments_are_refused_by_name(begun, arguments, said, monkeypatch):
    # Before anything is read.
    monkeypatch.setattr("dask_dml._call.runtime.runtime.Runtime.executor", None)
    with pytest.raises(IncompatibleError, match="another location, or remove") as raised:
        LogisticRegression(**{**begun, **arguments}).fit(X, TWO, WEIGHT)
    assert said in str(raised.value)
    assert str(begun["checkpoint"]) in str(raised.value)


def test_another_estimator_is_refused_by_name(begun):
    with pytest.raises(IncompatibleError, match="'LogisticRegression' there and 'Ridge' here"):
        Ridge(**begun).fit(X, TWO, WEIGHT)


def nudged(values):
    out = values.copy()
    out[17] += 1e-9
    return out


@pytest.mark.slow(quick_cases=1)
@pytest.mark.parametrize(
    ("data", "said"),
    [
        ((nudged(X), TWO, WEIGHT), "the hash of X is"),
        ((X[:-1], TWO[:-1], WEIGHT[:-1]), "blocks is '7 of 16-64 rows"),
        ((X[:, :3], TWO, WEIGHT), "columns is \"4, 'x0' to 'x3'"),
        ((X, 1 - TWO, WEIGHT), "the hash of y is"),
        ((X, TWO.astype(str), WEIGHT), "the hash of y is"),
        ((X, TWO, nudged(WEIGHT)), "the hash of sample_weight is"),
        ((X, TWO), "the hash of sample_weight is"),
        ((X, THREE, WEIGHT), "the hash of y is"),
    ],
)
def test_other_data_is_refused_by_name(begun, data, said):
    with pytest.raises(IncompatibleError, match="another location, or remove") as raised:
        LogisticRegression(**begun).fit(*data)
    assert said in str(raised.value)
    # The checkpoint is still there for the right data.
    assert_same_fit(
        LogisticRegression(**begun).fit(X, TWO, WEIGHT),
        LogisticRegression(solver="lbfgs", runtime=LOCAL).fit(X, TWO, WEIGHT),
    )


@pytest.mark.parametrize("moved", ["rows", "target"])
def test_data_in_another_order_is_refused(moved, tmp_path):
    rows = RNG.integers(0, 5, size=(400, 3)).astype(float)
    order = RNG.permutation(400)
    model = LogisticRegression(runtime=LOCAL, checkpoint=tmp_path)
    model.fit(rows, TWO)
    data = (rows[order], TWO) if moved == "rows" else (rows, TWO[order])
    message = "the hash of X" if moved == "rows" else "the hash of y"
    with pytest.raises(IncompatibleError, match=message):
        model.fit(*data)


def test_an_argument_may_be_an_index(tmp_path):
    table = pd.DataFrame({"a": X[:, 0], "b": THREE})
    model = HistGradientBoostingClassifier(
        max_iter=1, categorical_features=table.columns[1:], checkpoint=tmp_path
    )
    model.fit(table, TWO).fit(table, TWO)
    assert "checkpoint-resumed" in set(model.faults_["kind"])


def test_other_blocks_and_names_are_refused(begun, monkeypatch):
    with pytest.raises(IncompatibleError, match=r"columns is .* there and .*'a' to 'd'"):
        LogisticRegression(**begun).fit(pd.DataFrame(X, columns=list("abcd")), TWO, WEIGHT)
    monkeypatch.setattr(
        "dask_dml._data.inputs.rows.choose_grid",
        lambda n, p, *_, **__: BlockGrid.regular(n, p, 100, p),
    )
    with pytest.raises(IncompatibleError, match=r"'7 of 16-64 rows.*there and '4 of 100 rows"):
        LogisticRegression(**begun).fit(X, TWO, WEIGHT)


def rewrite(place, change):
    """Change a checkpoint's attributes as if another version had written them."""
    (path,) = place.glob("round-*")
    arrays, attributes = load_arrays(path)
    save_arrays(path, arrays, {**attributes, **change}, overwrite=True)
    return path


def test_another_version_is_refused_by_name(tmp_path):
    arguments = {"runtime": LOCAL, "checkpoint": tmp_path}
    interrupt(LogisticRegression(**arguments), 0, X, TWO)
    rewrite(tmp_path, {"version": "0.0.1"})
    with pytest.raises(StoreVersionError, match="resume with that version") as raised:
        LogisticRegression(**arguments).fit(X, TWO)
    assert "dask_dml 0.0.1" in str(raised.value)
    assert dml.__version__ in str(raised.value)


def test_a_newer_store_format_is_refused_and_not_passed_over(tmp_path):
    arguments = {"runtime": LOCAL, "checkpoint": tmp_path}
    interrupt(LogisticRegression(**arguments), 0, X, TWO)
    place = resolve_location(tmp_path / "round-000001")
    write_manifest(place.store, read_manifest(place) | {"format": 99})
    with pytest.raises(StoreFormatError, match="format 99"):
        LogisticRegression(**arguments).fit(X, TWO)
    assert names(tmp_path) == ["round-000001"]


def test_other_stores_and_files_are_not_taken_for_checkpoints(tmp_path):
    arguments = {"runtime": LOCAL, "checkpoint": tmp_path / "fit"}
    fitted = LogisticRegression(runtime=LOCAL).fit(X, TWO)
    fitted.save(tmp_path / "fit" / "round-000004")
    with pytest.raises(StoreFormatError, match="holds a 'model' and not a checkpoint"):
        LogisticRegression(**arguments).fit(X, TWO)
    fitted.save(tmp_path / "model.zarr")
    with pytest.raises(StoreExistsError, match="is a Zarr store itself"):
        LogisticRegression(runtime=LOCAL, checkpoint=tmp_path / "model.zarr").fit(X, TWO)
    (tmp_path / "notes.txt").write_text("mine")
    with pytest.raises(StoreError, match="is a file"):
        LogisticRegression(runtime=LOCAL, checkpoint=tmp_path / "notes.txt").fit(X, TWO)
    assert (tmp_path / "notes.txt").read_text() == "mine"
    interrupt(LogisticRegression(runtime=LOCAL, checkpoint=tmp_path / "other"), 0, X, TWO)
    with pytest.raises(StoreFormatError, match="found kind 'checkpoint'"):
        dml.load_model(tmp_path / "other" / "round-000001")


@pytest.mark.parametrize(
    ("arguments", "error", "said"),
    [
        ({"store": 3}, TypeError, r"store=...\) must be a path"),
        ({"store": None}, TypeError, "store"),
        ({"store": " "}, ValueError, "store"),
        ({"every_rounds": 0}, ValueError, "at least 1, got 0"),
        ({"every_rounds": -2}, ValueError, "at least 1"),
        ({"every_rounds": 1.5}, TypeError, "an integer"),
        ({"every_rounds": True}, TypeError, "an integer"),
        ({"every_s": 0.0}, ValueError, "above 0"),
        ({"every_s": -1}, ValueError, "above 0"),
        ({"every_s": float("nan")}, ValueError, "finite"),
        ({"every_s": float("inf")}, ValueError, "finite"),
        ({"every_s": "60"}, TypeError, "a number"),
    ],
)
def test_invalid_arguments_are_refused_at_construction(arguments, error, said):
    with pytest.raises(error, match=said):
        dml.Checkpoint(**{"store": "here", **arguments})


# -- what is kept ---------------------------------------------------------------------------


@pytest.mark.slow
def test_the_last_two_checkpoints_are_kept(tmp_path):
    (tmp_path / "notes.txt").write_text("mine")
    model = LogisticRegression(
        solver="lbfgs", runtime=LOCAL, checkpoint=dml.Checkpoint(tmp_path, every_rounds=1)
    )
    seen = []
    model.set_params(callbacks=[lambda _: seen.append(names(tmp_path))]).fit(X, TWO)
    n_rounds = len(model.history_)
    assert max(map(len, seen)) == 3
    kept = [f"round-{n:06d}" for n in (n_rounds - 1, n_rounds)]
    assert names(tmp_path) == ["notes.txt", *kept]


DAMAGES = (
    "flipped byte", "half written", "no manifest", "empty metadata", "cut manifest", "lost array",
)  # fmt: skip


def damage(path, how):
    if how == "flipped byte":
        (chunk,) = (p for p in (path / "record" / "c").rglob("*") if p.is_file())
        content = bytearray(chunk.read_bytes())
        content[len(content) // 2] ^= 1
        chunk.write_bytes(content)
    elif how == "half written":
        write_manifest(resolve_location(path).store, {"format": FORMAT, "state": "writing"})
    elif how == "no manifest":
        (path / "zarr.json").unlink()
    elif how == "empty metadata":
        (path / "record" / "zarr.json").write_bytes(b"")
    elif how == "cut manifest":
        (path / "zarr.json").write_bytes((path / "zarr.json").read_bytes()[:300])
    else:
        for file in (path / "record").rglob("*"):
            if file.is_file():
                file.unlink()


@pytest.mark.slow
@pytest.mark.parametrize("how", DAMAGES)
def test_a_damaged_checkpoint_is_skipped_for_the_one_before(tmp_path, how, caplog):
    expected = LogisticRegression(solver="lbfgs", runtime=LOCAL).fit(X, TWO)
    model = LogisticRegression(
        solver="lbfgs", runtime=LOCAL, checkpoint=dml.Checkpoint(tmp_path, every_rounds=1)
    )
    interrupt(model, 4, X, TWO)
    assert names(tmp_path) == ["round-000004", "round-000005"]
    damage(tmp_path / "round-000005", how)
    (tmp_path / f".round-000006.{uuid.uuid4().hex}.partial").mkdir()
    with caplog.at_level(logging.WARNING, "dask_dml"):
        resumed = clone(model).fit(X, TWO)
    assert "round-000005" in caplog.text
    assert_same_fit(resumed, expected)
    evidence = resumed.faults_["evidence"].iloc[0]
    assert "round-000004" in evidence
    assert "skipped as incomplete: round-000005" in evidence
    n_rounds = len(expected.history_)
    assert names(tmp_path) == [f"round-{n:06d}" for n in (n_rounds - 1, n_rounds)]


def test_a_fit_starts_again_if_all_checkpoints_are_damaged(tmp_path):
    expected = LogisticRegression(runtime=LOCAL).fit(X, TWO)
    model = LogisticRegression(runtime=LOCAL, checkpoint=tmp_path)
    interrupt(model, 2, X, TWO)
    for path in tmp_path.iterdir():
        damage(path, "flipped byte")
    model.fit(X, TWO)
    assert_same_fit(model, expected)
    assert len(model.faults_) == 0
    assert len(names(tmp_path)) == 2


@pytest.mark.slow
def test_checkpoints_under_a_url():
    url = f"memory://{uuid.uuid4().hex}/fit"
    expected = LogisticRegression(solver="lbfgs", runtime=LOCAL).fit(X, THREE)
    model = LogisticRegression(
        solver="lbfgs", runtime=LOCAL, checkpoint=dml.Checkpoint(url, every_rounds=1)
    )
    error = interrupt(model, 5, X, THREE)
    assert f"{url}/round-000006" in "".join(error.__notes__)
    # Half of the newest one is gone: its manifest is the last that is written.
    memory = fsspec.filesystem("memory")
    memory.rm(f"{url}/round-000006/zarr.json")
    resumed = clone(model).fit(X, THREE)
    assert_same_fit(resumed, expected)
    assert list(resumed.faults_["round"]) == [4]
    n_rounds = len(expected.history_)
    roots = {path.split("/")[-2] for path in memory.find(url) if path.endswith("/zarr.json")}
    assert {n for n in roots if n.startswith("round-")} == {
        f"round-{n:06d}" for n in (n_rounds - 1, n_rounds)
    }


def test_there_is_no_pickle_in_a_checkpoint(tmp_path):
    interrupt(LogisticRegression(runtime=LOCAL, checkpoint=tmp_path), 1, X, THREE)
    files = [path for path in tmp_path.rglob("*") if path.is_file()]
    assert len(files) >= 5
    for path in files:
        content = path.read_bytes()
        assert b"\x80\x04\x95" not in content, path
        # The wording depends on which opcode the first byte happens to be.
        with pytest.raises(ValueError):  # noqa: PT011
            pickletools.dis(content, out=io.StringIO())


def test_arguments_that_do_not_affect_the_result_may_differ(begun, tmp_path):
    expected = LogisticRegression(solver="lbfgs", runtime=LOCAL).fit(X, TWO, WEIGHT)
    moved = tmp_path / "moved"
    begun["checkpoint"].rename(moved)
    heard = []
    model = LogisticRegression(
        solver="lbfgs",
        runtime=None,
        verbose=2,
        checkpoint=dml.Checkpoint(str(moved), every_s=5.0),
        callbacks=[heard.append],
    )
    assert_same_fit(model.fit(X, TWO, WEIGHT), expected)
    started = next(event for event in heard if isinstance(event, FitStarted))
    assert started.first_round == 3


def test_the_same_weights_of_classes_in_another_order_are_the_same_arguments(tmp_path):
    model = LogisticRegression(runtime=LOCAL, checkpoint=tmp_path, class_weight={0: 1.0, 1: 2.0})
    interrupt(model, 0, X, TWO)
    model.set_params(class_weight={1: 2.0, 0: 1}).fit(X, TWO)
    assert list(model.faults_["kind"]) == ["checkpoint-resumed"]


# -- how a fit ends -------------------------------------------------------------------------


def test_an_error_of_the_fit_says_where_its_checkpoint_is(tmp_path):
    error = FitError("round 3 of run r could not be finished.", "r", 3, (1, 2), "tcp://w")
    model = LogisticRegression(
        solver="lbfgs", runtime=LOCAL, checkpoint=dml.Checkpoint(tmp_path, every_rounds=100)
    )
    raised = interrupt(model, 3, X, TWO, error=error)
    assert str(raised).startswith("round 3 of run r could not be finished. Its state after 4")
    assert str(tmp_path / "round-000004") in str(raised)
    assert "the same call resumes from there" in str(raised)
    assert (raised.run, raised.round, raised.blocks, raised.worker) == ("r", 3, (1, 2), "tcp://w")
    assert names(tmp_path) == ["round-000004"]


@pytest.mark.parametrize("kind", [NoWorkersError, StoreError])
def test_errors_of_the_cluster_and_of_stores_name_the_checkpoint_too(tmp_path, kind):
    model = LogisticRegression(runtime=LOCAL, checkpoint=tmp_path)
    raised = interrupt(model, 1, X, TWO, error=kind("all are gone"))
    assert str(raised).startswith("all are gone. Its state after 2 rounds is kept in")


@pytest.mark.parametrize("error", [KeyboardInterrupt, StopError])
def test_ctrl_c_and_errors_of_callbacks_leave_a_checkpoint(tmp_path, error):
    model = LogisticRegression(
        solver="lbfgs", runtime=LOCAL, checkpoint=dml.Checkpoint(tmp_path, every_s=3600.0)
    )
    raised = interrupt(model, 2, X, TWO, error=error)
    assert names(tmp_path) == ["round-000003"]
    assert str(tmp_path / "round-000003") in "".join(raised.__notes__)


def test_an_error_without_a_checkpoint_says_nothing_of_one(tmp_path):
    error = FitError("no")
    assert str(interrupt(LogisticRegression(runtime=LOCAL), 1, X, TWO, error=error)) == "no"
    bad = X.copy()
    bad[3, 1] = np.nan
    with pytest.raises(dml.errors.DataError) as raised:
        LogisticRegression(runtime=LOCAL, checkpoint=tmp_path / "fit").fit(bad, TWO)
    assert "checkpoint" not in str(raised.value)
    assert list(tmp_path.iterdir()) == []


def test_a_location_that_cannot_be_written_ends_the_fit_after_its_first_round(
    tmp_path, monkeypatch
):
    def refuse(*_, **__):
        raise PermissionError("no bucket of yours")

    monkeypatch.setattr("dask_dml._engine.checkpoint_manager.save_arrays", refuse)
    model = LogisticRegression(runtime=LOCAL, checkpoint=tmp_path)
    heard = []
    with pytest.raises(StoreError, match=r"cannot write the checkpoint round-000001.*no bucket"):
        model.set_params(callbacks=[heard.append]).fit(X, TWO)
    assert sum(isinstance(event, RoundEnded) for event in heard) == 1


def test_later_failures_to_write_are_warnings(tmp_path, monkeypatch):
    expected = LogisticRegression(solver="lbfgs", runtime=LOCAL).fit(X, TWO)

    def fail(*_, **__):
        raise OSError("the disk is full")

    def fill_the_disk(event):
        if isinstance(event, RoundEnded) and event.round == 3:
            monkeypatch.setattr("dask_dml._engine.checkpoint_manager.save_arrays", fail)

    model = LogisticRegression(
        solver="lbfgs",
        runtime=LOCAL,
        checkpoint=dml.Checkpoint(tmp_path, every_rounds=1),
        callbacks=[fill_the_disk],
    )
    with pytest.warns(FaultWarning, match=r"disk is full.*last checkpoint is that of round 2"):
        model.fit(X, TWO)
    assert_same_fit(model, expected)
    assert names(tmp_path) == ["round-000002", "round-000003"]
