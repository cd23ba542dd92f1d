"""`tabular_pipeline` against its peers on real tables, and against our own default trees."""

from __future__ import annotations

import math
from functools import partial
from typing import Any

import pandas as pd
from figures import DOCS, Figure, Part, say
from parquet import N_ROWS, N_TEST_ROWS, PIPELINES, TARGET, click_log
from real_tables import GROUPED_TABLES, MAX_ROWS, NUMERIC_TABLES, TABLES, Split, load_splits
from scipy.stats import gmean
from sklearn.dummy import DummyClassifier, DummyRegressor
from table_peers import measure, measure_peer

import dask_dml as dml
from dask_dml.datasets import flights

OURS = "tabular_pipeline"
LIGHTGBM = "skrub with LightGBM"
CATBOOST = "CatBoost"
MUCH_WORSE = 1.15
# Text has more distinct values than skrub takes for categories, and mostly several words.
MANY_VALUES = 40


def fit_ours(split: Split) -> Any:
    task = "classifier" if split.has_classes else "regressor"
    return dml.tabular_pipeline(task).fit(split.X, split.y)


def has_text(X: pd.DataFrame) -> bool:
    columns = (X[name].dropna().astype(str) for name in X if X[name].dtype.kind == "O")
    return any(c.nunique() > MANY_VALUES and c.str.contains(" ").mean() > 0.5 for c in columns)


def bench_tables(scale: float, python: str) -> Part:
    """Compare test losses and CPU times. Tables with a time are tested on their last fifth."""
    tables = {
        name: [*load_splits(name, int(scale * MAX_ROWS))][-1:] for name in TABLES | NUMERIC_TABLES
    }
    measure(fit_ours, tables["datasets/quakes"][0])  # to import everything
    outcomes = {OURS: {name: [measure(fit_ours, split)] for name, (split,) in tables.items()}}
    for peer in (LIGHTGBM, CATBOOST):
        say(f"  {peer}")
        outcomes[peer] = measure_peer(peer, tables, python)
    by_program = pd.DataFrame(outcomes)
    loss = by_program.map(lambda splits: splits[0].loss)
    cpu_s = by_program.map(lambda splits: splits[0].cpu_s)
    draw(loss, cpu_s)

    def compare(what: str, values: pd.DataFrame, peer: str, target: float) -> Figure:
        ratios = values[OURS] / values[peer]
        detail = f"median of {len(ratios)} tables; lower on {sum(ratios < 1)}"
        return Figure(f"`{OURS}`, {what} over {peer}", ratios.median(), "x", target, detail)

    lacks_text = [not has_text(split.X) for (split,) in tables.values()]
    over_best = loss[OURS] / loss[[LIGHTGBM, CATBOOST]].min(axis=1)
    worse = over_best[over_best > MUCH_WORSE].sort_values()
    return Part(
        [
            compare("test loss", loss, LIGHTGBM, 0.95),
            compare("test loss", loss, CATBOOST, 0.95),
            compare("test loss on tables without text", loss[lacks_text], CATBOOST, 1.0),
            Figure(
                f"`{OURS}`, tables with a loss over 15 % above the better peer's",
                100 * len(worse) / len(loss),
                "%",
                10.0,
                ", ".join(f"{name} {ratio:.2f}" for name, ratio in worse.items()),
            ),
            compare("CPU time", cpu_s, LIGHTGBM, 0.4),
            compare("CPU time", cpu_s, CATBOOST, math.inf),
        ]
    )


def fit_knowing_rows(split: Split) -> Any:
    task = "classifier" if split.has_classes else "regressor"
    return dml.tabular_pipeline(task, time=split.time, groups=split.groups).fit(split.X, split.y)


def fit_default(split: Split) -> Any:
    """Without ``groups``, a column that has only new groups would be refused."""
    return fit_ours(split).set_params(tablevectorizer__on_mismatch="warn")


def fit_base_rate(split: Split) -> Any:
    return (DummyClassifier() if split.has_classes else DummyRegressor()).fit(split.X, split.y)


