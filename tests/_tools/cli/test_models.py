"""Commands on models: what they print, write and return."""

from __future__ import annotations

import json
import re

import numpy as np
import pandas as pd
import pytest
from sklearn import metrics
from sklearn.pipeline import make_pipeline
from support.commands import assert_one_line, call, call_json

import dask_dml as dml
from dask_dml.ensemble import HistGradientBoostingClassifier, RandomForestClassifier
from dask_dml.linear_model import (
    ElasticNet,
    LinearRegression,
    LinearSVR,
    LogisticRegression,
    QuantileRegressor,
    Ridge,
)
from dask_dml.preprocessing import TableVectorizer

LABELS = np.array(["early", "late", "on time"], dtype=object)


class TestFit:
    def test_alpha_sets_the_penalty_of_logistic_regression(self, stores, tmp_path):
        call("fit", stores / "two.zarr", "--model", tmp_path / "m.zarr", "--alpha", "4")
        expected = LogisticRegression(C=0.25).fit(stores / "two.zarr")
        assert dml.load_model(tmp_path / "m.zarr").coef_.tobytes() == expected.coef_.tobytes()

    def test_the_model_is_that_of_the_estimator(self, stores, tmp_path):
        found = call_json(
            "fit", stores / "two.zarr", "--model", tmp_path / "m.zarr", "--C", "0.5",
            "--class-weight", "balanced", "--tol", "1e-6", "--max-iter", "50", "--solver", "newton",
        )  # fmt: skip
        model = dml.load_model(tmp_path / "m.zarr")
        expected = LogisticRegression(
            C=0.5, class_weight="balanced", tol=1e-6, max_iter=50, solver="newton"
        ).fit(stores / "two.zarr")
        assert model.coef_.tobytes() == expected.coef_.tobytes()
        assert model.get_params() == expected.get_params()
        assert found["stopped"] == "converged"
        assert found["rounds"] == len(expected.history_)
        assert found["objective"] == expected.history_["objective"].iloc[-1]
        assert found["classes"] == ["late", "on time"]
        assert found["faults"] == []

    def test_the_same_command_goes_on_from_its_checkpoint(self, stores, tmp_path):
        arguments = (
            "fit", stores / "two.zarr", "--model", tmp_path / "m.zarr", "--solver", "lbfgs",
            "--checkpoint", tmp_path / "checkpoint", "--overwrite",
        )  # fmt: skip
        first = call_json(*arguments)
        again = call_json(*arguments)
        assert first["faults"] == []
        assert [fault["kind"] for fault in again["faults"]] == ["checkpoint-resumed"]
        assert again["objective"] == first["objective"]

    @pytest.mark.slow(quick_cases=2)
    @pytest.mark.parametrize(
        ("options", "expected"),
        [
            (["ridge", "--alpha", "2.5"], Ridge(alpha=2.5)),
            (["linear-regression", "--no-intercept"], LinearRegression(fit_intercept=False)),
            (["elastic-net", "--alpha", "0.1", "--l1-ratio", "0.7"], ElasticNet(0.1, l1_ratio=0.7)),
            (["quantile-regression", "--quantile", "0.3"], QuantileRegressor(quantile=0.3)),
            (["linear-svr", "--C", "0.5", "--epsilon", "0.2"], LinearSVR(C=0.5, epsilon=0.2)),
        ],
    )
    def test_regressors(self, stores, tmp_path, options, expected):
        model = tmp_path / "m.zarr"
        call("fit", stores / "number.zarr", "--model", model, "--estimator", *options)
        found = dml.load_model(model)
        assert type(found) is type(expected)
        np.testing.assert_array_equal(found.coef_, expected.fit(stores / "number.zarr").coef_)

    def test_trees_by_the_name_of_their_class_and_any_parameter(self, stores, tmp_path):
        settings = ("--set", "max_leaf_nodes=5", "--set", "early_stopping=True", "--max-iter", 3)
        trees = ("--estimator", "HistGradientBoostingClassifier", *settings)
        result = call("fit", stores / "two.zarr", "--model", tmp_path / "m.zarr", *trees, "--json")
        found = json.loads(result.stdout)
        model = dml.load_model(tmp_path / "m.zarr")
        expected = HistGradientBoostingClassifier(max_iter=3, max_leaf_nodes=5, early_stopping=True)
        assert model.get_params() == expected.get_params()
        assert (found["stopped"], found["rounds"], found["gap"]) == ("all rounds done", 3, None)
        assert re.search(r"round 0: objective 0\.\d+, validation 0\.\d+, \d", result.stderr)

    @pytest.mark.slow
    @pytest.mark.parametrize(
        "trees", [HistGradientBoostingClassifier(max_iter=3), RandomForestClassifier(3)]
    )
    def test_trees_of_files_are_those_of_a_pipeline(self, data, tmp_path, trees):
        X = data[0].assign(kind=data[2])
        late = data[1]
        X.loc[::7, "a"] = np.nan
        rows, model, out = (tmp_path / name for name in ("rows.csv", "m.zarr", "p.csv"))
        X.assign(late=late).to_csv(rows, index=False)
        number = "max_iter=3" if hasattr(trees, "max_iter") else "n_estimators=3"
        options = ("--estimator", type(trees).__name__, "--set", number, "--target", "late")
        call("fit", rows, "--model", model, *options)
        call("predict", model, rows, "--proba", "--out", out)
        expected = make_pipeline(TableVectorizer(for_trees=True), trees).fit(X, late)
        found = pd.read_csv(out)
        np.testing.assert_array_equal(found["prediction"], expected.predict(X))
        np.testing.assert_allclose(found["proba_late"], expected.predict_proba(X)[:, 0])
        measured = call_json("evaluate", model, rows, "--target", "late", "--pos-label", "late")
        assert measured["accuracy"] == pytest.approx(expected.score(X, late))

    @pytest.mark.parametrize(
        ("options", "answer"),
        [
            (["--estimator", "Trees"], "use one of .*Ridge.*HistGradientBoostingRegressor"),
            (["--set", "depth=3"], "a parameter of HistGradientBoostingClassifier, which has cat"),
            (["--C", "1", "--set", "depth=3"], "of LogisticRegression, which has C, alpha, class"),
            (["--set", "C"], "use NAME=VALUE"),
        ],
    )
    def test_errors_name_the_choices(self, stores, tmp_path, options, answer):
        failed = call("fit", stores / "two.zarr", "--model", tmp_path / "m", *options, status=2)
        assert re.search(answer, " ".join(failed.stderr.split()))

    def test_a_line_a_round_goes_to_stderr(self, stores, tmp_path):
        result = call("fit", stores / "two.zarr", "--model", tmp_path / "m.zarr")
        assert "round 0: objective" in result.stderr
        assert "round 0" not in result.stdout
        assert "stopped" in result.stdout

    @pytest.mark.parametrize(
        ("estimator", "option", "value"),
        [
            ("ridge", "--C", "1"),
            ("linear-svr", "--alpha", "1"),
            ("linear-regression", "--class-weight", "balanced"),
        ],
    )
    def test_an_option_of_another_estimator_is_bad_usage(
        self, stores, tmp_path, estimator, option, value
    ):
        failed = call(
            "fit", stores / "two.zarr", "--model", tmp_path / "m.zarr",
            "--estimator", estimator, option, value, status=2,
        )  # fmt: skip
        assert f"{option} is not an option of {estimator}" in failed.stderr

    @pytest.mark.parametrize(
        "options",
        [
            ["--C", "0"],
            ["--tol", "-1"],
            ["--max-iter", "0"],
            ["--solver", "magic"],
            ["--workers", "0"],
            ["--scheduler", "tcp://a:1", "--workers", "2"],
            ["--unknown"],
        ],
    )
    def test_bad_usage(self, stores, tmp_path, options):
        call("fit", stores / "two.zarr", "--model", tmp_path / "m.zarr", *options, status=2)

    def test_an_existing_model_is_refused_before_the_fit(self, stores):
        failed = call("fit", stores / "two.zarr", "--model", stores / "two-model.zarr", status=1)
        assert_one_line(failed.stderr)
        assert "use --overwrite" in failed.stderr

    @pytest.mark.filterwarnings("default")
    def test_stopping_early_is_a_warning_of_one_line(self, stores, tmp_path):
        arguments = ["fit", stores / "two.zarr", "--model", tmp_path / "m.zarr", "--max-iter", "1"]
        result = call(*arguments, "--estimator", "logistic-regression", "--json")
        assert json.loads(result.stdout)["stopped"] != "converged"
        warned = [line for line in result.stderr.splitlines() if line.startswith("Warning:")]
        assert len(warned) == 1
        assert "raise max_iter" in warned[0]

    def test_data_that_cannot_be_fitted(self, tmp_path):
        dml.write_dataset(tmp_path / "a.zarr", np.eye(3), [1, 1, 1])
        model = ["--model", tmp_path / "m.zarr", "--estimator", "logistic-regression"]
        failed = call("fit", tmp_path / "a.zarr", *model, status=1)
        assert_one_line(failed.stderr)
        assert "one class" in failed.stderr
        assert not (tmp_path / "m.zarr").exists()


