"""The page about fits in the Dask dashboard, as a browser shows it."""

from __future__ import annotations

import json
import os
import signal
import threading
import warnings
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.error import HTTPError
from urllib.request import urlopen

import dask.array as da
import dask.dataframe as dd
import numpy as np
import pandas as pd
import pytest
from distributed import Client, Event, LocalCluster, get_client
from prometheus_client.parser import text_string_to_metric_families
from sklearn.pipeline import make_pipeline
from support.browser import open_page
from support.clusters import wait_until
from support.jobs import check_nothing_stays, make_waiter, submit_function

import dask_dml as dml
from dask_dml._call.runtime.runtime import Runtime
from dask_dml._engine.loop import StageStarted
from dask_dml.errors import DataError
from dask_dml.linear_model import LogisticRegression
from dask_dml.model_selection import GridSearchCV
from dask_dml.preprocessing import TableVectorizer


class Held:
    """A callback that holds a fit before each round until `go`."""

    def __init__(self):
        self.is_free = threading.Event()

    def __call__(self, event):
        assert isinstance(event, StageStarted) or self.is_free.wait(60)


@pytest.fixture
def rows(client):
    rng = np.random.default_rng(0)
    X = rng.normal(size=(4_000, 5))
    y = X[:, 0] + rng.logistic(size=len(X)) > 0
    return da.from_array(X, chunks=(500, -1)), da.from_array(y, chunks=500)


@pytest.fixture
def held_fit(client, rows):
    held = Held()
    model = LogisticRegression(runtime=Runtime(client), callbacks=[held])
    thread = threading.Thread(target=model.fit, args=rows)
    thread.start()
    yield model
    held.is_free.set()
    thread.join()


def address_of(client, page):
    return client.dashboard_link.replace("/status", f"/{page}")


def last_fit(client):
    """Return the last fit on the dashboard, {} before there is any."""
    try:
        with urlopen(address_of(client, "dml/json")) as answer:
            fits = json.load(answer)["fits"]
    except HTTPError:
        return {}
    return fits[0] if fits else {}


@pytest.fixture
def page():
    with open_page() as page:
        yield page


@pytest.mark.slow
def test_an_open_page_shows_a_dead_worker_at_its_next_refresh(client, page, held_fit):
    wait_until(lambda: "dml-dashboard" in client.run_on_scheduler(_names_of_plugins), "a page")
    # The page's clock stands still, so that a busy machine cannot use up its second.
    page.clock.install(time=0)
    page.clock.pause_at(3_600)
    wait_until(lambda: last_fit(client).get("workers"), "the fit's workers")
    page.goto(address_of(client, "dml"))
    page.get_by_text("at work").first.wait_for()
    worker, pid = sorted(client.run(os.getpid).items())[0]
    os.kill(pid, signal.SIGKILL)
    wait_until(lambda: "worker-lost" in str(last_fit(client)["faults"]), "the scheduler knows")
    assert not page.get_by_text("worker-lost").count()
    page.clock.run_for(500)
    page.get_by_text("worker-lost").first.wait_for()
    assert "lost" in page.locator("tr", has_text=worker).first.inner_text()


@pytest.mark.exhaustive  # This needs an idle machine.
def test_the_picture_changes_within_a_second_of_a_workers_death(client, page, held_fit):
    wait_until(lambda: "dml-dashboard" in client.run_on_scheduler(_names_of_plugins), "a page")
    page.goto(address_of(client, "dml"))
    page.get_by_text("at work").first.wait_for()
    worker, pid = sorted(client.run(os.getpid).items())[0]
    os.kill(pid, signal.SIGKILL)
    page.get_by_text("worker-lost").first.wait_for(timeout=1_000)
    row = page.locator("tr", has_text=worker).first
    assert "lost" in row.inner_text()


