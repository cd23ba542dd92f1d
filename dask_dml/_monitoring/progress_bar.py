"""Progress bars of fits, in a terminal or a notebook."""

from __future__ import annotations

import logging
import math
import sys
import threading
import time
import weakref
from typing import TYPE_CHECKING, Any, TextIO

from distributed.utils import is_kernel

from dask_dml._engine.loop import Event, FitStarted, RoundEnded, RunSpec, StageStarted
from dask_dml._utils.config import DELAY_S, shows_progress_bars

if TYPE_CHECKING:
    from tqdm import tqdm

# The remaining time is a guess, which is not shown before this share is done.
_TELLING_SHARE = 0.1

# Seconds after which a bar is drawn again if nothing happens.
_TICK_S = 1.0
_STAGE_FORMAT = "{desc}: {elapsed}{postfix}"
_ROUNDS_FORMAT = "{desc}: {percentage:3.0f}%|{bar:20}| {elapsed}{postfix}"
_FIT_LOGGERS = [
    logging.getLogger(f"dask_dml.{name}") for name in ("_engine", "_distributed", "_asynchronous")
]
_DASK = tuple(map(logging.getLogger, ("distributed.scheduler", "distributed.nanny")))
# Warnings of Dask about lost workers. The fit says the same in fewer words.
_KNOWN = (
    "caused the cluster to lose already computed task",
    "workers died while trying to run it",
    "Restarting worker",
)


class ProgressBar:
    """Listener that shows how far a fit is, on stderr or in the notebook.

    Examples
    --------
    >>> import dask_dml as dml
    >>> from dask_dml.linear_model import LogisticRegression
    >>> model = LogisticRegression(callbacks=[dml.ProgressBar()])
    """

    def __init__(self) -> None:
        self._bar: tqdm[Any] | None = None
        self._first: tuple[float, float] | None = None  # share and time after the first round
        self._is_in_rounds = False

    def __call__(self, event: Event) -> None:
        if isinstance(event, StageStarted | FitStarted) and self._bar is None:
            self._open()
        bar = self._bar
        if bar is None:
            return
        if isinstance(event, StageStarted):
            # Its time says nothing about that of the rounds.
            self._first = None
            if self._is_in_rounds:
                bar.set_postfix_str(event.what, refresh=False)
            else:
                bar.bar_format = _STAGE_FORMAT
                bar.set_description_str(f"{event.estimator}, {event.what}", refresh=False)
            _redraw(bar)
        elif isinstance(event, FitStarted):
            self._start(bar, event.run)
        elif isinstance(event, RoundEnded):
            share, now_s = self._course.follow(event), time.monotonic()
            # Earlier rounds may belong to another run, and the first one compiles.
            self._first = self._first or (share, now_s)
            done, passed_s = share - self._first[0], now_s - self._first[1]
            text = f"round {event.round + 1}, objective {event.objective:.6g}"
            may_stop = math.isfinite(event.held_out)
            if may_stop:
                text += f", {event.held_out:.6g} on held-out rows"
            left_s = passed_s * (1.0 - share) / done if done > 0.0 else 0.0
            if share > _TELLING_SHARE and left_s >= 1.0:
                text += f", {'at most' if may_stop else 'about'} {left_s:,.0f} s left"
            bar.set_postfix_str(text, refresh=False)
            bar.update(100.0 * share - bar.n)
        else:
            is_sure = math.isfinite(event.gap)
            sure = f", at most {event.gap:.0e} above the optimum" if is_sure else ""
            if not self._is_in_rounds:
                bar.set_description_str(bar.desc.partition(",")[0], refresh=False)
                bar.bar_format = _ROUNDS_FORMAT
            bar.set_postfix_str(f"{event.reason}{sure}", refresh=False)
            bar.update(100.0 - bar.n)
            self.close()

    def close(self) -> None:
        """End the bar, also of a fit that failed."""
        if self._bar is not None:
            self._end()
            self._bar.close()
            self._bar, self._is_in_rounds = None, False

    def _open(self) -> None:
        # Its text stays in saved notebooks, which widgets do not.
        from tqdm import tqdm

        self._bar = tqdm(total=100.0, bar_format=_STAGE_FORMAT, delay=DELAY_S, file=_stream())
        # If nobody closes this, its thread and its handler end with it.
        self._end = weakref.finalize(self, _Watch(self._bar).end)

    def _start(self, bar: tqdm[Any], run: RunSpec) -> None:
        bar.bar_format = _ROUNDS_FORMAT
        bar.set_description_str(f"{run.solver}, {run.n_rows:,} rows", refresh=False)
        bar.set_postfix_str("", refresh=False)
        self._course, self._first, self._is_in_rounds = _Course(run), None, True


def default_progress() -> list[ProgressBar]:
    """Return the progress bar that fits have by default, if somebody can see it."""
    return [ProgressBar()] if shows_progress_bars() else []


class _Course:
    """Estimates which share of a fit is done.

    That is how far the distance to the optimum has come down to the tolerance, on a logarithmic
    scale. The last change of the objective stands for the distance, unless a bound is known. Steps
    are counted if there is no tolerance.
    """

    def __init__(self, run: RunSpec) -> None:
        self._run = run
        self._objective = math.nan
        self._first = 0.0
        self._share = 0.0

    def follow(self, event: RoundEnded) -> float:
        """Return the share after a round."""
        if self._run.tol <= 0.0:
            return min(max(event.round + 1, event.n_iter) / self._run.max_iter, 1.0)
        change = abs(event.objective - self._objective) / max(abs(event.objective), 1e-300)
        self._objective = event.objective
        distance = min(change if math.isfinite(change) else 1.0, event.gap or 1.0)
        self._first = self._first or distance
        # A sample has an objective of its own.
        if event.share == 1.0 and 0.0 < distance < self._first:
            share = math.log(self._first / distance) / math.log(self._first / self._run.tol)
            self._share = max(self._share, min(share, 0.99))
        return self._share


class _Watch(logging.Handler):
    """Keeps the time of a bar going, and shows warnings of the fit beside it.

    There, they do not look like errors.
    """

    def __init__(self, bar: tqdm[Any]) -> None:
        super().__init__(logging.WARNING)
        self._bar, self._is_over = bar, threading.Event()
        for logger in _FIT_LOGGERS:
            logger.addHandler(self)
        for logger in _DASK:
            logger.addFilter(_is_news)
        threading.Thread(target=self._tick, name="dml-progress", daemon=True).start()

    def end(self) -> None:
        """Let the loggers be as they were."""
        self._is_over.set()
        for logger in _FIT_LOGGERS:
            logger.removeHandler(self)
        for logger in _DASK:
            logger.removeFilter(_is_news)

    def emit(self, record: logging.LogRecord) -> None:
        self._bar.write(record.getMessage(), file=_stream())

    def _tick(self) -> None:
        pause_s = DELAY_S
        while not self._is_over.wait(pause_s):
            pause_s = _TICK_S
            _redraw(self._bar)


def _redraw(bar: tqdm[Any]) -> None:
    """Draw a bar again, if it has been there for long enough."""
    passed_s = bar.format_dict["elapsed"]
    if passed_s >= DELAY_S:
        bar.refresh()
        bar.last_print_t = bar.start_t + passed_s  # otherwise closing it would not end the line


def _is_news(record: logging.LogRecord) -> bool:
    return not any(text in record.getMessage() for text in _KNOWN)


def _stream() -> TextIO:
    """Return where to write: a notebook shows stderr like an error."""
    return sys.stdout if is_kernel() else sys.stderr