class TestOwners:
    """Several stores in the place of one, whose rows are matched by id."""

    @pytest.fixture
    def owned(self, data, tmp_path):
        X, late, _, _, ids = data
        dml.write_dataset(tmp_path / "a.zarr", X[["a", "b"]], late, ids=ids)
        order = np.random.default_rng(2).permutation(500)
        dml.write_dataset(tmp_path / "b.zarr", X[["c", "d"]].iloc[order], None, ids=ids[order])
        return [tmp_path / "a.zarr", tmp_path / "b.zarr"]

    @pytest.mark.slow
    def test_fit_evaluate_and_predict(self, data, owned, tmp_path):
        X, late, _, _, ids = data
        model = tmp_path / "m.zarr"
        out = tmp_path / "p.csv"
        found = call_json("fit", *owned, "--model", model)
        expected = LogisticRegression().fit(X[:500], late[:500])
        assert (found["n_rows"], found["n_features"]) == (500, 4)
        np.testing.assert_allclose(dml.load_model(model).coef_, expected.coef_, rtol=1e-8)
        accuracy = call_json("evaluate", model, *owned, "--pos-label", "late")["accuracy"]
        assert accuracy == expected.score(X[:500], late[:500])
        call("predict", model, *owned, "--out", out)
        frame = pd.read_csv(out)
        assert frame["id"].tolist() == ids[:500].tolist()
        assert frame["prediction"].tolist() == expected.predict(X[:500]).tolist()

    @pytest.mark.slow
    def test_ids_as_keyed_hashes(self, owned, tmp_path):
        (tmp_path / "key").write_bytes(b"secret\n")
        arguments = [*owned, "--key", tmp_path / "key", "--model", tmp_path / "m.zarr"]
        assert call_json("fit", *arguments)["n_rows"] == 500

    def test_names_are_for_several_stores(self, owned, tmp_path):
        options = ["--owner", "bank", "--model", tmp_path / "m.zarr"]
        failed = call("fit", owned[0], *options, status=1)
        assert "a list of two or more stores, and 1 were given" in failed.stderr
        failed = call("fit", *owned, *options, status=1)
        assert_one_line(failed.stderr)


