"""A pytest plugin that decides which cases run in `make test`, and which in CI.

- A test without a mark runs in `make test`.
- Of a `slow` test, CI runs a quarter of the cases, and at least one. ``slow(ci_cases=n)`` sets
  another number, and ``slow(quick_cases=n)`` moves n evenly spaced cases into `make test`.
- An `exhaustive` test takes too long for every commit. Now and then, CI runs one case of it.

CI passes the commit as ``--sample-seed``, so that every case runs sooner or later. Without that
option, nothing is left out.
"""

from __future__ import annotations

import random
from collections import defaultdict
from collections.abc import Iterable

import numpy as np
import pytest

SLOW_CASE_FRACTION = 0.25
EXHAUSTIVE_TEST_PROBABILITY = 0.03


def pytest_addoption(parser):
    parser.addoption("--sample-seed", help="run only CI's sample of the slow cases for this seed")


def pytest_terminal_summary(terminalreporter, config):
    if seed := config.getoption("sample_seed"):
        terminalreporter.write_line(f"To repeat this sample: make test-sample SEED={seed}")


@pytest.hookimpl(tryfirst=True)  # before `-m` selects
def pytest_collection_modifyitems(config, items):
    seed = config.getoption("sample_seed")
    left_out = set()
    for test, cases in _group_by_test(items).items():
        _settle_slow_marks(cases)
        if seed:
            # Each test has its own generator, so a seed picks the same cases if one file is run.
            sample = _draw_sample(cases, random.Random(f"{seed} {test}"))
            left_out.update(case for case in cases if _is_slow(case) and case not in sample)
    config.hook.pytest_deselected(items=list(left_out))
    items[:] = [case for case in items if case not in left_out]


def _group_by_test(cases: Iterable[pytest.Item]) -> dict[str, list[pytest.Item]]:
    groups = defaultdict(list)
    for case in cases:
        groups[case.nodeid.partition("[")[0]].append(case)
    return groups


def _is_slow(case: pytest.Item) -> bool:
    return case.get_closest_marker("slow") is not None


def _is_exhaustive(case: pytest.Item) -> bool:
    return case.get_closest_marker("exhaustive") is not None


def _settle_slow_marks(cases: list[pytest.Item]) -> None:
    """Make `slow` the mark of exactly those cases of a test that `make test` leaves out."""
    for case in filter(_is_exhaustive, cases):
        case.add_marker("slow")
    # A case with a second mark, such as one from `pytest.param`, stays slow.
    candidates = [case for case in cases if len(list(case.iter_markers("slow"))) == 1]
    if not candidates:
        return
    mark = candidates[0].get_closest_marker("slow")
    n_quick = min(mark.kwargs.get("quick_cases", 0), len(candidates))
    for position in np.linspace(0, len(candidates) - 1, n_quick):
        candidates[round(position)].own_markers.remove(mark)


def _draw_sample(cases: list[pytest.Item], rng: random.Random) -> set[pytest.Item]:
    """Draw the slow and exhaustive cases of one test that CI runs."""
    exhaustive = [case for case in cases if _is_exhaustive(case)]
    slow = [case for case in cases if _is_slow(case) and not _is_exhaustive(case)]
    sample = set()
    if slow:
        default = max(int(SLOW_CASE_FRACTION * len(slow)), 1)
        n_cases = slow[0].get_closest_marker("slow").kwargs.get("ci_cases", default)
        sample.update(rng.sample(slow, min(n_cases, len(slow))))
    if exhaustive and rng.random() < EXHAUSTIVE_TEST_PROBABILITY:
        sample.add(rng.choice(exhaustive))
    return sample
