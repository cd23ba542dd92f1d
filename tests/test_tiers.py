"""The plugin that divides the cases between `make test` and CI leaves none out for good."""

import pytest
from support import tiers

pytest_plugins = ["pytester"]

SUITE = """
import pytest

def test_quick(): pass

@pytest.mark.slow(quick_cases=2)
@pytest.mark.parametrize("n", [*range(5), pytest.param(5, marks=pytest.mark.slow)])
def test_grid(n): pass

@pytest.mark.slow(ci_cases=2)
@pytest.mark.parametrize("n", range(3))
def test_costly(n): pass

@pytest.mark.exhaustive
def test_long(): pass
"""


@pytest.fixture
def collect(pytester, monkeypatch):
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    pytester.makeini("[pytest]\nmarkers =\n slow\n exhaustive")
    pytester.makepyfile(SUITE)

    def collect(*options):
        # The plugin "unraisableexception" would collect the garbage of the whole suite each time.
        run = pytester.inline_run("--co", "-p", "no:unraisableexception", *options, plugins=[tiers])
        return {case.name for case in run.getcall("pytest_collection_finish").session.items}

    return collect


def test_make_test_runs_the_unmarked_tests_and_the_quick_cases(collect):
    assert collect("-m", "not slow") == {"test_quick", "test_grid[0]", "test_grid[4]"}


def test_a_seed_repeats_its_sample_and_is_printed(collect, capsys):
    sample = collect("-m", "slow and not exhaustive", "--sample-seed=abc")
    assert sorted(name.partition("[")[0] for name in sample) == [
        "test_costly",
        "test_costly",
        "test_grid",
    ]
    assert collect("-m", "slow and not exhaustive", "--sample-seed=abc") == sample
    assert "SEED=abc" in capsys.readouterr().out


@pytest.mark.slow
def test_every_case_is_in_the_sample_of_some_seed(collect, monkeypatch):
    monkeypatch.setattr(tiers, "EXHAUSTIVE_TEST_PROBABILITY", 0.5)
    samples = [collect(f"--sample-seed={seed}") for seed in range(12)]
    assert set().union(*samples) == collect()
    assert "test_long" not in set.intersection(*samples)
