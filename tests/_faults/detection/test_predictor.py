from __future__ import annotations

import json
from importlib.resources import files

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from hypothesis.extra.numpy import arrays
from support.predictor import GrowthRule

from dask_dml._faults.detection.failure_detector import (
    FEATURES,
    MemoryGauge,
    packaged_predictor,
    time_left_s,
)
from dask_dml._faults.policy import FaultPolicy

THRESHOLD = FaultPolicy().loss_probability
telemetry = arrays(np.float64, (4, len(FEATURES)), elements=st.floats(-1e9, 1e9))


@pytest.mark.parametrize("predictor", [packaged_predictor(), GrowthRule()])
@given(telemetry)
def test_any_telemetry_gives_probabilities(predictor, X):
    probabilities = predictor.probabilities(X)
    assert probabilities.shape == (4,)
    assert ((probabilities >= 0.0) & (probabilities <= 1.0)).all()


@pytest.mark.parametrize(
    ("share", "slope", "left_s"),
    [
        (0.45, 0.05, 10.0),
        (0.45, 0.001, 120.0),
        (0.45, 0.0, 120.0),
        (0.45, -0.05, 120.0),
        (0.96, 0.05, 0.0),
        (0.0, 0.0, 120.0),  # no limit
    ],
)
def test_time_left_is_the_time_to_the_memory_limit(share, slope, left_s):
    assert time_left_s(np.array([[share, slope]])) == pytest.approx([left_s])


def test_a_gauge_measures_the_growth_of_the_last_seconds():
    gauge = MemoryGauge()
    assert gauge.read(0.0, 200, 1000) == (0.2, 0.0)
    assert gauge.read(2.0, 300, 1000) == pytest.approx((0.3, 0.05))
    assert gauge.read(6.0, 700, 1000) == pytest.approx((0.7, 0.1))
    # Released memory does not hide the growth that follows.
    assert gauge.read(7.0, 300, 1000) == (0.3, 0.0)
    assert gauge.read(8.0, 350, 1000) == pytest.approx((0.35, 0.05))


def test_without_a_memory_limit_the_fraction_in_use_is_zero():
    assert MemoryGauge().read(0.0, 200, 0) == (0.0, 0.0)


def test_the_packaged_model_was_good_on_runs_that_it_was_not_fitted_to():
    text = files("dask_dml._faults.detection").joinpath("predictor.json").read_text("utf-8")
    held_out = json.loads(text)["evaluation"]["held_out"]
    (figures,) = [one for one in held_out if one["threshold"] == THRESHOLD]
    assert figures["precision"] > 0.9
    assert figures["n_losses"] >= 20
    assert figures["lead_s"][1] > 1.0


def test_the_packaged_model_sees_memory_run_out():
    X = np.array([[0.9, slope] for slope in (0.02, 0.05, 0.2)])
    assert (packaged_predictor().probabilities(X) >= THRESHOLD).all()


@given(st.floats(0.0, 0.7), st.floats(-0.5, 0.0))
def test_the_packaged_model_drains_no_worker_whose_memory_does_not_grow(share, slope):
    (probability,) = packaged_predictor().probabilities(np.array([[share, slope]]))
    assert probability < THRESHOLD
