"""The page about fits on the scheduler's HTTP server, and what it shows as plain data."""

from __future__ import annotations

import json
import re
import time
from collections import Counter, deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import ExitStack, suppress
from html import escape
from importlib.resources import files
from typing import TYPE_CHECKING, Any

from distributed import Scheduler
from distributed.diagnostics.plugin import SchedulerPlugin
from tornado.web import Application, RequestHandler

from dask_dml._engine.fault_events import STEPS, TOPIC
from dask_dml._utils.version import __version__

if TYPE_CHECKING:
    from prometheus_client.core import Metric

_MOST_FITS = 20
_MOST_EVENTS = 500
# Rounds of a fit that the page draws; others are left out evenly.
_MOST_ROUNDS = 400
# Facts about the fits that are not chosen.
_NAMES = ("id", "estimator", "started_s", "ended_s")
# Seconds for which a worker counts as new.
_NEW_S = 30.0
# States of a worker after an event; other events change none.
_STATES = {
    "worker-joined": "new",
    "worker-suspected": "suspect",
    "worker-recovered": "",
    "worker-draining": "draining",
    "worker-lost": "lost",
    "worker-evicted": "lost",
    "worker-left": "lost",
}
NAME = "dml-dashboard"
_PLOT = "/individual-dml-fits"
# Viewers share an answer for so long.
_FRESH_S = 0.25


class Board:
    """Keeps the last fits of all clients, and the last events."""

    def __init__(self) -> None:
        # By run. For fits that are not in step, ``steps`` says how often each worker has computed
        # with each block.
        self._fits: dict[str, dict[str, Any]] = {}
        self._events: deque[Mapping[str, Any]] = deque(maxlen=_MOST_EVENTS)
        # Rounds of all fits by their kind, and events by theirs, since the start.
        self.n_rounds: Counter[str] = Counter()
        self.n_events: Counter[str] = Counter()

    def record(self, client: str, fit: dict[str, Any]) -> None:
        """Take what a client tells of a fit: all of it, but only the rounds since the last time."""
        self.n_rounds.update(fit["rounds"]["kind"])
        if (known := self._fits.get(fit["id"])) is not None:
            for name, values in fit["rounds"].items():
                known["rounds"][name] += values
            fit |= {"rounds": known["rounds"], "steps": known["steps"]}
        self._fits[fit["id"]] = {"steps": {}, **fit, "client": client}
        while len(self._fits) > _MOST_FITS:
            del self._fits[next(iter(self._fits))]

    def note(self, event: Mapping[str, Any]) -> None:
        """Take an event of a worker; see `FaultEvent`."""
        self._events.append(event)
        self.n_events[event["kind"]] += 1

    def note_steps(self, run: str, worker: str, steps: float) -> None:
        """Take how far a worker is in a fit that is not in step."""
        if run in self._fits:
            self._fits[run]["steps"][worker] = steps

    def forget(self, client: str) -> None:
        """End the fits of a client that is gone."""
        for fit in self._fits.values():
            if fit["client"] == client and fit["ended_s"] is None:
                fit |= {"ended_s": time.time(), "reason": "left by its client"}

    def fits(self, present: Collection[str], chosen: str = "") -> list[dict[str, Any]]:
        """Return the fits, the latest one first, given the workers of the cluster.

        Only the chosen one is whole, by default the latest. Others have a name and times.
        """
        fits = list(reversed(self._fits.values()))
        if chosen not in self._fits:
            chosen = fits[0]["id"] if fits else ""
        return [
            self._complete(fit, present)
            if fit["id"] == chosen
            else {name: fit[name] for name in _NAMES}
            for fit in fits
        ]

    def collect(self) -> Iterator[Metric]:
        """Yield metrics for Prometheus, which the dashboard has at `/metrics`."""
        from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily

        running = [fit for fit in self._fits.values() if fit["ended_s"] is None]
        yield GaugeMetricFamily("dask_dml_fits", "Fits that run", value=len(running))
        gaps = GaugeMetricFamily(
            "dask_dml_gap", "Bound of the relative distance to the optimum", labels=["fit"]
        )
        for fit in running:
            known = [gap for gap in fit["rounds"]["gap"] if gap is not None]
            if known:
                gaps.add_metric([fit["id"]], known[-1])
        yield gaps
        for name, what, counts in (
            ("rounds", "Rounds of all fits", self.n_rounds),
            ("faults", "Events of the workers during fits", self.n_events),
        ):
            counter = CounterMetricFamily(f"dask_dml_{name}", what, labels=["kind"])
            for kind, n in counts.items():
                counter.add_metric([kind], n)
            yield counter

    def _complete(self, fit: dict[str, Any], present: Collection[str]) -> dict[str, Any]:
        """Add the events that the client has not told, and the states of the workers."""
        end_s = fit["ended_s"] or time.time()
        told_s = max((fault["time_s"] for fault in fit["faults"]), default=fit["started_s"])
        later = [
            event
            for event in self._events
            if told_s < event["time_s"] <= end_s and event["run"] in ("", fit["id"])
        ]
        faults = [*fit["faults"], *later]
        workers = {address: dict(worker, state="") for address, worker in fit["workers"].items()}
        for address in fit["steps"].keys() & workers.keys():
            workers[address]["steps"] = fit["steps"][address]
        for fault in faults:
            state = _STATES.get(fault["kind"])
            if state is None or (state == "new" and fault["time_s"] < end_s - _NEW_S):
                continue
            if fault["worker"] in workers:
                workers[fault["worker"]]["state"] = state
        if fit["ended_s"] is None and fit["is_on_cluster"]:
            for address in workers.keys() - {*present, "local"}:
                workers[address]["state"] = "lost"
        rounds = {name: _thin(values) for name, values in fit["rounds"].items()}
        return fit | {"faults": faults, "workers": workers, "rounds": rounds}


