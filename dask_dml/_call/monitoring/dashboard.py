"""The scheduler side of the dashboard page: it serves recent fits and the jobs over HTTP."""

from __future__ import annotations

import json
import math
import time
from collections import Counter, deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from typing import TYPE_CHECKING, Any

from distributed import Scheduler, SchedulerPlugin
from tornado.web import Application, RequestHandler

from dask_dml._call.monitoring.job_list import JobList
from dask_dml._faults.fault_events import FAULTY, STEPS_TOPIC, TOPIC, WARNING_KINDS
from dask_dml._utils.compat.distributed import extend_metrics, refresh_handlers
from dask_dml._utils.compat.scheduler import add_to_menus
from dask_dml._utils.html.rendering import render
from dask_dml._utils.version import __version__

if TYPE_CHECKING:
    from prometheus_client.core import Metric

# The menu lists this many fits. Those inside a search do not count.
_MAX_FITS = 20
_MAX_EVENTS = 500
# The page plots at most this many rounds per fit; longer histories are downsampled evenly.
_MAX_ROUNDS = 400
# For fits other than the one selected in the browser, only these fields are sent.
_BRIEF_FIELDS = ("id", "estimator", "started_s", "ended_s")
# A worker is shown as new for this many seconds after it joins.
_NEW_S = 30.0
# The state that a worker is shown in after each kind of event. Other events leave it unchanged.
_STATES = {
    "worker-joined": "new",
    "worker-suspected": "suspect",
    "worker-recovered": "",
    "worker-draining": "draining",
    "worker-lost": "lost",
    "worker-evicted": "lost",
    "worker-out-of-memory": "lost",
    "worker-left": "gone",
    FAULTY: "faulty",
}
_UNUSED_WORKER = {"computing_s": 0.0, "waiting_s": 0.0, "sending_s": 0.0, "blocks": ""}
# The page overlays the curves of this many candidates of a search.
_MAX_CURVES = 8
NAME = "dml-dashboard"
_PLOT = "/individual-dml-fits"
# A response is cached for this many seconds, and shared between all viewers.
_CACHE_S = 0.25


