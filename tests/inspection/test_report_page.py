"""Reports of models and profiles of tables, as a browser shows them."""

from __future__ import annotations

import itertools

import numpy as np
import pandas as pd
import pytest
from sklearn.model_selection import FixedThresholdClassifier
from sklearn.pipeline import make_pipeline
from support.browser import open_page

import dask_dml as dml
from dask_dml.ensemble import HistGradientBoostingClassifier, HistGradientBoostingRegressor
from dask_dml.linear_model import LinearRegression, LogisticRegression
from dask_dml.preprocessing import TableVectorizer

WIDTHS = (390, 700, 1_400)
LONG = "<b>$a$</b> \\(x\\)".ljust(200, "W")
INCOMES = [f"CENSUS_TRACT_MEDIAN_HOUSEHOLD_INCOME_{year}" for year in (2022, 2023)]
# Whatever is wider than its place, labels of charts that stick out or overlap, and empty cards.
FAULTS = """() => {
  document.querySelectorAll("details").forEach((each) => each.open = true);
  const isCut = (node) => node.clientWidth && node.scrollWidth > node.clientWidth + 1;
  const isEmpty = (node) => node.tagName === "SECTION" && node.children.length < 2;
  const labels = [...document.querySelectorAll("svg text")];
  const box = (node) => node.getBoundingClientRect();
  const overlap = (a, b) => a.left < b.right && b.left < a.right && Math.abs(a.top - b.top) < 9;
  const isHidden = (label) => {
    const [own, card] = [box(label), box(label.closest("section"))];
    return own.left < card.left || own.right > card.right
      || labels.some((other) => other !== label && overlap(own, box(other)));
  };
  return [...document.querySelectorAll("html, body :not(svg, svg *)")]
    .filter((node) => isEmpty(node) || isCut(node))
    .concat(labels.filter(isHidden))
    .map((node) => node.outerHTML.slice(0, 200));
}"""


@pytest.fixture(scope="module")
def table():
    rng = np.random.default_rng(0)
    days = pd.to_timedelta(rng.integers(0, 100, 2_000), "D")
    return pd.DataFrame(
        {
            "ordered": pd.Timestamp("2024-01-01") + days,
            "km": rng.gamma(2.0, 100.0, 2_000),
            "country_of_the_customer": rng.choice(["Netherlands", "Germany", "France"], 2_000),
        }
    )


@pytest.fixture(scope="module")
def awkward():
    """A table with long names, markup, years and the times of one day, and a score of its rows."""
    rng = np.random.default_rng(0)
    X = pd.DataFrame(rng.normal(6e5, 1e5, (1_000, 3)), columns=[*INCOMES, LONG])
    X["dest_altitude"] = rng.gamma(2.0, 100.0, len(X))
    X["built"] = rng.integers(1890, 2020, len(X))
    score = ((X - X.mean()) / X.std()).sum(axis=1)
    X["band"] = rng.choice(["$25k-$50k", f"{LONG}1", f"{LONG}2"], len(X))
    X["seen"] = pd.Timestamp("2024-03-05 06:00") + pd.to_timedelta(X.index * 50, "s")
    return X, score + 2.0 * (X["band"] == "$25k-$50k")


@pytest.fixture(scope="module")
def reports(table, awkward, tmp_path_factory):
    """Reports of two classes, three classes and numbers, by their names."""
    folder = tmp_path_factory.mktemp("reports")
    km = table["km"]
    late = (km + 50 * np.random.default_rng(1).normal(size=len(km)) > 200).rename("late")
    country = table["country_of_the_customer"]
    rest = table.iloc[:, :2]
    trees = TableVectorizer(for_trees=True), HistGradientBoostingClassifier(max_iter=5)
    odd, score = awkward
    classes = pd.qcut(score, 8, [f"{LONG}{k}" for k in range(4)] + list("abcd")).astype(str)
    amounts = TableVectorizer(for_trees=True), HistGradientBoostingRegressor(max_iter=20)
    for name, steps, X, y in (
        ("odd-linear", (TableVectorizer(), LogisticRegression()), odd, (score > 0).rename("$y$")),
        ("odd-classes", trees, odd, classes),
        ("odd-numbers", amounts, odd, 1e7 * score),
        ("linear", (TableVectorizer(), LogisticRegression()), table, late),
        ("trees", trees, rest, country),
        ("numbers", (TableVectorizer(), LinearRegression()), table.drop(columns="km"), km),
    ):
        dml.write_report(make_pipeline(*steps).fit(X, y), folder / f"{name}.html", X, y)
    dml.write_report(LogisticRegression().fit(rest[["km"]], late), folder / "bare.html")
    return folder


@pytest.fixture(scope="module")
def shared_page():
    with open_page() as page:
        yield page


@pytest.fixture
def page(shared_page):
    shared_page.set_viewport_size({"width": 1_280, "height": 720})
    return shared_page


