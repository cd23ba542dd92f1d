"""Validation, criteria, schedules, warm starts, frozen layers and embeddings of the networks."""

from __future__ import annotations

import threading
from functools import partial

import dask.array as da
import numpy as np
import pytest
from sklearn.exceptions import ConvergenceWarning
from support.networks import nn, require_torch

import dask_dml as dml
from dask_dml.errors import DataError, FitError, IncompatibleError
from dask_dml.neural_network import TorchClassifier, TorchRegressor

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("torch")]

RNG = np.random.default_rng(0)
X = RNG.normal(size=(600, 4))
NOISE = RNG.normal(size=600)
LABELS = np.array(["no", "yes"])[1 * (X[:, 0] + X[:, 1] > 0)]
LAZY = da.from_array(X, (150, -1))


@pytest.fixture(scope="module")
def torch():
    return require_torch()


def make_wide():
    return nn().Sequential(nn().Linear(4, 256), nn().ReLU(), nn().Linear(256, 1))


def make_line():
    return nn().Linear(4, 1)


@pytest.mark.parametrize("is_given", [True, False])
def test_early_stopping_keeps_the_best_epoch_and_records_the_curve(is_given):
    model = TorchRegressor(make_wide, epochs=100, learning_rate=0.01, early_stopping=True)
    validation = {"X_val": LAZY[450:], "y_val": NOISE[450:]} if is_given else {}
    model.fit(LAZY[:450], NOISE[:450], **validation)
    curve = model.history_["validation_loss"].dropna().to_numpy()
    assert len(curve) == model.n_iter_ == curve.argmin() + 1 + 3 < 30
    if is_given:
        assert np.mean((model.predict(X[450:]) - NOISE[450:]) ** 2) == pytest.approx(curve.min())


def test_a_validation_set_alone_changes_nothing():
    model = TorchClassifier(make_line, epochs=3, learning_rate=0.05)
    expected = model.fit(LAZY, LABELS).predict_proba(X)
    assert "validation_loss" not in model.history_
    model.fit(LAZY, LABELS, X_val=X, y_val=LABELS)
    np.testing.assert_array_equal(model.predict_proba(X), expected)
    assert model.history_["what"].iloc[-1] == "validation loss"
    assert model.history_["validation_loss"].iloc[-1] == pytest.approx(model.loss_, rel=1e-5)


def test_early_stopping_and_a_schedule_resume_from_a_checkpoint(tmp_path, torch):
    def interrupt(event):
        if getattr(event, "round", -1) == 7:
            raise KeyboardInterrupt

    plateau = partial(torch.optim.lr_scheduler.ReduceLROnPlateau, patience=0)
    model = TorchRegressor(
        make_wide, learning_rate=0.003, early_stopping=True, lr_scheduler=plateau
    )
    expected = model.fit(LAZY, NOISE).predict(X)
    with pytest.raises(KeyboardInterrupt):
        model.set_params(checkpoint=tmp_path / "kept", callbacks=[interrupt]).fit(LAZY, NOISE)
    model.set_params(callbacks=()).fit(LAZY, NOISE)
    assert "checkpoint-resumed" in set(model.faults_["kind"])
    np.testing.assert_array_equal(model.predict(X), expected)


@pytest.mark.parametrize(
    ("validation", "match"),
    [
        ({"X_val": X[:3], "y_val": ["no", "maybe", "yes"]}, r"y_val has the classes \['maybe'\]"),
        ({"X_val": X[:, :3], "y_val": LABELS}, "features of X_val"),
        ({"X_val": X * np.nan, "y_val": LABELS}, "validation set.*X_val.*NaN"),
        ({"X_val": X, "y_val": LABELS[:9]}, "validation set.*y_val"),
        ({"X_val": X}, "without y_val"),
        ({"y_val": LABELS}, "without X_val"),
    ],
)
def test_a_bad_validation_set_is_named(validation, match):
    with pytest.raises((DataError, IncompatibleError), match=match):
        TorchClassifier(make_line).fit(X, LABELS, **validation)


