"""Our fits in turns with those of other programs, each in a process of its own."""

from __future__ import annotations

import json
import math
import os
import queue
import signal
import statistics
import subprocess
import tempfile
import threading
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Self

import numpy as np
import scipy.sparse
from figures import Contender, Figure, Part, say
from growth import seconds_of
from peers import choose_estimator, read_features
from works import GAP, Array, Target, Work, objective

from dask_dml import linear_model
from dask_dml._math.matrix.categorical import CategoricalBlock
from dask_dml._math.matrix.operations import stack_rows

# A program may take so long to read the data and to fit a few rows.
READY_S = 60.0
# A fit is stopped after twice the time of the fastest program, within these limits.
LIMITS_S = (20.0, 150.0)
LIMIT_TIMES = 2.0
# A gap at which a program counts as having solved the problem at all.
SOLVED_GAP = 1e-4
# Turns are taken until there are so many, or they have taken so long.
TURNS = 5
TURNS_S = 10.0


class PeerError(Exception):
    """A program did not fit. `stopped_s` is the time after which its fit was stopped, if so."""

    def __init__(self, reason: str, stopped_s: float = math.inf) -> None:
        super().__init__(reason)
        self.stopped_s = stopped_s


class PeerProcess:
    """Another program, at work in a process group of its own."""

    def __init__(self, python: str, folder: Path, peer: str) -> None:
        # It must not find our package, and its BLAS uses as many threads as it likes.
        hidden = ("PYTHONPATH", "OPENBLAS")
        with (folder / "peer.log").open("ab") as log:
            self._process = subprocess.Popen(
                [python, str(Path(__file__).with_name("peers.py")), str(folder), peer],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=log,
                text=True,
                start_new_session=True,
                env={name: v for name, v in os.environ.items() if not name.startswith(hidden)},
            )
        self._answers: queue.Queue[str] = queue.Queue()
        threading.Thread(target=self._listen, daemon=True).start()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        os.killpg(self._process.pid, signal.SIGKILL)
        self._process.wait()

    def _listen(self) -> None:
        for line in self._process.stdout or ():
            self._answers.put(line)
        self._answers.put("")

    def _answer(self, limit_s: float, doing: str) -> dict[str, Any]:
        line = self._answers.get(timeout=limit_s)
        if not line:
            raise PeerError(f"its process died while {doing}")
        answer = json.loads(line)
        if "problem" in answer:
            raise PeerError(answer["problem"])
        return answer

    def prepare(self) -> str:
        """Wait until it has read the data, and return its release."""
        doing = "reading and warming up"
        try:
            return self._answer(READY_S, doing)["release"]
        except queue.Empty:
            raise PeerError(f"stopped after {READY_S:.0f} s of {doing}") from None

    def fit(self, limit_s: float) -> dict[str, Any]:
        """Have it fit once."""
        assert self._process.stdin is not None
        self._process.stdin.write("fit\n")
        self._process.stdin.flush()
        try:
            return self._answer(limit_s, "fitting")
        except queue.Empty:
            raise PeerError(f"stopped after {limit_s:.0f} s of fitting", limit_s) from None


@dataclass
class Turns:
    """Seconds of our fits and of another program's, in pairs, and its objective."""

    ours_s: list[float] = field(default_factory=list)
    theirs_s: list[float] = field(default_factory=list)
    remark: str = ""
    objective: float = math.inf
    stopped_s: float = math.inf

    @property
    def median_s(self) -> float:
        return statistics.median(self.theirs_s) if self.theirs_s else math.inf


