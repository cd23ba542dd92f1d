"""Exact minimisation in which no block of rows waits for another.

Each block has a quadratic model of its loss: its last gradient, the point where that was taken, and
a curvature. The minimum of all models and the penalty is the next point. When a block reports a new
gradient, its model changes and the minimum moves. At the optimum nothing moves any more, so the
result is that of a fit in step, however old some of the gradients were.

A journal keeps the order in which gradients arrived, which determines every bit of the result.

See Mokhtari, Eisen & Ribeiro 2018 (IQN); Soori et al. 2020 (DAve-QN).
"""

from __future__ import annotations

import warnings
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from os import PathLike
from pathlib import Path
from tempfile import TemporaryFile
from typing import Any
from zlib import crc32

import numpy as np
import scipy.linalg
from numpy.typing import ArrayLike, NDArray

from dask_dml._asynchronous.membership import Answerer, OnBlock, Program, Registration
from dask_dml._asynchronous.parameter_server import ServerHost, ServerLink, ServerState
from dask_dml._asynchronous.transport.message import Message
from dask_dml._engine.data_summary import TARGET
from dask_dml._engine.query import Block
from dask_dml._utils.paths import written_beside
from dask_dml._utils.typing import Array
from dask_dml.errors import IncompatibleError
from dask_dml.linear_model._objective.block_sums import block_statistics
from dask_dml.linear_model._objective.problem import Evaluation, Problem
from dask_dml.linear_model._objective.request import Ask

# One entry for each report: the block, and how many reports had arrived since the point of its
# gradient was chosen. Shape (number of reports, 2).
Journal = NDArray[np.uint32]

# The fit ends when all blocks together expect to lower the objective by this share of `tol`. The
# certificate that follows bounds the gap by a few times what is left.
_CLOSER = 0.01
# The fit also ends after so many reports of each block. The rounds in step that follow go on.
_MOST_REPORTS = 200
# A block's loss is huge if it is this many times larger than the objective at the start.
_HUGE = 100.0
# Steps went too far if the expected decrease has grown by this factor, to more than this share of
# the losses. It is an estimate, which near the optimum also grows if all goes well.
_GROWTH = 100.0
_MATTERS = 0.01
_SHORTEST = 1e-4  # steps are taken back and shortened to this share of their length at most
# Corrections of the inverse before it is computed anew, which removes their rounding errors.
_CORRECTIONS = 200
_RIDGE = 1e-10  # added to the diagonal of Hessians, as a share of the mean curvature


@dataclass(frozen=True, eq=False)
class AsynchronousFit:
    """All that the members of an asynchronous fit know from the start."""

    problem: Problem
    point: Array  # where the fit starts, shape (d,)
    value: float  # the objective there
    gradients: Array  # gradients of the blocks' losses there, shape (n_blocks, d)
    hessian: Array  # the objective's there, from a sample of each block's rows, shape (d, d)
    sample_share: float  # share of the rows in these samples
    tol: float  # relative gap to reach
    staleness: int | None = None  # reports that a block may be ahead of the slowest; None: no limit
    journal: Journal | None = None  # order of arrivals to follow

    def programs(self, registration: Registration) -> tuple[Answerer, Program[Message]]:
        journal = self.journal
        state = AsynchronousState(self) if journal is None else ReplayedState(self, journal)
        return ServerHost(registration, state).handle, self._train(registration)

    def _train(self, registration: Registration) -> Program[Message]:
        """Report gradients of the member's blocks to the server until the fit is over."""
        yield from registration.join()
        link = ServerLink(registration)
        models: dict[int, BlockModel] = {}
        # The objective at the start may be 0 by chance, so the number of rows counts too.
        huge = _HUGE * (abs(self.value) + self.problem.multiplier * self.problem.survey.weight)
        joined_as = registration.number
        answer = yield from link.call("next", {}, {})
        while answer.kind != "finished":
            values, point = answer.values, np.array(answer.arrays["point"])
            block = values["block"]
            if joined_as != registration.number:  # others had the blocks in between
                models, joined_as = {}, registration.number
            if block not in models or models[block].number != values["number"]:
                models[block] = yield from self._new_model(block)
            if models[block].number != values["number"]:
                # Another member had the block before, or the server has an older state.
                known = yield from link.call("describe", {"block": block}, {})
                if known.kind != "model":
                    answer = known
                    continue
                models[block].restore(known.values["number"], **known.arrays)
            found = yield OnBlock(block, BlockEvaluation(self.problem, Ask(point, 1)))
            loss, gradient = found.value, found.gradient
            if not (np.all(np.isfinite(gradient)) and loss <= huge):
                loss, gradient = np.inf, np.empty(0)
            arrays = models[block].update(point, gradient)
            report = {**values, "number": models[block].number, "loss": loss}
            report["checksum"] = crc32(point.data)
            answer = yield from link.call("update", report, arrays)
        return answer

    def _new_model(self, block: int) -> Program[BlockModel]:
        """Model a block by its derivatives at the start, from the sample that `hessian` is from."""
        ask = Ask(self.point, 2, self.sample_share)
        found = yield OnBlock(block, BlockEvaluation(self.problem, ask))
        n_blocks, d = self.gradients.shape
        hessian = found.hessian + choose_ridge(self.hessian) / n_blocks * np.eye(d)
        return BlockModel(hessian, self.point, self.gradients[block])