@pytest.mark.parametrize("form", ["module", "class", "function", "mean", "sum"])
def test_a_criterion_of_absolute_errors_finds_the_median(form, torch):
    criterion = {
        "module": nn().L1Loss(reduction="sum"),
        "class": nn().L1Loss,
        "function": torch.nn.functional.l1_loss,
        "mean": lambda outputs, targets: (outputs - targets).abs().mean(),
        "sum": lambda outputs, targets: (outputs - targets).abs().sum(),
    }[form]
    y = np.where(np.arange(600) % 5, 1.0, 50.0)
    model = TorchRegressor(make_line, criterion=criterion, learning_rate=0.03).fit(LAZY, y)
    np.testing.assert_allclose(model.predict(X), 1.0, atol=0.1)
    assert model.loss_ == pytest.approx(np.abs(model.predict(X) - y).mean(), rel=1e-5)


def test_a_schedule_is_stepped_after_each_epoch(torch):
    def stop_after_one(optimizer):
        return torch.optim.lr_scheduler.LambdaLR(optimizer, lambda epoch: float(epoch == 0))

    one = TorchRegressor(make_line, epochs=1, lr_scheduler=stop_after_one).fit(X, X[:, 0])
    with pytest.warns(ConvergenceWarning, match="still falling steeply, but lr_scheduler"):
        three = TorchRegressor(make_line, epochs=3, lr_scheduler=stop_after_one).fit(X, X[:, 0])
    np.testing.assert_array_equal(one.predict(X), three.predict(X))


def test_bad_criteria_and_schedules_are_named(torch):
    lock = threading.Lock()
    one_cycle = partial(torch.optim.lr_scheduler.OneCycleLR, max_lr=0.1, total_steps=500)
    for arguments, match in [
        ({"criterion": lambda outputs, targets: lock and outputs}, "criterion cannot be pickled"),
        ({"criterion": lambda outputs, targets: 1.0}, "criterion returns float"),
        ({"criterion": lambda outputs, targets: outputs.sum()}, "criterion.*sample_weight"),
        ({"criterion": lambda outputs: outputs}, "criterion fails on outputs of shape"),
        ({"criterion": lambda outputs, targets: -((outputs - targets) ** 2)}, "criterion.*bound"),
        ({"criterion": lambda outputs, targets: outputs - targets[:, None]}, "criterion returns"),
        ({"criterion": lambda outputs, targets: 1.0 * (outputs > 0)}, "without a gradient"),
        ({"criterion": nn().BCELoss()}, "criterion expects probabilities"),
        ({"lr_scheduler": lambda epoch: 0.9**epoch}, "lr_scheduler fails"),
        ({"lr_scheduler": one_cycle}, "lr_scheduler expects 500 steps"),
    ]:
        with pytest.raises(IncompatibleError, match=match):
            TorchClassifier(make_line, **arguments).fit(X, LABELS, np.ones(600))


def test_a_warm_start_continues_also_after_loading(tmp_path):
    model = TorchClassifier(make_line, epochs=2, learning_rate=0.01, warm_start=True)
    losses = [model.fit(LAZY, LABELS).loss_ for _ in range(3)]
    assert losses[0] > losses[1] > losses[2]
    model.save(tmp_path / "model")
    loaded = dml.load_model(tmp_path / "model", make_module=make_line)
    assert loaded.fit(LAZY, LABELS).loss_ == model.fit(LAZY, LABELS).loss_ < losses[2]
    with pytest.raises(DataError, match=r"\['maybe'\].*warm_start"):
        model.fit(X[:2], ["no", "maybe"])


def test_frozen_layers_stay_in_evaluation_mode(torch):
    def make_module():
        body = nn().Sequential(nn().Linear(4, 8), nn().BatchNorm1d(8), nn().Dropout(1.0))
        frozen = nn().Sequential(body, nn().Dropout(1.0), nn().Linear(8, 8)).requires_grad_(False)
        return nn().Sequential(*frozen, nn().BatchNorm1d(8), nn().Linear(8, 1))

    model = TorchClassifier(make_module, learning_rate=0.05).fit(LAZY + 3.0, LABELS)
    assert model.score(X + 3.0, LABELS) > 0.85  # Dropout would leave nothing to learn from.
    assert not model.module_[0][1].running_mean.any()
    assert model.module_[3].running_mean.all()
    assert model.module_[3].num_batches_tracked > 0


def test_a_buffer_that_the_module_replaces_is_trained_too(torch):
    class Centering(nn().Linear):
        def __init__(self):
            super().__init__(4, 1)
            self.register_buffer("mean", torch.zeros(4))

        def forward(self, X):
            if self.training:
                self.mean = 0.9 * self.mean + 0.1 * X.mean(dim=0)
            return super().forward(X - self.mean)

    model = TorchRegressor(Centering, learning_rate=0.05).fit(LAZY + 5.0, X[:, 0])
    np.testing.assert_allclose(model.module_.mean, 5.0, atol=0.2)