class Comparison:
    """Fits of one work by all programs.

    Parameters
    ----------
    work : Work
    n_rows : int
    python : str
        Interpreter that has the other programs.
    """

    def __init__(self, work: Work, n_rows: int, python: str) -> None:
        self._work = work
        self._n_rows = n_rows
        self._python = python
        self._title = work.title.format(n_rows)
        self._turns: dict[str, Turns] = {}
        self._alone_s: list[float] = []  # our times if there is no other program

    def run(self) -> Part:
        """Measure, and return targets and results of all programs."""
        work = self._work
        with (
            tempfile.TemporaryDirectory(prefix="dml-bench-") as name,
            work.placed(work.data(self._n_rows)) as pair,
        ):
            folder = Path(name)
            X, y = _write(folder, work, pair)
            # This also warms up our program, and comes closer to the optimum than any other has to.
            exact = choose_estimator(linear_model, work.task, tol=1e-3 * GAP).fit(*pair)
            self._best = objective(work.task, X, y, exact.coef_, exact.intercept_)
            self._fit(pair)
            ours = objective(work.task, X, y, self._model.coef_, self._model.intercept_)
            self._best = min(self._best, ours)
            for peer in work.peers:
                turns = self._turns[peer] = Turns()
                try:
                    self._take_turns(turns, peer, folder, pair)
                    with np.load(folder / f"{peer}.npz") as found:
                        turns.objective = objective(work.task, X, y, **found)
                    self._best = min(self._best, turns.objective)
                except PeerError as error:
                    turns.theirs_s.clear()
                    turns.remark = str(error)
                    turns.stopped_s = error.stopped_s
                say(f"  {peer}: {turns.median_s:.3g} s, {turns.remark}")
            if not work.peers:
                self._alone_s = [self._fit(pair) for _ in range(TURNS)]
        return Part(self._figures(self._gap(ours)), self._contenders(self._gap(ours)))

    def _fit(self, pair: Any) -> float:
        self._model = choose_estimator(linear_model, self._work.task, tol=GAP)
        return seconds_of(lambda: self._model.fit(*pair))

    def _take_turns(self, turns: Turns, peer: str, folder: Path, pair: Any) -> None:
        solved_s = [t.median_s for t in self._turns.values() if self._gap(t.objective) < SOLVED_GAP]
        least_s, most_s = LIMITS_S
        limit_s = min(max(LIMIT_TIMES * min(solved_s, default=math.inf), least_s), most_s)
        with PeerProcess(self._python, folder, peer) as process:
            release = process.prepare()
            while len(turns.ours_s) < TURNS and sum(turns.ours_s + turns.theirs_s) < TURNS_S:
                turns.ours_s.append(self._fit(pair))
                found = process.fit(limit_s)
                turns.theirs_s.append(found["seconds"])
        turns.remark = f"{release}, {found['n_iter']} iterations" if found["n_iter"] else release

    def _gap(self, value: float) -> float:
        return (value - self._best) / abs(self._best)

    def _figures(self, gap: float) -> list[Figure]:
        model = self._model
        most_passes = self._work.most_passes
        figures = [self._ratio(target) for target in self._work.targets]
        detail = f"recomputed in float64; its own bound is {model.gap_:.0e}"
        figures.append(Figure(f"{self._title}, relative gap reached", gap, "", GAP, detail))
        if math.isfinite(most_passes):
            what = f"{self._title}, passes over the data"
            figures.append(Figure(what, model.n_passes_, "", most_passes, ""))
        return figures

    def _ratio(self, target: Target) -> Figure:
        """Divide our time by that of the fastest program that counts."""
        what = f"{self._title}, time over {target.over}"
        counted = {p: t for p, t in self._turns.items() if not target.peers or p in target.peers}
        solved = [
            peer
            for peer, turns in counted.items()
            if turns.theirs_s and self._gap(turns.objective) <= target.gap
        ]
        if solved:
            peer = min(solved, key=lambda peer: counted[peer].median_s)
            turns = counted[peer]
            ratios = [o / t for o, t in zip(turns.ours_s, turns.theirs_s, strict=True)]
            detail = (
                f"{statistics.median(turns.ours_s):.3g} s against {turns.median_s:.3g} s of "
                f"{peer}; ratios {', '.join(f'{ratio:.3g}' for ratio in ratios)}"
            )
            return Figure(what, statistics.median(ratios), "x", target.ratio, detail)
        peer = min(counted, key=lambda peer: counted[peer].stopped_s)
        stopped_s = counted[peer].stopped_s
        ours_s = self._median_s()
        if target.peers and math.isfinite(stopped_s):
            detail = (
                f"or less: {ours_s:.3g} s against more than {stopped_s:.3g} s of {peer}, after "
                "which it was stopped"
            )
            return Figure(what, ours_s / stopped_s, "x", target.ratio, detail)
        missing = "; ".join(f"{peer}: {turns.remark}" for peer, turns in counted.items())
        return Figure(what, math.nan, "x", target.ratio, f"no such peer ({missing})")

    def _median_s(self) -> float:
        ours_s = self._alone_s + [s for turns in self._turns.values() for s in turns.ours_s]
        return statistics.median(ours_s) if ours_s else math.nan

    def _contenders(self, gap: float) -> list[Contender]:
        model = self._model
        remark = f"{model.n_passes_:.3g} passes, {len(model.history_)} rounds"
        rows = [Contender(self._title, "**dask_dml**", self._median_s(), gap, remark)]
        for peer, turns in self._turns.items():
            found = (turns.median_s, self._gap(turns.objective)) if turns.theirs_s else (None, None)
            rows.append(Contender(self._title, peer, *found, turns.remark))
        return rows


def _write(folder: Path, work: Work, pair: Any) -> tuple[Any, Array]:
    """Write data and task for the other programs, and open the data without loading it."""
    for name, values in zip(("X", "y"), pair, strict=True):
        if hasattr(values, "numblocks"):
            # A block at a time: as a whole, all of them would come to one worker.
            blocks = values.to_delayed().ravel()
            values = stack_rows([block.compute() for block in blocks])
        if isinstance(values, CategoricalBlock):
            for part in ("numbers", "codes", "sizes"):
                np.save(folder / f"{part}.npy", getattr(values, part))
        elif scipy.sparse.issparse(values):
            scipy.sparse.save_npz(folder / f"{name}.npz", values, compressed=False)
        else:
            np.save(folder / f"{name}.npy", values)
    (folder / "task.json").write_text(json.dumps(work.task._asdict()))
    return read_features(folder), np.load(folder / "y.npy")