class TestPredict:
    @pytest.fixture
    def model(self, stores):
        return dml.load_model(stores / "two-model.zarr")

    def arguments(self, stores, out, name="two"):
        return ["predict", stores / f"{name}-model.zarr", stores / f"{name}.zarr", "--out", out]

    @pytest.mark.parametrize(
        ("suffix", "read"), [(".csv", pd.read_csv), (".parquet", pd.read_parquet)]
    )
    def test_a_table(self, stores, data, model, tmp_path, suffix, read):
        out = tmp_path / f"p{suffix}"
        found = call_json(*self.arguments(stores, out), "--proba")
        assert found == {"predictions": str(out), "n_rows": 600}
        frame = read(out)
        assert list(frame) == ["id", "prediction", "proba_late", "proba_on time"]
        np.testing.assert_array_equal(frame["id"], data[4])
        np.testing.assert_array_equal(frame["prediction"], model.predict(data[0]))
        np.testing.assert_allclose(
            frame[["proba_late", "proba_on time"]], model.predict_proba(data[0])
        )

    def test_arrays(self, stores, data, model, tmp_path):
        call(*self.arguments(stores, tmp_path / "p.npy"), "--proba")
        np.testing.assert_allclose(np.load(tmp_path / "p.npy"), model.predict_proba(data[0]))
        call(*self.arguments(stores, tmp_path / "n.npy", "number"))
        expected = dml.load_model(stores / "number-model.zarr").predict(data[0])
        np.testing.assert_allclose(np.load(tmp_path / "n.npy"), expected)

    def test_text_does_not_go_to_npy(self, stores, tmp_path):
        failed = call(*self.arguments(stores, tmp_path / "p.npy"), status=1)
        assert "use .csv or .parquet" in failed.stderr
        assert list(tmp_path.iterdir()) == []

    def test_an_existing_file_stays_without_overwrite(self, stores, tmp_path):
        out = tmp_path / "p.csv"
        out.write_text("mine")
        assert_one_line(call(*self.arguments(stores, out), status=1).stderr)
        assert out.read_text() == "mine"
        call(*self.arguments(stores, out), "--overwrite")
        assert len(pd.read_csv(out)) == 600

    def test_a_failure_leaves_the_old_file(self, stores, tmp_path):
        out = tmp_path / "p.npy"
        out.write_text("mine")
        call(*self.arguments(stores, out), "--overwrite", status=1)
        assert [path.name for path in tmp_path.iterdir()] == ["p.npy"]
        assert out.read_text() == "mine"

    def test_an_unknown_suffix_is_bad_usage(self, stores, tmp_path):
        failed = call(*self.arguments(stores, tmp_path / "p.txt"), status=2)
        assert "must end in .csv, .parquet, .npy" in failed.stderr

    def test_a_regressor_has_no_probabilities(self, stores, tmp_path):
        call(*self.arguments(stores, tmp_path / "p.csv", "number"), "--proba", status=2)

    def test_a_support_vector_machine_has_no_probabilities(self, stores, data, tmp_path):
        dml.save(dml.linear_model.LinearSVC().fit(data[0], data[1]), tmp_path / "svm.zarr")
        arguments = "predict", tmp_path / "svm.zarr", stores / "two.zarr"
        failed = call(*arguments, "--proba", "--out", tmp_path / "p.csv", status=2)
        assert "the LinearSVC in" in failed.stderr

    def test_columns_in_another_order_are_matched_by_name(self, stores, data, tmp_path):
        dml.write_dataset(tmp_path / "a.zarr", data[0][list("abdc")], data[1])
        arguments = [stores / "two-model.zarr", tmp_path / "a.zarr", "--out", tmp_path / "p.csv"]
        call("predict", *arguments)
        expected = dml.load_model(stores / "two-model.zarr").predict(data[0].to_numpy())
        np.testing.assert_array_equal(pd.read_csv(tmp_path / "p.csv").squeeze(), expected)


