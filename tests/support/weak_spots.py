"""Seeded tables with or without a weak spot, and the models that are fitted to them."""

from __future__ import annotations

import re
from typing import Any, NamedTuple

import numpy as np
import pandas as pd
from scipy.special import expit, softmax
from sklearn.compose import make_column_selector, make_column_transformer
from sklearn.ensemble import HistGradientBoostingClassifier, HistGradientBoostingRegressor
from sklearn.impute import SimpleImputer
from sklearn.linear_model import LogisticRegression, PoissonRegressor, Ridge
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import OneHotEncoder, StandardScaler

TARGETS = ["normal", "heavy tails", "skewed", "prices", "counts", "binary", "rare", "classes"]


class Case(NamedTuple):
    model: Any
    X: pd.DataFrame
    y: Any
    weight: Any
    column: str | None  # that of the weak spot
    spot: Any  # the mask of its rows
    setting: dict[str, Any]


def make_table(rng, n_rows, n_columns):
    """Return columns of several kinds, most of which are correlated, and what they add up to."""
    common = rng.normal(size=n_rows)
    kinds = ["year", "category", "normal", "flag", "amount", "blanks", "count", "shop"]
    columns = {}
    score = np.zeros(n_rows)
    for j in range(n_columns):
        kind = kinds[j] if j < 8 else rng.choice(kinds[:-1])
        correlation = rng.choice([0.0, 0.5, 0.9])
        z = correlation * common + np.sqrt(1.0 - correlation**2) * rng.normal(size=n_rows)
        if kind in ("category", "shop"):
            n_categories = rng.integers(3, 15) if kind == "category" else rng.integers(20, 150)
            fractions = np.cumsum(rng.dirichlet(np.full(n_categories, 2.0)))
            codes = np.searchsorted(np.quantile(z, fractions[:-1]), z)
            columns[f"{kind}{j}"] = pd.Categorical(np.char.add("c", codes.astype(str)))
            values = rng.normal(size=n_categories)[codes] * (1.0 if kind == "category" else 0.3)
        else:
            values = {
                "year": np.round(1880 + 140 * expit(1.6 * z)),
                "flag": z > 0.8,
                "amount": np.round(np.exp(10.0 + 0.5 * z), 2),
                "count": np.round(np.exp(1.0 + 0.4 * z)),
            }.get(kind, z)
            is_blank = rng.random(n_rows) < (0.1 if kind == "blanks" else 0.0)
            columns[f"{kind}{j}"] = np.where(is_blank, np.nan, values) if is_blank.any() else values
            values = np.where(is_blank, 0.0, (values - values.mean()) / values.std())
        score += rng.normal() * values * (j < 10)
    return pd.DataFrame(columns), (score - score.mean()) / score.std()


def choose_spot(rng, table, min_fraction):
    """Return a column and the rows of a category or a range, between that fraction and 30 %."""
    while True:
        name = rng.choice(table.columns[:8])
        column = table[name]
        if column.dtype.kind != "f":
            spot = column == column.iloc[rng.integers(len(column))]
        else:
            fraction = np.exp(rng.uniform(np.log(min_fraction), np.log(0.3)))
            start = rng.choice([0.0, 1.0, rng.uniform(0.2, 0.8)]) * (1.0 - fraction)
            spot = column.between(*column.quantile([start, min(start + fraction, 1.0)]))
        if min_fraction <= spot.mean() <= 0.3:
            return name, spot.to_numpy()


def draw_target(rng, target, score, bias, spread):
    """``bias`` is in standard deviations of the noise, or log-odds. ``spread`` is a factor."""
    n = len(score)
    if target in ("binary", "rare", "classes"):
        # A larger spread leaves less of the signal, and finally reverses it.
        score = score * np.interp(spread, [1.0, 2.5, 10.0], [1.0, 0.0, -0.5])
        if target == "classes":
            logits = np.column_stack([2.0 * score, 1.5 * bias, -2.0 * score])
            return (softmax(logits, axis=1).cumsum(axis=1) < rng.random((n, 1))).sum(axis=1)
        log_odds = 2.0 * score + 1.5 * bias if target == "binary" else score - 3.5 + 1.5 * abs(bias)
        return (rng.random(n) < expit(log_odds)).astype(int)
    if target == "counts":
        rate = np.exp(1.5 + 0.7 * score + 0.5 * bias)
        shape = 4.0 / spread**2
        return rng.poisson(rate * np.where(spread > 1.0, rng.gamma(shape, 1.0 / shape), 1.0))
    if target == "prices":
        return 3e5 * np.exp(0.5 * score) * np.abs(1.0 + 0.1 * (bias + spread * rng.normal(size=n)))
    noise = {
        "normal": rng.normal(size=n),
        "heavy tails": rng.standard_t(2.5, n) / 1.5,
        "skewed": (rng.lognormal(0.0, 1.0, n) - np.exp(0.5)) / 1.5,
    }[target]
    return 2.0 * score + bias + spread * noise


