"""The plugin that divides the cases among the tiers."""

import itertools

import pytest

from support import tiers

pytest_plugins = ["pytester"]

SUITE = """
def test_quick(): pass

@mark.slow(quick_cases=2)
@mark.parametrize("n", [*range(5), param(5, marks=mark.slow)])
def test_grid(n): pass

@mark.slow
@mark.parametrize("n", range(3))
def test_slow(n): pass

@mark.slow(ci_cases=2)
@mark.parametrize("n", range(3))
def test_vital(n): pass

@mark.exhaustive
@mark.parametrize("n", [1, param(1000, marks=mark.soak)])
def test_long(n): pass
"""
PRODUCT = """
@fixture(params="xyz")
def moment(): pass

@mark.{}
@mark.slow(quick_cases=1)
@mark.parametrize("route", range(9))
@mark.parametrize(("fault", "options"), [(fault, []) for fault in "abcde"], ids=[*"abcde"])
def test_product(route, fault, options, moment): pass
"""


@pytest.fixture
def collect(pytester, monkeypatch, pytestconfig):
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    pytester.makeini("\n ".join(["[pytest]\nmarkers =", *pytestconfig.getini("markers")]))

    def collect(source, *options, status=pytest.ExitCode.OK):
        pytester.makepyfile(f"from pytest import fixture, mark, param\n{source}")
        # The plugin "unraisableexception" would collect the garbage of the whole suite each time.
        run = pytester.inline_run("--co", "-p", "no:unraisableexception", *options, plugins=[tiers])
        assert run.ret == status
        return {case.name for case in run.getcall("pytest_collection_finish").session.items}

    return collect


def test_each_tier_is_a_part_of_the_next(collect):
    quick = collect(SUITE, "-m", "not slow")
    ci = collect(SUITE, "-m", "not exhaustive")
    whole = collect(SUITE)
    soak = collect(SUITE, "--soak")
    assert quick < ci < whole < soak
    assert quick == {"test_quick", "test_grid[0]", "test_grid[4]"}
    added = sorted(name.partition("[")[0] for name in ci - quick)
    assert added == ["test_slow", "test_vital", "test_vital"]
    assert soak - whole == {"test_long[1000]"}


@pytest.mark.parametrize(
    ("mark", "strength", "max_cases"), [("each_value", 1, 9), ("pairwise", 2, 50)]
)
def test_a_few_fixed_cases_cover_a_product(collect, mark, strength, max_cases):
    def list_combinations(names):
        return {
            both for name in names for both in itertools.combinations(name.split("-"), strength)
        }

    source = PRODUCT.format(mark)
    reduced = collect(source)
    full = collect(source, "--soak")
    assert len(full) == 9 * 5 * 3
    assert len(reduced) <= max_cases
    assert list_combinations(reduced) == list_combinations(full)
    assert collect(source, "-m", "not slow") < reduced == collect(source)


def test_no_test_may_leave_test_all_as_a_whole(collect, capsys):
    collect("@mark.soak\ndef test_hidden(): pass", status=pytest.ExitCode.USAGE_ERROR)
    assert "test_hidden has only soak cases" in capsys.readouterr().err
