"""Tests that measure memory have a process of their own, and fail like any other."""

import multiprocessing
import warnings

import pytest


@pytest.mark.fresh_process
def test_a_marked_test_has_its_arguments_in_another_process(tmp_path):
    assert multiprocessing.parent_process() is not None
    assert tmp_path.is_dir()


@pytest.mark.fresh_process
@pytest.mark.xfail(raises=UserWarning, reason="shows that the filters and errors cross over")
def test_a_warning_fails_a_marked_test():
    warnings.warn("unexpected", stacklevel=1)
