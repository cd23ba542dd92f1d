"""Makes a small fit last as long as a test needs, on any machine and with little CPU time.

Workers preload this file. A callback would not do, since a job's callbacks run in the client.
"""

from __future__ import annotations

import os
import time
from dataclasses import dataclass
from pathlib import Path

from dask_dml._engine import loop

FOLDER_VARIABLE = "DML_TEST_PACING"
ROUND_S = 1.0


class Pacer:
    """Records the rounds of a fit, and slows them down until it is released."""

    def __init__(self, folder: Path) -> None:
        self._rounds = folder / "rounds.txt"
        self._released = folder / "released"
        self._rounds.touch()

    def __call__(self, event: loop.Event) -> None:
        if isinstance(event, loop.RoundEnded):
            with self._rounds.open("a") as file:
                file.write(f"{event.round} {time.time()}\n")
            if not self._released.exists():
                time.sleep(ROUND_S)

    def release(self) -> None:
        self._released.touch()

    def read_rounds(self) -> list[Round]:
        rows = map(str.split, self._rounds.read_text().splitlines())
        return [Round(int(number), float(ended_s)) for number, ended_s in rows]


@dataclass(frozen=True)
class Round:
    number: int
    ended_s: float


def dask_setup(worker) -> None:
    pacer = Pacer(Path(os.environ[FOLDER_VARIABLE]))
    combine = loop.combine_callbacks

    def combine_with_pacer(callbacks):
        return combine([*callbacks, pacer])

    loop.combine_callbacks = combine_with_pacer
