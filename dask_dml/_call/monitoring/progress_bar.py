"""A progress bar for fits, in a terminal or a notebook."""

from __future__ import annotations

import logging
import math
import sys
import threading
import time
import weakref
from collections import deque
from typing import TYPE_CHECKING, TextIO

from dask_dml._call.monitoring.history import format_steps_done
from dask_dml._engine.loop import Event, FitEnded, FitStarted, RoundEnded, RunSpec, StageStarted
from dask_dml._escapes import escape_controls
from dask_dml._utils.config import DELAY_S, is_in_notebook
from dask_dml._utils.html.formats import format_count
from dask_dml._utils.threads import start_thread

if TYPE_CHECKING:
    from dask_dml._utils.compat.tqdm import Bar

# The remaining time is shown only after this fraction of the fit, as earlier estimates are poor.
_MIN_FRACTION_FOR_ETA = 0.1

# The bar is redrawn at this interval in seconds, even if no event arrives.
_TICK_S = 1.0
_STAGE_FORMAT = "{desc}: {elapsed}{postfix}"
_ROUNDS_FORMAT = "{desc}: {percentage:3.0f}%|{bar:20}| {elapsed}{postfix}"
_FIT_LOGGERS = [
    logging.getLogger(f"dask_dml.{name}")
    for name in ("_engine", "_distributed", "_transport", "_faults")
]
_DASK_LOGGERS = tuple(map(logging.getLogger, ("distributed.scheduler", "distributed.nanny")))
# These Dask warnings about lost workers are suppressed, because the fit logs a shorter version.
_REDUNDANT_WARNINGS = (
    "caused the cluster to lose already computed task",
    "workers died while trying to run it",
    "Restarting worker",
)