@pytest.mark.slow
def test_it_shows_the_stages_of_a_pipeline_from_the_first_one_on(client, page):
    def read(number):
        Event("go", client=get_client()).wait()
        return pd.DataFrame({"x": range(number, number + 50), "late": [0, 1] * 25})

    frame = dd.from_map(read, range(2), meta=pd.DataFrame({"x": [0], "late": [0]}))
    model = make_pipeline(TableVectorizer(), LogisticRegression(runtime=Runtime(client)))
    thread = threading.Thread(target=model.fit, args=(frame[["x"]], frame["late"]))
    thread.start()
    wait_until(lambda: last_fit(client), "a page")
    page.goto(address_of(client, "dml"))
    page.get_by_text("learning the columns").first.wait_for()
    Event("go", client=client).set()
    thread.join()
    page.get_by_text("converged").wait_for()
    assert page.get_by_text("Workers: 2").is_visible()  # the client computes some sums, too
    page.get_by_label("fit").select_option(index=1)
    page.get_by_text("done after").wait_for()
    assert "100 rows, 1 column," in page.locator("main").inner_text()


@pytest.mark.slow
def test_a_fit_that_fails_is_over(client, page, rows):
    X, y = rows
    with pytest.raises(DataError):
        LogisticRegression(runtime=Runtime(client)).fit(X * np.nan, y)
    wait_until(lambda: last_fit(client).get("ended_s"), "an end")
    page.goto(address_of(client, "dml"))
    page.get_by_text("ended by DataError").wait_for()


def _names_of_plugins(dask_scheduler):
    return list(dask_scheduler.plugins)


@pytest.mark.slow
def test_it_is_light_and_dark(client, page, rows):
    LogisticRegression(runtime=Runtime(client)).fit(*rows)
    wait_until(lambda: last_fit(client).get("ended_s"), "an end")
    page.goto(address_of(client, "dml"))
    page.get_by_text("converged").wait_for()
    colors = []
    for scheme in ("light", "dark"):
        page.emulate_media(color_scheme=scheme)
        colors.append(page.evaluate("getComputedStyle(document.body).backgroundColor"))
    light, dark = (sum(map(int, color[4:-1].split(","))) for color in colors)
    assert light > 600 > 150 > dark


@pytest.mark.slow
def test_the_dashboard_and_jupyter_list_it(client, page, rows):
    LogisticRegression(runtime=Runtime(client)).fit(*rows)
    wait_until(lambda: "dml-dashboard" in client.run_on_scheduler(_names_of_plugins), "a page")
    with urlopen(address_of(client, "individual-plots.json")) as answer:
        path = json.load(answer)["Individual Dml Fits"]
    with urlopen(address_of(client, path.strip("/"))) as answer:
        assert b"dask_dml" in answer.read()
    with urlopen(address_of(client, "status")) as answer:
        assert b'href="dml"' in answer.read()
    with urlopen(address_of(client, "metrics")) as answer:
        assert b"dask_dml_rounds_total" in answer.read()


def test_fits_do_without_a_dashboard(rows):
    with (
        LocalCluster(n_workers=1, processes=False, dashboard_address=None) as cluster,
        Client(cluster) as other,
    ):
        model = LogisticRegression(runtime=Runtime(other)).fit(*rows)
    assert model.gap_ < 1e-8


@pytest.mark.slow
def test_a_page_that_is_open_outlives_the_client(client, page, rows):
    with Client(client.scheduler.address) as other:
        held = Held()
        model = LogisticRegression(runtime=Runtime(other), callbacks=[held])
        thread = threading.Thread(target=_fit_until_closed, args=(model, rows))
        thread.start()
        wait_until(lambda: last_fit(client).get("ended_s", 0) is None, "a running fit")
        page.goto(address_of(client, "dml"))
        page.get_by_text("running for").wait_for()
    page.get_by_text("left by its client").wait_for()
    held.is_free.set()
    thread.join()


def _fit_until_closed(model, rows):
    with pytest.raises(Exception, match=r"closed|connection"):
        model.fit(*rows)