class AsynchronousState(ServerState):
    """State of the parameter server in an asynchronous fit."""

    def __init__(self, fit: AsynchronousFit) -> None:
        n_blocks, d = fit.gradients.shape
        super().__init__(n_blocks, fit.staleness)
        self._fit = fit
        hessian = fit.hessian + choose_ridge(fit.hessian) * np.eye(d)
        self._model = ObjectiveModel(hessian, fit.problem.convexity * fit.point, -fit.gradients)
        # A report's block, and the number of reports since its point was chosen.
        self._journal = np.empty((0, 2), np.uint32)
        # The last points that a report may still be about. Each report leads to a new one.
        self._points = (fit.point + self._model.minimum())[np.newaxis]
        self._arrived = np.zeros(n_blocks, int)  # version after each block's last report
        # Each block's last gradient, where it was taken, and the corrections of its Hessian.
        self._losses = np.zeros(n_blocks)
        self._gradients = fit.gradients.copy()
        self._places = np.tile(fit.point, (n_blocks, 1))
        self._corrections = np.empty((n_blocks, 0, 2, d))
        # The point from which steps start, and the reports of each block when they did.
        self._start = fit.point
        self._start_numbers = self._numbers.copy()
        self._step = 1.0  # length of the steps, where 1 is a full one
        self._least = self._expected_decrease(self._points[-1])  # of all sweeps
        self._is_back = False  # whether blocks report from the start again
        self._n_back = 0  # how often they did
        self._has_converged = False
        # Objective after each sweep, whose losses come from different points.
        self._objectives = np.empty(0)

    @property
    def _version(self) -> int:
        """Version of the present point: the number of reports before it."""
        return len(self._journal)

    def _parts(self) -> tuple[object, ...]:
        return self, self._model

    def _take_report(self, message: Message) -> bool:
        values, age = message.values, self._version - message.values["version"]
        is_next = values["number"] == self._numbers[values["block"]] + 1
        if not (is_next and 0 <= age < len(self._points)):
            return False
        if values["checksum"] != crc32(self._points[-1 - age].data):
            return False  # another host chose this point, which has lost some reports since
        self._apply(message)
        return True

    def _apply(self, message: Message) -> None:
        values, arrays = message.values, message.arrays
        block, age = values["block"], self._version - values["version"]
        self._losses[block] = values["loss"]
        if "linear" in arrays:
            self._model.add(block, arrays)
            self._gradients[block], self._places[block] = arrays["gradient"], self._points[-1 - age]
        number = self._numbers[block]
        if number == self._corrections.shape[1]:
            self._corrections = np.pad(self._corrections, ((0, 0), (0, 1), (0, 0), (0, 0)))
        if "added" in arrays:
            self._corrections[block, number] = arrays["added"], arrays["removed"]
        self._numbers[block] += 1
        self._journal = np.vstack([self._journal, np.array([[block, age]], np.uint32)])
        self._arrived[block] = self._version
        point = self._next_point()
        n_needed = self._version + 1 - self._first_needed()
        self._points = np.vstack([self._points, point])[-n_needed:]
        if self._is_over():
            self.result = Message(
                "finished",
                {"passes": self._version / len(self._numbers), "n_back": self._n_back},
                {"point": point, "journal": self._journal, "objectives": self._objectives},
            )

    def _next_point(self) -> Array:
        """Choose the next point, after a look back at the end of each sweep over all blocks."""
        minimum = self._fit.point + self._model.minimum()
        if np.all(self._numbers > self._start_numbers):
            self._end_sweep(minimum)
        if self._is_back:
            return self._start
        if self._step < 1.0:
            return self._start + self._step * (minimum - self._start)
        return minimum

    def _end_sweep(self, minimum: Array) -> None:
        """Adapt the length of steps, and find out whether the fit has converged."""
        expected = self._expected_decrease(minimum)
        loss = float(self._losses.sum())
        penalty = 0.5 * float(self._fit.problem.convexity @ self._start**2)
        self._objectives = np.append(self._objectives, loss + penalty)
        self._start_numbers = self._numbers.copy()
        was_back = self._is_back
        has_grown = expected > max(_GROWTH * self._least, _MATTERS * abs(loss))
        self._is_back = not np.isfinite(loss) or (has_grown and not was_back)
        if self._is_back:
            self._n_back += 1
            self._step *= 0.25
            if self._step < _SHORTEST:
                # This does not help. Rounds in step from the first point say what is wrong.
                self._start, self._has_converged = self._fit.point, True
            return
        if not was_back:
            self._start = self._points[-1]
            self._step = min(2.0 * self._step, 1.0)
        # The next sweep should lower the objective by less, at the same rate as this one.
        left = expected**2 / self._least if expected < self._least else expected
        self._least = expected if was_back else min(expected, self._least)
        self._has_converged = left <= _CLOSER * self._fit.tol * abs(loss)

    def _expected_decrease(self, minimum: Array) -> float:
        """Return by how much the model expects to fall from where the steps start."""
        moved = minimum - self._start
        return 0.5 * float(moved @ self._model.hessian @ moved)

    def _first_needed(self) -> int:
        """Return the first version whose point may still be asked for."""
        return int(self._arrived.min())

    def _is_over(self) -> bool:
        """Whether a sweep would have changed next to nothing, or there were too many."""
        return self._has_converged or int(self._numbers.min()) >= _MOST_REPORTS

    def _next_version(self, block: int) -> int:
        """Return the version of the point for the next report of a block."""
        return self._version

    def _next_task(self, member: int) -> Message:
        block, _ = self._choose(member)
        version = self._next_version(block)
        values = {"block": block, "number": int(self._numbers[block]), "version": version}
        return Message("evaluate", values, {"point": self._points[version - self._version - 1]})

    def answer(self, message: Message) -> Message:
        if message.kind != "describe":
            return super().answer(message)
        # This member takes the block over from another one.
        block = message.values["block"]
        number = int(self._numbers[block])
        arrays = {
            "point": self._places[block],
            "gradient": self._gradients[block],
            "corrections": self._corrections[block, :number],
        }
        return Message("model", {"number": number}, arrays)