class TestEvaluate:
    def evaluate(self, stores, name, *options):
        return call_json(
            "evaluate", stores / f"{name}-model.zarr", stores / f"{name}.zarr", *options
        )

    def test_two_classes(self, stores, data):
        model = dml.load_model(stores / "two-model.zarr")
        proba = model.predict_proba(data[0])
        expected = {
            "n_rows": 600,
            "log_loss": metrics.log_loss(data[1], proba),
            "accuracy": metrics.accuracy_score(data[1], model.predict(data[0])),
            "roc_auc": metrics.roc_auc_score(data[1] == "on time", proba[:, 1]),
            "weighted": False,
        }
        found = self.evaluate(stores, "two", "--pos-label", "on time")
        assert {name: found[name] for name in expected} == pytest.approx(expected)

    def test_three_classes(self, stores, data):
        model = dml.load_model(stores / "three-model.zarr")
        found = self.evaluate(stores, "three")
        assert "roc_auc" not in found
        assert found["log_loss"] == pytest.approx(
            metrics.log_loss(data[2], model.predict_proba(data[0]), labels=LABELS)
        )
        assert found["accuracy"] == pytest.approx(model.score(data[0], data[2]))

    def test_weighted_numbers(self, stores, data):
        model = dml.load_model(stores / "number-model.zarr")
        weight = dml.open_dataset(stores / "number.zarr").sample_weight.compute()
        found = self.evaluate(stores, "number")
        predicted = model.predict(data[0])
        assert found["weighted"] is True
        assert found["r2"] == pytest.approx(
            metrics.r2_score(data[3], predicted, sample_weight=weight)
        )
        assert found["mae"] == pytest.approx(
            metrics.mean_absolute_error(data[3], predicted, sample_weight=weight)
        )

    def test_each_class_is_named_if_nothing_says_which_is_positive(self, stores):
        result = call_json("evaluate", stores / "two-model.zarr", stores / "two.zarr")
        assert result.keys() >= {"recall_late", "recall_on time"}
        assert not result.keys() & {"recall", "pos_label"}

    @pytest.mark.parametrize(
        ("labels", "text"), [(["bad", "good"], "bad"), ([0.0, 1.0], "0"), ([False, True], "false")]
    )
    def test_pos_label_is_parsed_like_the_classes(self, labels, text, tmp_path):
        table = pd.DataFrame({"x": [0.0, 1.0] * 5, "y": np.repeat(labels, [2, 8])})
        table.to_parquet(tmp_path / "t.parquet")
        dml.save(LogisticRegression().fit(table[["x"]], table["y"]), tmp_path / "m.zarr")
        arguments = [tmp_path / "m.zarr", tmp_path / "t.parquet", "--target", "y"]
        assert call_json("evaluate", *arguments, "--pos-label", text)["recall"] == 0.0

    @pytest.mark.slow
    def test_a_report_takes_a_pos_label_that_is_a_class(self, stores, tmp_path):
        out = tmp_path / "report.html"
        command = ["report", stores / "two-model.zarr", stores / "two.zarr", "--out", out]
        failed = call(*command, "--pos-label", "early", status=2)
        assert "--pos-label 'early' is not one of the classes" in failed.stderr
        assert not [*tmp_path.iterdir()]
        call(*command, "--pos-label", "late")
        assert '"y = late"' in out.read_text("utf-8")

    def test_labels_that_the_model_does_not_know(self, stores):
        failed = call("evaluate", stores / "two-model.zarr", stores / "three.zarr", status=1)
        assert "['early'], which the model does not know" in failed.stderr.splitlines()[-1]

    def test_a_dataset_in_place_of_a_model(self, stores):
        failed = call("evaluate", stores / "two.zarr", stores / "two.zarr", status=1)
        assert_one_line(failed.stderr)