@pytest.mark.slow
def test_a_client_of_another_version_is_not_shown(client, rows, monkeypatch, caplog):
    LogisticRegression(runtime=Runtime(client)).fit(*rows)
    wait_until(lambda: last_fit(client).get("ended_s"), "an end")
    shown = last_fit(client)["id"]
    monkeypatch.setattr("dask_dml._call.monitoring.dashboard_client.__version__", "0.0.9")
    caplog.set_level("INFO", "dask_dml")
    assert LogisticRegression(runtime=Runtime(client)).fit(*rows).gap_ < 1e-8
    wait_until(lambda: "the client has dask_dml 0.0.9, the scheduler" in caplog.text, "a reason")
    assert last_fit(client)["id"] == shown


def scrape(client, metric, label):
    """Return the values of a Prometheus metric by one of its labels."""
    with urlopen(address_of(client, "metrics")) as answer:
        families = text_string_to_metric_families(answer.read().decode())
    (family,) = (family for family in families if family.name == metric)
    return {sample.labels[label]: sample.value for sample in family.samples}


@pytest.mark.slow
def test_each_scheduler_of_a_process_serves_its_own_metrics(rows):
    options = {"n_workers": 1, "processes": False, "dashboard_address": ":0"}
    with Client(**options) as first, Client(**options) as second:
        n_rounds = {}
        for client, solver in ((first, "newton"), (second, "lbfgs")):
            model = LogisticRegression(solver=solver, runtime=Runtime(client)).fit(*rows)
            n_rounds[client] = len(model.history_)
            wait_until(lambda client=client: last_fit(client).get("ended_s"), "an end")
        assert n_rounds[first] != n_rounds[second]
        for client in (first, second):
            assert sum(scrape(client, "dask_dml_rounds", "kind").values()) == n_rounds[client]
            assert scrape(client, "dask_scheduler_workers", "state")


@pytest.mark.slow
def test_the_page_and_prometheus_show_the_jobs(client, page, tmp_path):
    submit_function(int, name="done").result()
    with pytest.raises(ValueError, match="convert"):
        submit_function(lambda: float("<img src=x>"), name="<b>broken</b>").result()
    wait = make_waiter(tmp_path / "go")
    waiting = [submit_function(wait, name=name) for name in ("first", 'the "second"', "third")]
    submit_function(wait, name="unwanted").cancel()
    wait_until(lambda: all(job.status == "running" for job in waiting[:2]), "two jobs run")

    page.goto(address_of(client, "dml"))
    page.get_by_text("Jobs: 6").wait_for()
    # The page may redraw meanwhile, and the inner text of a detached row has no tabs.
    lines = page.locator("section", has_text="Jobs: 6").locator("tr")
    header, *cells = lines.evaluate_all(
        "rows => rows.map(row => [...row.cells].map(cell => cell.textContent))"
    )
    shown = pd.DataFrame(cells[::-1], columns=header)
    for column in ("name", "owner", "status", "error"):
        assert [*shown[column]] == [*dml.jobs()[column]]
    assert [*shown["started"].eq("")] == [*dml.jobs()["started"].isna()]

    counts = {"queued": 1, "running": 2, "finished": 1, "failed": 1, "cancelled": 1}
    assert scrape(client, "dask_dml_jobs", "status") == counts
    earlier_s = scrape(client, "dask_dml_job_seconds_since_progress", "name")
    later_s = scrape(client, "dask_dml_job_seconds_since_progress", "name")
    assert [*earlier_s] == ["first", 'the "second"']
    assert 0 < earlier_s["first"] < later_s["first"] < 600

    (tmp_path / "go").touch()
    for job in waiting:
        job.result()
    check_nothing_stays(client)
    page.get_by_text("Jobs:").wait_for(state="detached")
    assert scrape(client, "dask_dml_jobs", "status") == dict.fromkeys(counts, 0)