def bench_rows(scale: float, python: str) -> Part:
    """Compare test losses on new groups and on later rows, over two splits of each table."""
    load = partial(load_splits, max_rows=int(scale * MAX_ROWS))
    by_argument = {
        "groups": {name: [*load(name, by_group=True)] for name in GROUPED_TABLES},
        "time": {name: [*load(name)] for name, table in TABLES.items() if table.time},
    }
    fits = {OURS: fit_knowing_rows, "the default": fit_default, "the base rate": fit_base_rate}
    targets = {"groups": (0.92, 1.0, 0.97), "time": (0.95, math.inf, 0.95)}
    figures = []
    for argument, tables in by_argument.items():
        outcomes = {
            program: {name: [measure(fit, each) for each in own] for name, own in tables.items()}
            for program, fit in fits.items()
        }
        outcomes[LIGHTGBM] = measure_peer(f"{LIGHTGBM} that knows the rows", tables, python)
        loss = pd.DataFrame(outcomes).map(lambda splits: gmean([each.loss for each in splits]))
        for other, target in zip(loss.columns[1:], targets[argument], strict=True):
            ratios = loss[OURS] / loss[other]
            detail = (
                f"geometric mean of {len(ratios)} tables; at most {ratios.max():.2f}, and over "
                f"15 % worse on {sum(ratios > MUCH_WORSE)}"
            )
            name = f"`{OURS}` with `{argument}`, test loss over {other}"
            figures.append(Figure(name, gmean(ratios), "x", target, detail))
    return Part(figures)


def draw(loss: pd.DataFrame, cpu_s: pd.DataFrame) -> None:
    """Plot each program's median and quartiles for the docs."""
    import matplotlib.figure

    excess = 100 * (loss.div(loss.min(axis=1), axis=0) - 1)
    picture = matplotlib.figure.Figure(figsize=(6.5, 4), layout="constrained")
    axes = picture.subplots()
    for program in loss:
        x, y = (values[program].quantile([0.25, 0.5, 0.75]).to_list() for values in (cpu_s, excess))
        (dot,) = axes.semilogx(x[1], y[1], "o", markersize=9, label=program)
        axes.plot([x[0], x[2]], [y[1], y[1]], [x[1], x[1]], [y[0], y[2]], color=dot.get_color())
    axes.set(
        title=f"{len(loss)} real tables: medians and quartiles",
        xlabel="CPU seconds of a fit",
        ylabel="test loss above the best of the three, in %",
    )
    axes.xaxis.set_major_formatter("{x:g}")
    axes.legend()
    picture.savefig(DOCS / "images" / "tables.png", dpi=110)


def compare_with_default_trees(what: str, split: Split) -> list[Figure]:
    ours = measure(fit_ours, split)
    default = measure(lambda split: PIPELINES["trees"]().fit(split.X, split.y), split)
    name = f"`{OURS}` over the default trees on {what}"
    losses = f"{ours.loss:.4f} and {default.loss:.4f}"
    times = f"{ours.cpu_s:.3g} and {default.cpu_s:.3g} s"
    return [
        Figure(f"{name}, test loss", ours.loss / default.loss, "x", 1.0, losses),
        Figure(f"{name}, CPU time", ours.cpu_s / default.cpu_s, "x", 3.0, times),
    ]


def bench_large_tables(scale: float) -> Part:
    """Compare with the estimators' own defaults on all flights, and on a click log."""
    data = flights.load()
    split = Split(data.train_X, data.train_y > 0, data.test_X, data.test_y > 0)
    measure(fit_ours, Split(*(part[:1_000] for part in split[:4])))  # to import everything
    figures = compare_with_default_trees("all flights", split)
    n_rows = int(scale * N_ROWS)
    with click_log(n_rows) as train_folder, click_log(N_TEST_ROWS, seed=1) as test_folder:
        train = dml.read_frame(train_folder)
        test = pd.read_parquet(test_folder)
        split = Split(train.drop(columns=TARGET), train[TARGET] > 0, test, test[TARGET] > 0)
        return Part(figures + compare_with_default_trees(f"{n_rows:,} clicks", split))


BENCHES = {"tables-large": bench_large_tables}
BESIDE = {"tables": bench_tables, "tables-rows": bench_rows}