@pytest.mark.parametrize(
    ("target", "options", "expected"),
    [
        (["no", "yes"], [], "HistGradientBoostingClassifier"),
        (range(10), [], "HistGradientBoostingClassifier"),
        (range(11), [], "HistGradientBoostingRegressor"),
        ([0.5, 1.5], [], "HistGradientBoostingRegressor"),
        (range(11), ["--estimator=classifier"], "HistGradientBoostingClassifier"),
        (range(11), ["--class-weight=balanced"], "HistGradientBoostingClassifier"),
        (range(2), ["--estimator=regressor"], "HistGradientBoostingRegressor"),
        (range(11), ["--C=0.5"], "LogisticRegression"),
        (range(2), ["--set=C=0.5"], "LogisticRegression"),
        (range(2), ["--splines"], "LogisticRegression"),
        (range(11), ["--alpha=2"], "Ridge"),
    ],
)
@pytest.mark.slow(quick_cases=4)
def test_the_target_and_the_options_choose_the_model(target, options, expected, tmp_path):
    y = np.resize(list(target), 110)
    pd.DataFrame({"x": pd.factorize(y)[0] + 0.5, "y": y}).to_parquet(tmp_path / "rows.parquet")
    arguments = ["--target=y", "--max-iter=30", "--model", tmp_path / "m", *options]
    result = call("fit", tmp_path / "rows.parquet", *arguments)
    assert type(dml.load_model(tmp_path / "m")[-1]).__name__ == expected
    assert (expected in result.stderr) == ("--estimator" not in "".join(options))


def test_the_default_model_of_a_store_is_the_tabular_pipeline(data, tmp_path):
    X = data[0]
    store = dml.ingest(X.assign(late=data[1]), tmp_path / "store", "late")
    call("fit", tmp_path / "store", "--model", tmp_path / "m")
    expected = dml.tabular_pipeline("classifier").fit(store).predict_proba(X)
    np.testing.assert_array_equal(dml.load_model(tmp_path / "m").predict_proba(X), expected)
