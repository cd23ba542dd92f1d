"""The plugin that keeps `make test` short."""

from support import speed

pytest_plugins = ["pytester"]


def test_a_long_test_fails_unless_it_is_marked(pytester, monkeypatch):
    monkeypatch.setattr(speed, "MAX_CPU_S", -1.0)
    pytester.makeini("[pytest]\nmarkers = slow")
    pytester.makepyfile("import pytest\ndef test_a(): pass\n@pytest.mark.slow\ndef test_b(): pass")
    result = pytester.runpytest_inprocess("-p", "no:cacheprovider", plugins=[speed])
    monkeypatch.undo()
    result.assert_outcomes(failed=1, passed=1)
    result.stdout.fnmatch_lines(["*mark it with @pytest.mark.slow*"])