class ReplayedState(AsynchronousState):
    """State of a fit that follows a journal: reports wait until it is their turn."""

    def __init__(self, fit: AsynchronousFit, journal: Journal) -> None:
        super().__init__(fit)
        self._blocks = journal[:, 0].astype(int)
        self._versions = np.arange(len(journal)) - journal[:, 1]
        # Reports by their turn. Members make them again for a host that has not received them.
        self._early: list[Message | None] = [None] * len(journal)

    def _apply(self, message: Message) -> None:
        due = self._blocks[self._version :] == message.values["block"]
        self._early[self._version + int(due.argmax())] = message
        while self.result is None and (next_one := self._early[self._version]) is not None:
            self._early[self._version] = None
            super()._apply(next_one)

    def _first_needed(self) -> int:
        return int(self._versions[self._version :].min(initial=self._version))

    def _is_over(self) -> bool:
        return self._version == len(self._blocks)

    def _choose(self, member: int) -> tuple[int, bool]:
        turn = self._next_turn(np.flatnonzero(self._owners == member))
        return int(self._blocks[turn]), turn >= 0 and self._versions[turn] <= self._version

    def _next_version(self, block: int) -> int:
        return int(self._versions[self._next_turn([block])])

    def _next_turn(self, blocks: ArrayLike) -> int:
        """Return the next turn of some blocks without a report; -1 if there is none."""
        turns = self._version + np.flatnonzero(np.isin(self._blocks[self._version :], blocks))
        return next((turn for turn in turns.tolist() if self._early[turn] is None), -1)


