"""A pytest plugin that divides the cases among fixed tiers, each of which is a part of the next.

1. `make test` runs the tests without a mark, and n cases of one with ``slow(quick_cases=n)``.
2. `.ci/run` adds one case of each other `slow` test, or n cases with ``slow(ci_cases=n)``.
3. `make test-all` adds their other cases, and the `exhaustive` tests. So does a plain ``pytest``.
4. `make test-soak`, or ``pytest --soak``, adds the cases that are marked `soak`, and the rest of
   each product of parameters that `each_value` or `pairwise` has reduced.

The last tier has more cases, but no tests of its own.
"""

from __future__ import annotations

import hashlib
import itertools
from collections import defaultdict
from collections.abc import Hashable, Iterable

import numpy as np
import pytest

# For each mark, the number of `parametrize` decorators whose values meet in all combinations.
STRENGTHS = {"each_value": 1, "pairwise": 2}


def soak(*values):
    """Return the parameters of a case that only `make test-soak` runs."""
    return pytest.param(*values, marks=pytest.mark.soak)


def seeds(n_seeds: int, in_soak: int):
    """Return seeds for `parametrize`, of which `make test-all` runs the first ``n_seeds``."""
    return [*range(n_seeds), *map(soak, range(n_seeds, in_soak))]


def pytest_addoption(parser):
    parser.addoption("--soak", action="store_true", help="add full products and endurance runs")


@pytest.hookimpl(tryfirst=True)  # before `-m` selects
def pytest_collection_modifyitems(config, items):
    tests = _group_by_test(items)
    for cases in tests.values():
        _settle_marks(cases)
    if config.getoption("soak"):
        return
    for test, cases in tests.items():
        if all(_has(case, "soak") for case in cases):
            raise pytest.UsageError(
                f"{test} has only soak cases here: pass --soak, or give it a shorter case too"
            )
    config.hook.pytest_deselected(items=[case for case in items if _has(case, "soak")])
    items[:] = [case for case in items if not _has(case, "soak")]


def _group_by_test(cases: Iterable[pytest.Item]) -> dict[str, list[pytest.Item]]:
    groups = defaultdict(list)
    for case in cases:
        groups[case.nodeid.partition("[")[0]].append(case)
    return groups


def _has(case: pytest.Item, mark: str) -> bool:
    return case.get_closest_marker(mark) is not None


def _settle_marks(cases: list[pytest.Item]) -> None:
    """Mark the cases of one test, so that ``-m`` can select a tier.

    Afterwards `slow` marks all that `make test` leaves out, `exhaustive` all that CI leaves out,
    and `soak` all that `make test-all` leaves out.
    """
    _propagate_marks(cases)
    _unmark_quick_cases(cases)
    for mark, strength in STRENGTHS.items():
        if _has(cases[0], mark):
            _reduce_product([case for case in cases if not _has(case, "soak")], strength)
            _propagate_marks(cases)
    _limit_ci_cases(cases)


def _propagate_marks(cases: list[pytest.Item]) -> None:
    for case in cases:
        if _has(case, "soak"):
            case.add_marker("exhaustive")
        if _has(case, "exhaustive"):
            case.add_marker("slow")


def _unmark_quick_cases(cases: list[pytest.Item]) -> None:
    # A case with a second mark, such as one from `pytest.param`, stays slow.
    candidates = [case for case in cases if len(list(case.iter_markers("slow"))) == 1]
    if not candidates:
        return
    mark = candidates[0].get_closest_marker("slow")
    n_quick = min(mark.kwargs.get("quick_cases", 0), len(candidates))
    for position in np.linspace(0, len(candidates) - 1, n_quick):
        candidates[round(position)].own_markers.remove(mark)


def _limit_ci_cases(cases: list[pytest.Item]) -> None:
    candidates = [case for case in cases if _has(case, "slow") and not _has(case, "exhaustive")]
    if not candidates:
        return
    has_quick_case = not all(_has(case, "slow") for case in cases)
    default = 0 if has_quick_case else 1
    n_in_ci = candidates[0].get_closest_marker("slow").kwargs.get("ci_cases", default)
    for case in _scramble(candidates)[n_in_ci:]:
        case.add_marker("exhaustive")


def _reduce_product(cases: list[pytest.Item], strength: int) -> None:
    """Keep the quick cases, and greedily those that cover the most new combinations of values."""
    combinations = {
        case: set(itertools.combinations(_identify_values(case), strength))
        for case in _scramble(cases)
    }
    if not all(combinations.values()):
        raise pytest.UsageError(f"{cases[0].nodeid} has too few `parametrize` marks for a product")
    kept = {case for case in cases if not _has(case, "slow")}
    covered = set().union(*(combinations[case] for case in kept))
    for n_new in range(max(map(len, combinations.values()), default=0), 0, -1):
        for case, own in combinations.items():
            if len(own - covered) == n_new:
                kept.add(case)
                covered |= own
    for case in set(cases) - kept:
        case.add_marker("soak")


def _identify_values(case: pytest.Item) -> list[Hashable]:
    """Tell which value a case has from each `parametrize` mark and each parametrized fixture."""
    identities = {name: id(value) for name, value in case.callspec.params.items()}
    values = []
    for mark in case.iter_markers("parametrize"):
        names = mark.args[0].split(",") if isinstance(mark.args[0], str) else mark.args[0]
        values.append(tuple((name, identities.pop(name.strip())) for name in names))
    return [*values, *identities.items()]


def _scramble(cases: list[pytest.Item]) -> list[pytest.Item]:
    """Put cases in a fixed order that does not favor the first value of each parameter."""
    return sorted(cases, key=lambda case: hashlib.sha256(case.name.encode()).digest())