class ProgressBar:
    """A callback that shows the progress of a fit, on stderr or in a notebook.

    Examples
    --------
    >>> import dask_dml as dml
    >>> from dask_dml.linear_model import LogisticRegression
    >>> model = LogisticRegression(callbacks=[dml.ProgressBar()])
    >>> model = model.fit([[0.0], [1.0], [2.0], [3.0]], [0, 1, 0, 1])
    """

    _stays = True  # whether the bar is left on the screen when it is closed

    def __init__(self) -> None:
        self._bar: Bar | None = None
        # The (fraction done, time) after the first round, which is the baseline for the speed.
        self._baseline: tuple[float, float] | None = None
        self._may_stop_early = False
        self._is_in_rounds = False
        self._steps_done = ""  # such as "2 of 6", if the stage counts its steps

    def __call__(self, event: Event) -> None:
        if isinstance(event, StageStarted | FitStarted) and self._bar is None:
            self._open()
        bar = self._bar
        if bar is None:
            return
        if isinstance(event, StageStarted):
            self._show_stage(bar, event)
        elif isinstance(event, FitStarted):
            self._start(bar, event.run)
        elif isinstance(event, RoundEnded):
            self._show_round(bar, event)
        else:
            self._show_end(bar, event)
            self.close()

    def close(self) -> None:
        """Close the bar. This is also called when a fit fails."""
        if self._bar is not None:
            self._end_handler()
            self._handler.write_notices()
            self._bar.close()
            self._bar = None
            self._is_in_rounds = False

    def _open(self) -> None:
        # Use the text version of tqdm, because widgets are not preserved in saved notebooks.
        from dask_dml._utils.compat.tqdm import Bar

        bar = Bar(
            total=100.0, bar_format=_STAGE_FORMAT, delay=DELAY_S, leave=self._stays, file=_stream()
        )
        self._handler = _BarHandler(bar)
        # If `close` is never called, this finalizer stops the redraw thread and restores logging.
        self._end_handler = weakref.finalize(self, self._handler.end)
        self._bar = bar  # If Stop is pressed from here on, `close` can undo everything.
        self._handler.begin()

    def _start(self, bar: Bar, run: RunSpec) -> None:
        bar.bar_format = _ROUNDS_FORMAT
        # A private fit does not tell its size.
        size = f", {format_count(run.n_rows, 'row')}" if run.n_rows else ""
        bar.set_description_str(f"{run.solver}{size}", refresh=False)
        bar.set_postfix_str("", refresh=False)
        self._progress = _ProgressEstimator(run)
        self._baseline = None
        self._may_stop_early = False
        self._is_in_rounds = True

    def _show_stage(self, bar: Bar, event: StageStarted) -> None:
        what = escape_controls(event.what)
        if self._is_in_rounds:
            bar.set_postfix_str(what, refresh=False)
        else:
            bar.bar_format = _ROUNDS_FORMAT if event.n_total else _STAGE_FORMAT
            bar.n = 100.0 * event.n_done / max(event.n_total, 1)
            self._steps_done = format_steps_done(event)
            bar.set_postfix_str(self._steps_done, refresh=False)
            bar.set_description_str(f"{event.estimator}, {what}", refresh=False)
        _redraw(bar)

    def _show_round(self, bar: Bar, event: RoundEnded) -> None:
        fraction = self._progress.update(event)
        if 100.0 * fraction < bar.n:
            self._baseline = None
        left_s = self._estimate_left_s(fraction)
        has_validation_loss = math.isfinite(event.validation_loss)
        self._may_stop_early |= has_validation_loss  # The refit that follows has none.
        text = f"round {event.round + 1}"
        if not math.isnan(event.objective):
            text += f", objective {event.objective:.6g}"
        if has_validation_loss:
            text += f", {event.validation_loss:.6g} on the validation set"
        if fraction > _MIN_FRACTION_FOR_ETA and left_s >= 1.0:
            qualifier = "at most" if self._may_stop_early else "about"
            text += f", {qualifier} {left_s:,.0f} s left"
        bar.set_postfix_str(text, refresh=False)
        bar.update(100.0 * fraction - bar.n)

    def _estimate_left_s(self, fraction: float) -> float:
        """Extrapolate the remaining time once ``fraction`` is done, or return 0 if we cannot."""
        now_s = time.monotonic()
        # Measure the speed from the end of the first round that this bar sees. That round is
        # slowed by imports, and any rounds before it were restored from a checkpoint.
        if self._baseline is None:
            self._baseline = (fraction, now_s)
        first_fraction, first_s = self._baseline
        progress = fraction - first_fraction
        elapsed_s = now_s - first_s
        return elapsed_s * (1.0 - fraction) / progress if progress > 0.0 else 0.0

    def _show_end(self, bar: Bar, event: FitEnded) -> None:
        if not self._is_in_rounds:
            # The description is still "estimator, stage", from `_show_stage`.
            estimator, _, _stage = bar.desc.partition(",")
            bar.set_description_str(estimator, refresh=False)
            bar.bar_format = _ROUNDS_FORMAT
        text = escape_controls(event.reason)
        if math.isfinite(event.gap):
            text += f", at most {event.gap:.0e} above the optimum"
        bar.set_postfix_str(text, refresh=False)
        bar.update(100.0 - bar.n)


class DefaultBar(ProgressBar):
    """The bar of the outermost call, which the fits within that call share."""

    def __init__(self, stays: bool = True) -> None:
        super().__init__()
        self._stays = stays

    def show_inner_round(self, event: Event) -> None:
        """Show that a fit within a search advances, since one such fit may cover all its steps."""
        bar = self._bar
        is_counting_steps = self._steps_done and not self._is_in_rounds
        if bar is not None and is_counting_steps and isinstance(event, RoundEnded):
            bar.set_postfix_str(f"{self._steps_done}, round {event.round + 1}", refresh=False)
            bar.update(0)