def make_model(target, has_trees):
    is_class = target in ("binary", "rare", "classes")
    is_positive = target in ("prices", "counts")
    if has_trees and is_class:
        return HistGradientBoostingClassifier(max_leaf_nodes=8, max_iter=60, random_state=0)
    if has_trees:
        loss = "poisson" if is_positive else "squared_error"
        return HistGradientBoostingRegressor(loss=loss, max_leaf_nodes=8, random_state=0)
    encode = make_column_transformer(
        (OneHotEncoder(handle_unknown="ignore"), make_column_selector(dtype_include="category")),
        remainder=make_pipeline(SimpleImputer(), StandardScaler()),
        sparse_threshold=0.0,
    )
    if is_class:
        return make_pipeline(encode, LogisticRegression(max_iter=1_000))
    poisson = PoissonRegressor(alpha=1e-4, solver="newton-cholesky")
    return make_pipeline(encode, poisson if is_positive else Ridge())


def make_case(seed, has_spot, max_rows=50_000):
    rng = np.random.default_rng([seed, has_spot])
    target = TARGETS[seed % len(TARGETS)]
    # A weak spot shows only if it has enough rows, or enough events.
    min_spot_rows = {"binary": 150, "classes": 150, "rare": 500, "counts": 60}.get(target, 45)
    n_test = round(np.exp(rng.uniform(np.log(max(1_000, 5 * min_spot_rows)), np.log(max_rows))))
    n_train = int(np.clip(n_test * rng.choice([1, 3]), 3_000, 20_000))
    n_columns = rng.choice([3, 5, 8, 12, 25, 60], p=[0.2, 0.2, 0.25, 0.2, 0.1, 0.05])
    X, score = make_table(rng, n_train + n_test, n_columns)
    has_trees = rng.random() < 0.4
    column = None
    spot = np.zeros(len(X), bool)
    is_bias = target == "rare" or rng.random() < 0.5
    is_learned = rng.random() < 0.5
    if has_spot:
        column, spot = choose_spot(rng, X, max(0.02, min_spot_rows / n_test))
        # The training rows have the spot only if the model cannot learn it.
        can_learn = has_trees or X[column].dtype.kind != "f"
        if not is_learned or (can_learn and (is_bias or target in TARGETS[5:])):
            spot = spot & (np.arange(len(X)) >= n_train)
    bias = rng.choice([-1.0, 1.0]) * rng.uniform(1.0, 3.0) * (spot & is_bias)
    spread = np.where(spot & (not is_bias), rng.choice([2.5, 3.0, 5.0, 10.0]), 1.0)
    y = draw_target(rng, target, score, bias, spread)
    model = make_model(target, has_trees).fit(X[:n_train], y[:n_train])
    weight = rng.lognormal(0.0, 0.5, n_test) if rng.random() < 0.25 else None
    setting = {
        "target": target,
        "rows": (n_train, n_test),
        "columns": int(n_columns),
        "trees": has_trees,
        "size": round(float(bias.sum() / max(spot.sum(), 1) if is_bias else spread.max()), 1),
        "is_bias": is_bias,
        "in_training": bool(spot[:n_train].any()),
    }
    return Case(model, X[n_train:], y[n_train:], weight, column, spot[n_train:], setting)


def select_rows(X, name):
    """Return the column that a group's name refers to, and the mask of its rows."""
    low, column, relation, value = re.fullmatch(r"(?:(\S+) ≤ )?(\S+) (.) (.+)", name).groups()
    values = X[column]
    if value == "missing":
        return column, (values.isna() == (relation == "=")).to_numpy()
    if values.dtype.kind not in "iuf":
        return column, (values.astype(str) == value).to_numpy()
    number = float(value.replace(",", ""))
    rows = {"=": values == number, "<": values < number, "≥": values >= number}[relation]
    return column, (rows & (values >= float((low or "-inf").replace(",", "")))).to_numpy()


def names_spot(case, name):
    """Whether a group is in the spot's column, and shares most of the rows of either with it."""
    column, rows = select_rows(case.X, name)
    return column == case.column and (rows & case.spot).sum() > 0.5 * (rows | case.spot).sum()