def fill_page(
    pages: Iterable[str] = (), data: dict[str, Any] | None = None, title: str = "", more: str = ""
) -> str:
    """Return the page as HTML, with ``pages`` in its navigation bar.

    Without ``data``, it asks the scheduler for everything that it shows, again and again. A report
    has a title of its own, and ``more`` HTML that draws it.
    """
    page = files("dask_dml._monitoring").joinpath("dashboard.html").read_text(encoding="utf-8")
    for name, value, empty in (("pages", list(pages), "[]"), ("data", data, "null")):
        # The text of a script ends at the first "</".
        text = json.dumps(value).replace("<", "\\u003c")
        page = page.replace(f'id="{name}">{empty}<', f'id="{name}">{text}<', 1)
    if title:
        page = re.sub("<title>.*?</title>", lambda _: f"<title>{escape(title)}</title>", page)
    start, end, rest = page.rpartition("</body>")
    return start + more + end + rest


def _thin(values: list[Any]) -> list[Any]:
    """Leave out values evenly, and keep the last one."""
    stride = -(-len(values) // _MOST_ROUNDS) or 1
    return values[::-1][::stride][::-1]


class DashboardPlugin(SchedulerPlugin):
    """Takes what clients tell of their fits, and serves it to browsers and to Prometheus."""

    name = NAME
    idempotent = True

    async def start(self, scheduler: Scheduler) -> None:
        """Add the page to the scheduler's HTTP server, if it has one."""
        self._scheduler = scheduler
        self._board = Board()
        self._answers: dict[str, bytes] = {}  # by the chosen fit
        self._answered_s = 0.0
        self._opened = ExitStack()
        scheduler.handlers["dml_fit"] = self.dml_fit
        server = getattr(scheduler, "http_application", None)
        if server is None:
            return
        # Without Bokeh there is none.
        bokeh = next((app for app in server.applications if hasattr(app, "app_paths")), None)
        prefix, pages = "", ["dml"]
        if bokeh is not None:
            prefix, pages = bokeh.prefix.rstrip("/"), _add_to_menus(scheduler, bokeh)
        routes: list[Any] = [
            (f"{prefix}/dml/json", _Answer, {"read": self.snapshot, "kind": "application/json"}),
            (f"{prefix}/(?:dml|{_PLOT.strip('/')})", _Answer, {"read": lambda _: fill_page(pages)}),
        ]
        server.add_application(Application(routes))
        # Without the package, and if another scheduler of this process has metrics already.
        with suppress(ImportError, ValueError):
            from prometheus_client import REGISTRY

            REGISTRY.register(self._board)
            self._opened.callback(REGISTRY.unregister, self._board)

    async def close(self) -> None:
        """End the metrics, which belong to the process."""
        self._opened.close()

    def dml_fit(self, client: str, version: str, fit: dict[str, Any]) -> None:
        """Take what a client of the same version tells of a fit; see `Board.record`."""
        if version != __version__:
            raise ValueError(f"the client has dask_dml {version}, the scheduler {__version__}")
        self._board.record(client, fit)

    def log_event(self, topic: str, msg: Any) -> None:
        """Take an event that a fit or the fault monitor has published."""
        if topic == TOPIC:
            self._board.note(msg)
        elif topic == STEPS:
            self._board.note_steps(msg["run"], msg["worker"], msg["steps"])

    def remove_client(self, scheduler: Scheduler, client: str) -> None:
        """End the fits of a client that is gone."""
        self._board.forget(client)

    def snapshot(self, chosen: str) -> bytes:
        """Return all that the page shows of a chosen fit, as JSON."""
        now_s = time.time()
        if now_s > self._answered_s + _FRESH_S:
            self._answers, self._answered_s = {}, now_s
        if chosen not in self._answers:
            fits = self._board.fits(self._scheduler.workers.keys(), chosen)
            found = {"version": __version__, "now_s": now_s, "fits": fits}
            self._answers[chosen] = json.dumps(found).encode()
        return self._answers[chosen]


class _Answer(RequestHandler):
    """Answers with what ``read`` returns for the fit that the browser has chosen."""

    def initialize(self, read: Callable[[str], str | bytes], kind: str = "text/html") -> None:
        self._read, self._kind = read, kind

    def get(self) -> None:
        self.set_header("Content-Type", self._kind)
        self.write(self._read(self.get_argument("fit", "")))


def _add_to_menus(scheduler: Scheduler, bokeh: Any) -> list[str]:
    """Add the page to the dashboard's navigation bar, and to JupyterLab's list of plots.

    Returns the pages in the bar.
    """
    from bokeh.application import Application as BokehApplication
    from bokeh.server.contexts import ApplicationContext
    from distributed.dashboard.scheduler import template_variables

    # JupyterLab's extension lists the paths of Bokeh's applications, so an empty one has this path.
    bokeh._applications.setdefault(_PLOT, ApplicationContext(BokehApplication(), url=_PLOT))
    pages: list[str] = template_variables(scheduler)["pages"]
    if "dml" not in pages:
        pages.append("dml")
    return pages