class _ProgressEstimator:
    """Estimates the fraction of a fit that is done.

    Progress is measured on a log scale, from the initial distance to the optimum down to the
    tolerance. The distance is approximated by the last relative change in the objective, or by the
    optimality gap if that is smaller. If there is no tolerance, iterations are counted instead.
    """

    def __init__(self, run: RunSpec) -> None:
        self._run = run
        self._objective = math.nan
        self._initial_distance = 0.0
        self._fraction = 0.0
        self._n_iter = 0
        self._first_round = 0  # A refit counts its iterations anew.

    def update(self, event: RoundEnded) -> float:
        """Update the estimate after a round, and return the fraction that is done."""
        tol = self._run.tol
        if tol <= 0.0:  # There is no tolerance to approach, so count the iterations.
            is_refit = event.n_iter < self._n_iter
            self._first_round = event.round if is_refit else self._first_round
            self._n_iter = event.n_iter
            n_done = max(event.round + 1 - self._first_round, event.n_iter)
            return min(n_done / self._run.max_iter, 1.0)

        distance = self._measure_distance(event)
        if self._initial_distance == 0.0:  # not measured yet
            self._initial_distance = distance
        initial = self._initial_distance
        # The objective of a round on a subsample is not comparable with the full one.
        is_on_all_rows = event.share == 1.0
        if is_on_all_rows and 0.0 < distance < initial and tol < initial:
            # Progress from `initial` down to `tol` is measured on a logarithmic scale.
            fraction = math.log(initial / distance) / math.log(initial / tol)
            self._fraction = max(self._fraction, min(fraction, 0.99))
        return self._fraction

    def _measure_distance(self, event: RoundEnded) -> float:
        """Estimate the relative distance to the optimum, and remember the round's objective.

        The estimate is the objective's relative change, or the optimality gap if that is smaller.
        An unknown change, as in the first round, counts as 1, and so does a gap of 0. An unknown
        gap is NaN, which `min` ignores as its second argument.
        """
        change = abs(event.objective - self._objective) / max(abs(event.objective), 1e-300)
        self._objective = event.objective
        if not math.isfinite(change):
            change = 1.0
        return min(change, event.gap or 1.0)


class _BarHandler(logging.Handler):
    """Redraws a bar regularly to update its elapsed time, and prints the fit's warnings above it.

    Without this handler, the warnings would go to stderr, which a notebook displays as an error.
    Faults are logged on Dask's event loop, which must not wait for the bar's lock, so they are only
    queued there. The bar's thread has the context of the fit, from which Jupyter knows the cell.
    """

    def __init__(self, bar: Bar) -> None:
        super().__init__(logging.WARNING)
        self._bar = bar
        self._is_over = threading.Event()
        self._notices: deque[str] = deque()

    def begin(self) -> None:
        """Take over the loggers, and start the timer thread."""
        for logger in _FIT_LOGGERS:
            logger.addHandler(self)
        for logger in _DASK_LOGGERS:
            logger.addFilter(_should_log)
        start_thread(self._tick, "dml-progress")

    def end(self) -> None:
        """Stop the timer thread and restore the loggers."""
        self._is_over.set()
        for logger in _FIT_LOGGERS:
            logger.removeHandler(self)
        for logger in _DASK_LOGGERS:
            logger.removeFilter(_should_log)

    def handle(self, record: logging.LogRecord) -> bool:
        """Queue a record. Unlike the usual method, this takes no lock."""
        self._notices.append(escape_controls(record.getMessage()))
        return True

    def write_notices(self) -> None:
        with self._bar.get_lock():
            while self._notices:
                self._bar.write(self._notices.popleft(), file=_stream(), nolock=True)

    def _tick(self) -> None:
        """Redraw the bar regularly, so that its clock keeps running during long rounds."""
        pause_s = DELAY_S
        while not self._is_over.wait(pause_s):
            pause_s = _TICK_S
            self.write_notices()
            _redraw(self._bar)


def _redraw(bar: Bar) -> None:
    """Redraw a bar, unless its initial delay has not passed yet."""
    elapsed_s = bar.format_dict["elapsed"]
    if elapsed_s >= DELAY_S:
        bar.refresh()
        # tqdm prints the final newline only if it knows that the bar has been drawn.
        bar.last_print_t = bar.start_t + elapsed_s


def _should_log(record: logging.LogRecord) -> bool:
    return not any(text in record.getMessage() for text in _REDUNDANT_WARNINGS)


def _stream() -> TextIO:
    """Return the stream to draw on. Notebooks get stdout, since they show stderr as an error."""
    stream = sys.stdout if is_in_notebook() else sys.stderr
    return getattr(stream, "unescaped", stream)  # Our commands would escape the cursor's moves.
