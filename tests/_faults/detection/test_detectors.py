import math
import random
import statistics

import pytest
from hypothesis import given
from hypothesis import strategies as st
from scipy.stats import norm

from dask_dml._faults.detection import failure_detector as membership
from dask_dml._faults.detection.failure_detector import PauseAwareClock, PhiAccrual


def make_detector(intervals):
    """Make a detector that received heartbeats at these intervals."""
    detector = PhiAccrual(pause_s=1.5, interval_s=0.5)
    now_s = 100.0
    detector.record_heartbeat(now_s)
    for interval_s in intervals:
        now_s += interval_s
        detector.record_heartbeat(now_s)
    return detector


def test_phi_is_the_logarithm_of_the_tail_probability():
    detector = make_detector([0.5] * 2000)
    for silence_s in (1.9, 2.0, 2.2, 2.5):
        tail = norm.sf(silence_s, loc=0.5 + 1.5, scale=0.1)
        assert detector.phi(silence_s) == pytest.approx(-math.log10(tail))


def test_phi_is_exact_where_the_probability_underflows():
    detector = make_detector([0.5] * 2000)
    # log Q(z) is -z**2/2 - log(z sqrt(2 pi)) to a relative error of 1 / z**2.
    z = (3600.0 - 2.0) / 0.1
    expected = (z**2 / 2 + math.log(z * math.sqrt(2 * math.pi))) / math.log(10)
    assert detector.phi(3600.0) == pytest.approx(expected, rel=1e-9)
    assert math.isfinite(detector.phi(1e9))


@given(st.lists(st.floats(0.0, 20.0), max_size=60), st.floats(0.0, 100.0), st.floats(0.0, 100.0))
def test_phi_never_falls_as_silence_grows(intervals, one_s, other_s):
    detector = make_detector(intervals)
    sooner_s, later_s = sorted((one_s, other_s))
    assert 0.0 <= detector.phi(sooner_s) <= detector.phi(later_s)


@given(st.lists(st.floats(0.2, 2.0), max_size=50))
def test_a_worker_is_suspect_at_phi_8(intervals):
    detector = make_detector(intervals)
    silence_s = detector.silence_s(membership._DEVIATIONS)
    assert detector.phi(silence_s) == pytest.approx(8.0, rel=1e-3)


def test_mean_and_deviation_are_those_of_the_intervals():
    rng = random.Random(1)
    intervals = [rng.uniform(0.5, 1.5) for _ in range(800)]
    detector = make_detector(intervals)
    assert detector.mean_s == pytest.approx(statistics.fmean(intervals), rel=0.01)
    assert detector.sigma_s == pytest.approx(statistics.pstdev(intervals), rel=0.01)


def test_old_intervals_are_forgotten():
    detector = make_detector([0.5] * 1000 + [1.0] * 10_000)
    assert detector.mean_s == pytest.approx(1.0, rel=1e-3)
    assert detector.sigma_s == pytest.approx(0.1)


def test_a_burst_does_not_shorten_the_expected_interval():
    steady = make_detector([0.5] * 100)
    burst = make_detector([0.5] * 100 + [0.001] * 40)
    assert burst.silence_s(5.6) == steady.silence_s(5.6)
    assert burst.last_s > steady.last_s


@given(st.floats(3.0, 1e6))
def test_a_long_gap_counts_no_more_than_what_is_acceptable(gap_s):
    acceptable = make_detector([0.5] * 50 + [2.5])
    assert make_detector([0.5] * 50 + [gap_s]).silence_s(5.6) <= acceptable.silence_s(5.6)


def test_a_pause_of_the_scheduler_is_left_out():
    clock = PauseAwareClock(0.25, slack_s=0.5)
    clock.tick(10.0)
    assert clock.tick(3610.0) == pytest.approx(10.75)
    assert clock.resumed_s == pytest.approx(10.75)
    assert clock.tick(3610.25) == pytest.approx(11.0)


def test_reports_before_the_late_tick_leave_the_pause_out_too():
    clock = PauseAwareClock(0.25, slack_s=0.5)
    clock.tick(10.0)
    assert clock.time_s(20.0) == pytest.approx(10.75)
    assert clock.tick(20.0) == pytest.approx(10.75)


@given(st.lists(st.tuples(st.booleans(), st.floats(0.0, 30.0)), max_size=40))
def test_the_clock_never_goes_back_nor_faster_than_time(events):
    clock = PauseAwareClock(0.25)
    now_s = 0.0
    time_s = clock.tick(0.0)
    for is_tick, step_s in events:
        now_s += step_s
        next_s = clock.tick(now_s) if is_tick else clock.time_s(now_s)
        assert time_s - 1e-9 <= next_s <= time_s + step_s + 1e-9
        time_s = next_s