@pytest.fixture
def proxy(client):
    """Serve the dashboard under a prefix, and only while `is_answering` is set."""
    prefix = "/user/ada/proxy/8787/"

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            server.is_answering.wait(60)
            body = b""
            if self.path.startswith(prefix):
                with urlopen(address_of(client, self.path.removeprefix(prefix))) as answer:
                    body = answer.read()
            with suppress(ConnectionError):  # The browser has stopped waiting.
                self.send_response(200 if body else 204)
                self.end_headers()
                self.wfile.write(body)

        def log_message(self, *arguments):
            pass

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        server.address = f"http://127.0.0.1:{server.server_port}{prefix}dml"
        server.is_answering = threading.Event()
        server.is_answering.set()
        thread = threading.Thread(target=server.serve_forever)
        thread.start()
        yield server
        server.is_answering.set()
        server.shutdown()
        thread.join()


@pytest.mark.exhaustive
def test_the_page_says_that_its_scheduler_hangs_and_recovers(client, proxy, page, held_fit):
    wait_until(lambda: last_fit(client).get("ended_s", 0) is None, "a running fit")
    page.goto(proxy.address)
    page.get_by_text("running for").wait_for()
    proxy.is_answering.clear()
    page.get_by_text("The scheduler does not answer. This is the view of").wait_for()
    proxy.is_answering.set()
    page.get_by_role("alert").wait_for(state="hidden")


@pytest.mark.slow
def test_a_refresh_keeps_the_menu_and_the_scroll_position(client, page, rows):
    def fit():
        before = last_fit(client).get("id")
        LogisticRegression(runtime=Runtime(client)).fit(*rows)
        wait_until(lambda: last_fit(client).get("id") != before, "a new fit")

    fit()
    fit()
    page.goto(address_of(client, "dml"))
    page.add_style_tag(content=".scroll { max-height: 30px }")
    menu = page.get_by_label("fit")
    older = menu.select_option(index=1)
    page.locator(f"option[selected][value='{older[0]}']").wait_for(state="attached")
    workers = page.locator("section", has_text="Workers:").locator(".scroll")
    workers.evaluate("table => { table.scrollTop = 20; }")
    menu.click()
    page.keyboard.press("Escape")

    submit_function(lambda: 1 / 0, name="above")  # Its table appears above that of the workers.
    page.get_by_text("ZeroDivisionError").wait_for()
    fit()
    page.locator(f"option:nth-child(3)[value='{older[0]}']").wait_for(state="attached")
    assert menu.input_value() == older[0]
    assert workers.evaluate("table => table.scrollTop") == 20


LIST_CLIPPED = """() => [...document.querySelectorAll("html, section, .scroll")]
    .filter(node => node.scrollWidth > node.clientWidth).map(node => node.innerText)"""


@pytest.mark.exhaustive
@pytest.mark.parametrize("is_job", [False, True])
def test_a_search_is_ranked_and_fits_any_screen(client, proxy, page, rows, is_job):
    name = "<b>$x$" + "y" * 194
    scoring = {"first": "accuracy", name: "neg_log_loss"}
    grid = {"C": [1e-4, 1.0, 0.01], "solver": ["lbfgs", name]}
    search = GridSearchCV(LogisticRegression(), grid, scoring=scoring, refit=name, cv=2)
    with warnings.catch_warnings(action="ignore"):
        search = dml.submit(search, *rows, name=name[:60]).result() if is_job else search.fit(*rows)
    wait_until(lambda: last_fit(client).get("ended_s"), "an end")
    shown = last_fit(client)["ranking"]["rows"]
    assert shown[0]["index"] == search.best_index_
    assert shown[0]["score"] == search.best_score_

    page.goto(proxy.address)
    page.get_by_text("Candidates: 6, of which 3 failed").wait_for()
    assert f"the mean of {name} on" in page.locator("main").inner_text()
    for width in (390, 700, 1_400):
        page.set_viewport_size({"width": width, "height": 800})
        assert page.evaluate(LIST_CLIPPED) == []
