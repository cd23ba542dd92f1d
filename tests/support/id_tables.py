"""Tables with an id, in the situations in which target means can leak."""

from __future__ import annotations

import re
import warnings
from typing import NamedTuple

import numpy as np
import pandas as pd
from sklearn.metrics import log_loss, mean_squared_error
from sklearn.pipeline import Pipeline

from dask_dml.ensemble import HistGradientBoostingClassifier, HistGradientBoostingRegressor
from dask_dml.linear_model import LogisticRegression, Ridge
from dask_dml.preprocessing import TableVectorizer

SITUATIONS = ("plain", "oversampled", "repeated", "weighted", "bursts", "never return")
TARGETS = ("two classes", "many classes", "regression")
# The ways to write an id, given its number and that of the row.
SPELLINGS = {
    "a code": lambda number, row: f"u{number}",
    "a number": lambda number, row: 1_000 + number,
    "a word in a text": lambda number, row: f"ticket {row} of u{number}",
}
N_ROWS = 6_000  # for training, before any are copied, and as many for testing


class Outcome(NamedTuple):
    with_id: float
    without_id: float
    is_warned: bool


def draw_tables(seed: int, situation: str, target: str, is_useful: bool, spelling: str = "a code"):
    """Return training rows and later ones, with the columns "y" and "weight" among others."""
    rng = np.random.default_rng(seed)
    n_rows = 2 * N_ROWS
    n_ids = rng.integers(300, 1_500)
    ids = rng.integers(n_ids, size=n_rows)
    days = np.sort(rng.uniform(0, rng.choice([120, 720]), n_rows))
    noise = rng.gumbel(size=(n_rows, 4))
    if situation == "never return":
        ids = np.arange(n_rows) * 2 * n_ids // n_rows
    if situation == "bursts":  # Six rows of one id within a day have the rare outcome.
        firsts = rng.choice(n_rows // 6, n_rows // 120, replace=False).repeat(6) * 6
        rows = firsts + np.arange(len(firsts)) % 6
        ids[rows] = ids[firsts]
        days[rows] = days[firsts] + rng.random(len(rows))
        noise[rows, 0] += 6.0

    x = rng.normal(size=(n_rows, 2))
    effects = rng.normal(size=(2 * n_ids, 4)) * rng.uniform(0.4, 0.9) * is_useful
    scores = x @ [[1, 0, 0, -1], [0.5, 0, 1, 0]] + effects[ids] + noise - [3, 0, 0, 0]
    targets = [scores[:, 0] > scores[:, 1], scores.argmax(axis=1), scores[:, 0]]
    names = map(SPELLINGS[spelling], ids, range(n_rows))
    table = pd.DataFrame({"id": names, "a": x[:, 0], "b": x[:, 1]})
    table["y"] = targets[TARGETS.index(target)]
    if situation == "bursts" or rng.random() < 0.5:
        table["at"] = pd.Timestamp("2024-01-01") + pd.to_timedelta(days, unit="D")

    train = table[:N_ROWS]
    is_rare = (scores[:, 0] > scores[:, 1] if target != TARGETS[1] else targets[1] == 0)[:N_ROWS]
    if situation == "oversampled":
        train = train.loc[train.index.repeat(np.where(is_rare, rng.integers(2, 21), 1))]
    if situation == "repeated":
        train = pd.concat([train] * rng.integers(2, 5))
    if situation == "weighted":
        train = train.assign(weight=rng.geometric(0.2, N_ROWS))
    return train, table[N_ROWS:]


def compare(
    seed: int,
    situation: str,
    target: str,
    is_useful: bool,
    for_trees: bool,
    spelling: str = "a code",
) -> Outcome:
    """Return the test losses with and without the id, and whether a warning names it."""
    train, test = draw_tables(seed, situation, target, is_useful, spelling)
    has_classes = target != "regression"
    if for_trees:
        trees = HistGradientBoostingClassifier if has_classes else HistGradientBoostingRegressor
        last = trees(max_iter=30, early_stopping=False)
    else:
        last = LogisticRegression() if has_classes else Ridge()
    model = Pipeline([("encode", TableVectorizer(for_trees=for_trees)), ("last", last)])
    weighted_steps = model.named_steps if "weight" in train else []
    weights = {f"{step}__sample_weight": train["weight"] for step in weighted_steps}

    def measure_loss(columns: list[str]) -> float:
        model.fit(train.filter(columns), train["y"], **weights)
        if has_classes:
            return log_loss(test["y"], model.predict_proba(test))
        return mean_squared_error(test["y"], model.predict(test))

    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        with_id = measure_loss(["id", "a", "b", "at"])
    is_warned = any(re.search("'id'(?!: left out)", str(each.message)) for each in caught)
    return Outcome(with_id, measure_loss(["a", "b", "at"]), is_warned)
