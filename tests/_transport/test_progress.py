"""The board merges the reports of peers whose clocks differ."""

from __future__ import annotations

from dask_dml._transport.progress import Heartbeat, ProgressBoard, Sweep


def make_heartbeat(worker, sent_s, ends_s):
    return Heartbeat(
        address=worker,
        worker=worker,
        sent_s=sent_s,
        steps=1.0,
        is_computing=False,
        busy_s=2.0,
        nbytes=80,
        sweeps=[Sweep(number, 0.5, number + 1.0, end_s) for number, end_s in enumerate(ends_s)],
    )


def test_sweeps_count_once_and_keep_their_times_when_another_peer_takes_over():
    board = ProgressBoard(iter([50.0, 54.0, 58.0]).__next__)
    board.record(make_heartbeat("first", sent_s=1_004.0, ends_s=[1_001.0, 1_003.0]))
    board.remove_worker("first")
    board.record(make_heartbeat("second", sent_s=18.0, ends_s=[16.0, 16.0, 17.0]))
    status = board.get_status(first_sweep=1, n_blocks=2)
    assert [(sweep.number, sweep.ended_s) for sweep in status.sweeps] == [(1, 3.0), (2, 7.0)]
    assert status.busy_fractions == {"second": 0.25}
    assert status.bytes_per_s == 10.0


def test_reports_go_on_when_training_starts_again():
    board = ProgressBoard(lambda: 0.0)
    board.record(make_heartbeat("first", sent_s=0.0, ends_s=[0.0] * 500))
    board.remove_worker("first")
    for n_sweeps in (1, 3, 3):
        board.record(make_heartbeat("second", sent_s=0.0, ends_s=[0.0] * n_sweeps))
    status = board.get_status(first_sweep=499, n_blocks=2)
    assert [sweep.number for sweep in status.sweeps] == [499, 1, 2]