class Board:
    """Stores the most recent fits of all clients, and the most recent fault events."""

    def __init__(self) -> None:
        # Fits are keyed by run ID. For an asynchronous fit, ``steps`` records how many times each
        # worker has processed each of its blocks.
        self._fits: dict[str, dict[str, Any]] = {}
        self._events: deque[Mapping[str, Any]] = deque(maxlen=_MAX_EVENTS)
        # Counts of each kind of round and of fault event, over all fits since the plugin started.
        self.n_rounds: Counter[str] = Counter()
        self.n_events: Counter[str] = Counter()

    def record(self, client: str, fit: dict[str, Any]) -> None:
        """Store a client's update of a fit. Rounds are appended, and other fields are replaced."""
        self.n_rounds.update(fit["rounds"]["kind"])  # counts the new rounds of each kind
        if (stored := self._fits.get(fit["id"])) is not None:
            for name, new_values in fit["rounds"].items():
                stored["rounds"][name] += new_values
            fit |= {name: stored[name] for name in ("rounds", "steps", "curves")}
        # A new fit starts without steps, which come from the workers through `note_steps`.
        self._fits[fit["id"]] = {"steps": {}, "curves": {}, **fit, "client": client}
        if fit["outer_id"] in self._fits:
            self._keep_curve(fit)
            self._drop_inner(fit["outer_id"])
        else:
            self._drop_oldest()

    def _keep_curve(self, fit: Mapping[str, Any]) -> None:
        """Give a search the curve of a candidate, which it keeps when that fit is dropped."""
        if not (fit.get("candidate") and fit["rounds"]["round"]):
            return
        curves = self._fits[fit["outer_id"]]["curves"]
        # Several steps of a pipeline may have rounds, and the last one is the model.
        if curves.get(fit["candidate"], fit)["started_s"] <= fit["started_s"]:
            curves[fit["candidate"]] = {name: fit[name] for name in ("started_s", "rounds")}
        if len(curves) > _MAX_CURVES:
            del curves[next(iter(curves))]

    def _drop_inner(self, outer_id: str) -> None:
        """Drop the fits inside a search that have ended, except those that the page shows."""
        shown = [self._get_inner(outer_id, field) for field in ("solver", "ranking")]
        shown_ids = [fit["id"] for fit in shown if fit is not None]
        for run, fit in list(self._fits.items()):
            if fit["outer_id"] == outer_id and fit["ended_s"] and run not in shown_ids:
                del self._fits[run]

    def _drop_oldest(self) -> None:
        """If the menu is full, drop its oldest fit and those inside. Running fits go last."""
        listed = self._list_fits()
        if len(listed) <= _MAX_FITS:
            return
        oldest = min(reversed(listed[1:]), key=lambda fit: fit["ended_s"] is None)
        self._fits = {
            run: fit
            for run, fit in self._fits.items()
            if oldest["id"] not in (run, fit["outer_id"])
        }

    def _list_fits(self) -> list[dict[str, Any]]:
        """Return the fits that are not part of another, newest first."""
        return [fit for fit in reversed(self._fits.values()) if fit["outer_id"] not in self._fits]

    def _get_inner(self, outer_id: str, field: str) -> dict[str, Any] | None:
        """Return the latest of the fits inside another that has a "solver" or a "ranking"."""
        newest_first = reversed(self._fits.values())
        return next(
            (fit for fit in newest_first if fit["outer_id"] == outer_id and fit[field]), None
        )

    def note(self, event: Mapping[str, Any]) -> None:
        """Store a fault event; see `FaultEvent`."""
        self._events.append(event)
        self.n_events[event["kind"]] += 1

    def note_steps(self, run: str, worker: str, steps: float) -> None:
        """Store a worker's progress in an asynchronous fit."""
        if run in self._fits:
            self._fits[run]["steps"][worker] = steps

    def forget(self, client: str) -> None:
        """Mark the running fits of a disconnected client as ended."""
        for fit in self._fits.values():
            if fit["client"] == client and fit["ended_s"] is None:
                fit |= {"ended_s": time.time(), "reason": "left by its client"}

    def fits(self, present: Collection[str] | None, chosen: str = "") -> list[dict[str, Any]]:
        """Return the fits, newest first. ``present`` has the scheduler's workers, if there is one.

        Only the ``chosen`` fit (by default the newest) is returned in full. The others have just an
        ID, an estimator name and their start and end times. The fits inside a search are not
        listed, but the latest is its "inner" one. A call that runs searches, such as a nested
        cross-validation, has the "inner_ranking" of the latest.
        """
        fits = self._list_fits()
        if chosen not in [fit["id"] for fit in fits]:
            chosen = fits[0]["id"] if fits else ""
        shown = []
        for fit in fits:
            if fit["id"] == chosen:
                inner = self._get_inner(chosen, "solver")
                search = self._get_inner(chosen, "ranking")
                parts = {
                    "inner": inner and self._complete(inner, present),
                    "inner_ranking": search and search["ranking"],
                }
                shown.append(self._complete(fit, present) | parts)
            else:
                shown.append({name: fit[name] for name in _BRIEF_FIELDS})
        return shown

    def collect(self) -> Iterator[Metric]:
        """Yield the Prometheus metrics that the dashboard serves at `/metrics`."""
        yield from self._collect_running_fits()
        yield from self._collect_faulty_workers()
        yield from self._collect_counters()

    def _collect_running_fits(self) -> Iterator[Metric]:
        from prometheus_client.core import GaugeMetricFamily

        running = [fit for fit in self._fits.values() if fit["ended_s"] is None]
        yield GaugeMetricFamily("dask_dml_fits", "Number of running fits", value=len(running))

        gaps = GaugeMetricFamily(
            "dask_dml_gap", "Upper bound on the relative optimality gap", labels=["fit"]
        )
        for fit in running:
            bounds = [gap for gap in fit["rounds"]["gap"] if gap is not None]
            if bounds:
                gaps.add_metric([fit["id"]], bounds[-1])
        yield gaps

    def _collect_faulty_workers(self) -> Iterator[Metric]:
        from prometheus_client.core import GaugeMetricFamily

        faulty = GaugeMetricFamily(
            "dask_dml_faulty_worker",
            "Unix time at which a fit last found a worker faulty",
            labels=["worker", "evidence"],
        )
        latest = {event["worker"]: event for event in self._events if event["kind"] == FAULTY}
        for worker, event in latest.items():
            faulty.add_metric([worker, event["evidence"]], event["time_s"])
        yield faulty

    def _collect_counters(self) -> Iterator[Metric]:
        from prometheus_client.core import CounterMetricFamily

        for name, what, counts in (
            ("rounds", "Rounds of all fits", self.n_rounds),
            ("faults", "Fault events during fits", self.n_events),
        ):
            counter = CounterMetricFamily(f"dask_dml_{name}", what, labels=["kind"])
            for kind, n in counts.items():
                counter.add_metric([kind], n)
            yield counter

    def _complete(self, fit: dict[str, Any], present: Collection[str] | None) -> dict[str, Any]:
        """Return a fit's data for the page, with each worker's state and the latest fault events.

        This includes events that the scheduler knows of but the client has not reported yet.
        """
        end_s = fit["ended_s"] or time.time()
        last_reported_s = max(
            (fault["time_s"] for fault in fit["faults"]), default=fit["started_s"]
        )
        # An event with an empty run ID concerns the whole cluster.
        unreported = [
            event
            for event in self._events
            if last_reported_s < event["time_s"] <= end_s and event["run"] in ("", fit["id"])
        ]
        faults = [
            {**fault, "is_severe": fault["kind"] in WARNING_KINDS}
            for fault in (*fit["faults"], *unreported)
        ]
        return fit | {
            "faults": faults,
            "workers": _describe_workers(fit, faults, present, end_s),
            "rounds": _thin_rounds(fit["rounds"]),
            "curves": {
                name: _thin_rounds(curve["rounds"]) for name, curve in fit["curves"].items()
            },
        }