@pytest.mark.slow
def test_reports_fit_narrow_and_wide_screens(page, reports):
    faults = {}
    for path, width in itertools.product(reports.iterdir(), WIDTHS):
        page.set_viewport_size({"width": width, "height": 900})
        page.goto(path.as_uri())
        faults[path.stem, width] = page.evaluate(FAULTS)
    assert len(faults) == 21
    assert {case: nodes for case, nodes in faults.items() if nodes} == {}


@pytest.mark.slow
def test_profiles_fit_narrow_and_wide_screens(page, awkward):
    X, _ = awkward
    for target, width in itertools.product((None, "band", "seen", LONG), WIDTHS):
        page.set_viewport_size({"width": width, "height": 900})
        page.set_content(dml.profile(X, target=target)._repr_html_())
        assert page.evaluate(FAULTS) == [], (target, width)
        assert page.locator("strong", has_text="dest_altitude").bounding_box()["height"] < 20
        assert page.locator("b").count() == 0
        assert "$25k-$50k" in page.inner_text("table")


@pytest.mark.slow
def test_charts_tell_names_years_and_hours_apart(page, reports):
    page.goto((reports / "odd-numbers.html").as_uri())
    shap = page.locator("section", has_text="SHAP values").inner_text()
    assert all(name in shap for name in INCOMES)
    assert "1950" in page.get_by_role("img", name="by built").text_content().split()
    over_time = page.locator("section", has_text="Over time").inner_text()
    assert {"09:00", "12:00", "2024-03-05"} <= set(over_time.split())
    assert LONG in page.inner_text("main")


@pytest.mark.slow
def test_costs_choose_the_threshold(page, reports):
    page.goto((reports / "linear.html").as_uri())
    row = page.locator("tr", has_text="cheapest")
    thresholds = []
    for cost in ("1", "20"):
        page.get_by_label("a false negative costs").fill(cost)
        thresholds.append(float(row.locator("td").nth(1).inner_text()))
    assert thresholds[1] < thresholds[0]


@pytest.mark.slow
def test_collapsed_sections_are_printed(page, reports):
    page.goto((reports / "linear.html").as_uri())
    solver = page.get_by_text("Distance to the optimum")
    assert not solver.is_visible()
    page.evaluate("dispatchEvent(new Event('beforeprint'))")
    assert solver.is_visible()
    page.evaluate("dispatchEvent(new Event('afterprint'))")
    assert not solver.is_visible()


@pytest.mark.slow
def test_the_page_tells_what_its_figures_leave_out(page, tmp_path):
    X = np.random.default_rng(0).normal(size=(200, 52))
    y = X.sum(axis=1)
    path = tmp_path / "wide.html"
    dml.write_report(LinearRegression().fit(X, y), path, X, y, sample_weight=1.0 + (y > 0.0))
    page.goto(path.as_uri())
    text = page.locator("main").inner_text()
    assert "gives every row the same prediction: the mean of the test set" in text
    assert (
        "Not shown: 38 features of equal or lower importance. Not measured: the 2 features" in text
    )
    assert "use the sample weights" in text


@pytest.mark.slow
def test_the_positive_class_and_the_threshold_are_named(page, table, tmp_path):
    X = table[["km"]]
    y = np.where(table["country_of_the_customer"] == "France", "bad", "good")
    fitted = LogisticRegression(C=np.inf).fit(X, y)
    model = FixedThresholdClassifier(fitted, threshold=0.123, pos_label="bad")
    dml.write_report(model, tmp_path / "report.html", X, y)
    page.goto((tmp_path / "report.html").as_uri())
    assert "The positive class is “bad”" in page.inner_text("main")
    assert "For “bad”, its recall is 100" in page.inner_text("main")
    assert "0.123" in page.locator("tr", has_text="s threshold").inner_text()


@pytest.mark.slow
def test_it_can_be_read_without_javascript(page, reports):
    context = page.context.browser.new_context(java_script_enabled=False)
    plain = context.new_page()
    plain.goto((reports / "linear.html").as_uri())
    assert "The gray line is the average prediction" in plain.inner_text("main")
    assert plain.locator("tr", has_text="default threshold").is_visible()
    assert plain.get_by_role("img").first.is_visible()
    assert not plain.get_by_label("a false negative costs").is_visible()
    context.close()


def test_names_and_values_are_escaped(tmp_path):
    evil = "</script><img src=x>"
    X = pd.DataFrame({evil: [evil, "plain"] * 50})
    y = X[evil].rename(f"{evil}!")
    steps = TableVectorizer(for_trees=True), HistGradientBoostingClassifier(max_iter=2)
    dml.write_report(make_pipeline(*steps).fit(X, y), tmp_path / "report.html", X, y)
    assert "<img" not in (tmp_path / "report.html").read_text(encoding="utf-8")