# -- quadratic models -----------------------------------------------------------------------------


@dataclass(frozen=True, slots=True, eq=False)
class BlockEvaluation:
    """Computes the loss of one block and its derivatives, without the penalty."""

    problem: Problem
    ask: Ask

    def __call__(self, block: Block) -> Evaluation:
        request = self.problem.request(self.ask)
        target, weight, _ = block.kept[TARGET]
        return self.problem.losses(block_statistics(request, block.X, target, weight))


def choose_ridge(hessian: Array) -> float:
    """Choose what to add to the diagonal of a Hessian, since equal columns make it singular."""
    return _RIDGE * float(np.trace(hessian)) / len(hessian)


class BlockModel:
    """Quadratic model of the loss of one block, which its member keeps.

    ``hessian`` is an estimate where the fit starts, and is changed in place.
    """

    def __init__(self, hessian: Array, start: Array, gradient: Array) -> None:
        self.number = 0  # reports so far
        self._hessian, self._start = hessian, start
        self._point, self._gradient = start, gradient

    def restore(self, number: int, point: Array, gradient: Array, corrections: Array) -> None:
        """Continue the model of a member that is gone."""
        self.number, self._point, self._gradient = number, point, gradient
        for added, removed in corrections:
            self._correct(added, removed)

    def update(self, point: Array, gradient: Array) -> dict[str, Array]:
        """Take the gradient at a new point, which is empty if the loss is huge there.

        Returns the arrays of the report.
        """
        self.number += 1
        if not len(gradient):
            return {}
        arrays = {"gradient": gradient}
        moved, change = point - self._point, gradient - self._gradient
        expected = self._hessian @ moved
        curvature, expected_curvature = float(moved @ change), float(moved @ expected)
        size = float(np.linalg.norm(moved) * np.linalg.norm(change))
        # A loss without curvature along the step, or a step of length zero, corrects nothing.
        if curvature > 1e-12 * size and expected_curvature > 0.0:
            arrays["added"] = change / curvature**0.5
            arrays["removed"] = expected / expected_curvature**0.5
            self._correct(arrays["added"], arrays["removed"])
        self._point, self._gradient = point, gradient
        return arrays | {"linear": self._hessian @ (point - self._start) - gradient}

    def _correct(self, added: Array, removed: Array) -> None:
        self._hessian += np.outer(added, added) - np.outer(removed, removed)


