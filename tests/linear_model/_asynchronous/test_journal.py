"""A journal is followed, or refused by name before the training."""

from __future__ import annotations

import os

import numpy as np
import pytest

from dask_dml.errors import IncompatibleError
from dask_dml.linear_model._asynchronous.incremental_newton import read_journal, write_journal

ROWS = (5, 5, 3)
ENTRIES = np.array([[0, 0], [2, 1], [1, 0], [1, 3]], np.uint32)


@pytest.fixture
def path(tmp_path):
    write_journal(tmp_path / "fit.journal", ROWS, ENTRIES)
    return tmp_path / "fit.journal"


def test_a_journal_comes_back(path):
    np.testing.assert_array_equal(read_journal(path, ROWS), ENTRIES)
    assert [each.name for each in path.parent.iterdir()] == ["fit.journal"]


def test_every_flipped_bit_and_every_cut_is_refused(path):
    content = path.read_bytes()
    for position in range(len(content)):
        flipped = bytearray(content)
        flipped[position] ^= 1 << position % 8
        for damaged in (flipped, content[:position]):
            path.write_bytes(damaged)
            with pytest.raises(IncompatibleError, match=r"fit\.journal.* journal"):
                read_journal(path, ROWS)


def test_other_blocks_are_refused(path):
    with pytest.raises(IncompatibleError, match="different row chunks"):
        read_journal(path, (5, 4, 4))


@pytest.mark.parametrize("content", [b"", b"09:00 started\n", bytes(range(100)), b"\x93NUMPY"])
def test_a_file_that_is_no_journal_is_named_and_stays(path, content):
    path.write_bytes(content)
    with pytest.raises(IncompatibleError, match=r"fit\.journal'\) is not a journal file"):
        read_journal(path, ROWS)
    assert path.read_bytes() == content


def test_a_place_that_cannot_be_written_is_refused_at_once(path, monkeypatch):
    folder = path.parent
    (folder / "a").mkdir()
    os.mkfifo(folder / "pipe")
    for wrong in ("no/fit.journal", "a", "fit.journal/b", "x" * 300, "pipe"):
        with pytest.raises(IncompatibleError, match=r"Runtime\(journal='.*ive (a|the) path"):
            read_journal(folder / wrong, ROWS)

    def refuse(**_):
        raise PermissionError("no rights")

    monkeypatch.setattr(
        "dask_dml.linear_model._asynchronous.incremental_newton.TemporaryFile", refuse
    )
    with pytest.raises(IncompatibleError, match=r"no rights.* that is writable"):
        read_journal(folder / "new.journal", ROWS)


def test_a_journal_that_cannot_be_written_in_the_end_costs_no_model(tmp_path):
    with pytest.warns(RuntimeWarning, match="The model is complete"):
        write_journal(tmp_path / "gone" / "fit.journal", ROWS, ENTRIES)