def _describe_workers(
    fit: Mapping[str, Any],
    faults: Iterable[Mapping[str, Any]],
    present: Collection[str] | None,
    end_s: float,
) -> dict[str, dict[str, Any]]:
    """Return the workers of a fit and of the scheduler, each with its state and its steps.

    The scheduler decides who is there, since a fit hears of a worker only when a round has ended.
    """
    known = dict.fromkeys(present or (), _UNUSED_WORKER) | fit["workers"]
    workers = {address: dict(worker, state="") for address, worker in known.items()}
    for address in fit["steps"].keys() & workers.keys():
        workers[address]["steps"] = fit["steps"][address]

    for fault in faults:
        state = _STATES.get(fault["kind"])
        if state is None or fault["worker"] not in workers:
            continue
        is_no_longer_new = state == "new" and fault["time_s"] < end_s - _NEW_S
        if is_no_longer_new:
            continue
        workers[fault["worker"]]["state"] = state

    # "local" is the name under which `LocalExecutor` reports its work.
    absent = () if present is None else workers.keys() - {*present, "local"}
    for address in absent:
        if workers[address]["state"] not in ("lost", "gone"):
            workers[address]["state"] = "gone" if fit["ended_s"] else "lost"
    return workers


def _thin_rounds(rounds: Mapping[str, list[Any]]) -> dict[str, list[Any]]:
    """Downsample evenly to at most `_MAX_ROUNDS` rounds, always keeping the last one."""
    stride = max(math.ceil(len(rounds["round"]) / _MAX_ROUNDS), 1)
    return {name: values[::-stride][::-1] for name, values in rounds.items()}


class DashboardPlugin(SchedulerPlugin):
    """Receives progress updates from clients, and serves them to browsers and Prometheus."""

    name = NAME
    idempotent = True

    async def start(self, scheduler: Scheduler) -> None:
        """Add the page to the scheduler's HTTP server."""
        self._scheduler = scheduler
        self._board = Board()
        self._jobs = JobList(scheduler)
        self._responses: dict[tuple[str, str], str] = {}  # by format and selected fit
        self._cached_s = 0.0
        scheduler.handlers["dml_fit"] = self.dml_fit
        refresh_handlers(scheduler)
        self._add_routes(scheduler.http_application)
        extend_metrics(scheduler, self._render_metrics)

    def _add_routes(self, server: Any) -> None:
        """Serve the page and its JSON, under the same prefix as Dask's dashboard."""
        # Find the Bokeh dashboard. There is none if Bokeh is not installed.
        bokeh = next((app for app in server.applications if hasattr(app, "app_paths")), None)
        prefix = ""
        pages = ["dml"]
        if bokeh is not None:
            prefix = bokeh.prefix.rstrip("/")
            pages = add_to_menus(self._scheduler, bokeh, page="dml", plot_path=_PLOT)
        routes: list[Any] = [
            (f"{prefix}/dml/(json|html)", _ContentHandler, {"read": self.snapshot}),
            (f"{prefix}/(?:dml|{_PLOT.strip('/')})", _PageHandler, {"pages": pages}),
        ]
        server.add_application(Application(routes))

    def _render_metrics(self) -> bytes:
        from prometheus_client import CollectorRegistry, generate_latest

        registry = CollectorRegistry()
        registry.register(self._board)
        registry.register(self._jobs)
        return generate_latest(registry)

    def dml_fit(self, client: str, version: str, fit: dict[str, Any]) -> None:
        """Store a client's progress update. Raises ValueError if its dask_dml version differs."""
        if version != __version__:
            raise ValueError(f"the client has dask_dml {version}, the scheduler {__version__}")
        self._board.record(client, fit)

    def log_event(self, topic: str, msg: Any) -> None:
        """Record an event that a fit or the fault monitor has published."""
        if topic == TOPIC:
            self._board.note(msg)
        elif topic == STEPS_TOPIC:
            self._board.note_steps(msg["run"], msg["worker"], msg["steps"])

    def remove_client(self, scheduler: Scheduler, client: str) -> None:
        """Mark the running fits of a disconnected client as ended."""
        self._board.forget(client)

    def snapshot(self, chosen: str, form: str = "json") -> str:
        """Return the jobs and the selected fit, as "json" or as the "html" of the page."""
        now_s = time.time()
        if now_s > self._cached_s + _CACHE_S:
            self._responses = {}
            self._cached_s = now_s
        if (form, chosen) not in self._responses:
            content = {
                "version": __version__,
                "now_s": now_s,
                "fits": self._board.fits(self._scheduler.workers.keys(), chosen),
                "jobs": self._jobs.read(),
            }
            text = json.dumps(content) if form == "json" else render("cluster.html", **content)
            self._responses[form, chosen] = text
        return self._responses[form, chosen]


class _PageHandler(RequestHandler):
    def initialize(self, pages: list[str]) -> None:
        self._pages = pages

    def get(self) -> None:
        self.write(render("dashboard.html", pages=self._pages))


class _ContentHandler(RequestHandler):
    def initialize(self, read: Callable[[str, str], str]) -> None:
        self._read = read

    def get(self, form: str) -> None:
        if form == "json":
            self.set_header("Content-Type", "application/json")
        self.write(self._read(self.get_argument("fit", ""), form))