class ObjectiveModel:
    """Sum of the penalty and the models of all blocks, which the server keeps.

    Its coordinates are the distances from the start of the fit. A block corrects its Hessian along
    two directions (BFGS) and sends these with its gradient. So this Hessian is corrected by a few
    vectors, and no matrix ever travels.

    - ``hessian``, shape (d, d): sum of the Hessians; changed in place.
    - ``penalty``, shape (d,): gradient of the penalty at the start.
    - ``linear``, shape (n_blocks, d): linear terms of the blocks' models: their gradients are
      ``hessian @ x - linear``.
    """

    def __init__(self, hessian: Array, penalty: Array, linear: Array) -> None:
        self.hessian, self.linear = hessian, linear
        self._penalty = penalty
        self._total = self._inverse = np.empty(0)
        self._n_corrections = 0
        self._invert()

    def add(self, block: int, arrays: Mapping[str, NDArray[Any]]) -> None:
        """Replace a block's model."""
        self._total = self._total + (arrays["linear"] - self.linear[block])
        self.linear[block] = arrays["linear"]
        if "added" in arrays:
            self._correct(arrays["added"], 1.0)
            self._correct(arrays["removed"], -1.0)
            self._n_corrections += 1
        if self._n_corrections == _CORRECTIONS:
            self._invert()

    def _correct(self, vector: Array, sign: float) -> None:
        """Add ``sign * vector vector^T``, and correct the inverse (Sherman & Morrison)."""
        self.hessian += sign * np.outer(vector, vector)
        solved = self._inverse @ vector
        self._inverse -= np.outer(solved, solved) * (sign / (1.0 + sign * float(vector @ solved)))

    def _invert(self) -> None:
        """Compute inverse and total anew, which removes rounding errors of the corrections."""
        factor, one = scipy.linalg.cho_factor(self.hessian, lower=True), np.eye(len(self.hessian))
        # In the order in which a replica gets it: products of the other order have other bits.
        self._inverse = np.ascontiguousarray(scipy.linalg.cho_solve(factor, one))
        self._total = self.linear.sum(axis=0) - self._penalty
        self._n_corrections = 0

    def minimum(self) -> Array:
        """Return the point where the model is least."""
        point = self._inverse @ self._total
        # One step of refinement makes up for the rounding of the corrected inverse.
        return np.asarray(point + self._inverse @ (self._total - self.hessian @ point))


# -- the journal ----------------------------------------------------------------------------------

# The file begins with this line. The entries follow, after one that describes the blocks of rows,
# and then a checksum of them all. Its numbers are little-endian, of 32 bits.
_TITLE = b"journal of dask_dml\n"


def read_journal(path: str | PathLike[str] | None, row_chunks: Sequence[int]) -> Journal | None:
    """Read the order of arrivals of an earlier fit, or find out if a new file can be written."""
    if path is None:
        return None
    file, argument = Path(path), f"Runtime(journal={str(path)!r})"
    try:
        if not file.exists():
            with TemporaryFile(dir=file.resolve().parent):
                return None
        if not file.is_file():
            raise IncompatibleError(f"{argument} is not a file: give the path of a file")
        with file.open("rb") as opened:
            is_journal = opened.read(len(_TITLE)) == _TITLE
            content = opened.read() if is_journal else b""
    except OSError as error:
        raise IncompatibleError(
            f"{argument} cannot be used: {error}. Give a file in a folder that exists, and where "
            "you may write"
        ) from error
    entries, checksum = content[:-4], content[-4:]
    if not is_journal:
        problem = "is a file that is no journal, and is not overwritten: give another path"
    elif len(entries) % 8 or checksum != crc32(entries).to_bytes(4, "little"):
        problem = "is a damaged journal: restore a copy, or remove it to begin a new one"
    elif entries[:8] != _signature(row_chunks).astype("<u4").tobytes():
        problem = (
            "belongs to a fit with other blocks of rows: remove the file to begin a new journal, "
            "or fit the data that it was written for"
        )
    else:
        return np.frombuffer(entries[8:], "<u4").reshape(-1, 2).astype(np.uint32)
    raise IncompatibleError(f"{argument} {problem}")


def write_journal(path: str | PathLike[str], row_chunks: Sequence[int], journal: Journal) -> None:
    """Write the order of arrivals of a fit, whose model is not lost if this fails."""
    content = np.vstack([_signature(row_chunks), journal]).astype("<u4").tobytes()
    try:
        with written_beside(Path(path)) as draft:
            draft.write_bytes(_TITLE + content + crc32(content).to_bytes(4, "little"))
    except OSError as error:
        warnings.warn(
            f"Runtime(journal={str(path)!r}) could not be written ({error}). The model is complete "
            "without it",
            RuntimeWarning,
            stacklevel=2,
        )


def _signature(row_chunks: Sequence[int]) -> Journal:
    """Return an entry that tells the blocks of one fit from those of another."""
    digest = crc32(np.array(row_chunks, np.int64).tobytes())
    return np.array([len(row_chunks), digest], np.uint32)