@pytest.mark.parametrize("dtype", [np.int32, np.float64])
def test_rare_ids_are_learned_in_many_blocks_and_must_be_whole_numbers(dtype):
    def make_module():
        embedding = nn().Embedding(2_000, 8)
        nn().init.normal_(embedding.weight, std=0.01)
        return nn().Sequential(embedding, nn().Flatten(), nn().Linear(8, 1))

    rng = np.random.default_rng(0)
    ids = rng.integers(2_000, size=(8_000, 1))
    y = rng.normal(size=2_000)[ids[:, 0]]
    model = TorchRegressor(make_module, max_replicas=8)
    assert model.fit(da.from_array(ids.astype(dtype), 1_000), y).score(ids, y) > 0.9
    with pytest.raises(DataError, match=r"X has the value 1\.5.*takes integers"):
        model.predict([[1.5]])
    with pytest.raises(DataError, match=r"X has values from 2000 .*\[2000\] rows"):
        model.predict([[2_000]])


def test_a_classifier_must_end_in_logits(torch):
    class Ending(nn().Linear):
        def __init__(self, n_outputs, function):
            super().__init__(4, n_outputs)
            self.function = function

        def forward(self, X):
            return self.function(super().forward(X))

    for n_outputs, function in [
        (1, lambda logits: logits.sigmoid().squeeze()),
        (1, lambda logits: 0.01 + 0.98 * logits.sigmoid()),
        (2, nn().Softmax(dim=1)),
        (2, lambda logits: (logits.softmax(1) + (2 * logits).softmax(1)) / 2),
    ]:
        with pytest.raises(IncompatibleError, match="must return logits"):
            TorchClassifier(partial(Ending, n_outputs, function)).fit(X, LABELS)
    make_module = partial(Ending, 2, nn().LogSoftmax(dim=1))
    model = TorchClassifier(make_module, criterion=nn().NLLLoss, learning_rate=0.05)
    assert model.fit(X, LABELS).score(X, LABELS) > 0.95


def test_a_network_that_ends_worse_than_it_began_says_so():
    with pytest.raises(FitError, match="lower learning_rate"):
        TorchRegressor(make_line, epochs=1, learning_rate=100.0).fit(X, NOISE)


def test_a_criterion_that_broadcasts_before_its_mean_is_refused():
    model = TorchRegressor(make_line, criterion=lambda out, y: ((out - y[:, None]) ** 2).mean())
    with pytest.raises(IncompatibleError, match=r"criterion gives.*do not reshape only one"):
        model.fit(X, X[:, 0])


def test_weights_in_any_memory_order_are_saved(tmp_path):
    def make_module():
        module = nn().Linear(4, 2)
        module.weight = nn().Parameter(module.weight.T.contiguous().T)
        return module

    model = TorchClassifier(make_module, epochs=1).fit(X, LABELS)
    model.save(tmp_path / "model")
    loaded = dml.load_model(tmp_path / "model", make_module=make_module)
    np.testing.assert_allclose(loaded.predict_proba(X), model.predict_proba(X), atol=1e-6)


@pytest.mark.filterwarnings("ignore:.*torch.jit")
def test_scripted_lazy_and_padded_modules_train(torch):
    class Packed(nn().Module):
        def __init__(self):
            super().__init__()
            self.last = nn().Linear(3, 1)

        def forward(self, ids):
            tokens = torch.nn.functional.one_hot(ids, 3).float()
            lengths = (ids > 0).sum(dim=1)
            nn().utils.rnn.pack_padded_sequence(tokens, lengths, True, enforce_sorted=False)
            return self.last(tokens[:, 0])

    ids = np.column_stack([1 + (LABELS == "yes"), np.zeros(600, int)])
    for make_module, samples in [
        (lambda: torch.jit.script(make_line()), X),
        (lambda: nn().Sequential(nn().LazyBatchNorm1d(), nn().LazyLinear(1)), X),
        (Packed, ids),
    ]:
        model = TorchClassifier(make_module, learning_rate=0.05).fit(samples, LABELS)
        assert model.score(samples, LABELS) > 0.9
