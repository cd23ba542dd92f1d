"""What each automatic rule of `TableVectorizer` gains, and whether ids can harm a model."""

from __future__ import annotations

import itertools
import math
import statistics
import sys
import warnings
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pandas as pd
from figures import Figure, Part, say
from real_tables import MAX_ROWS, TABLES, Split, load_splits
from sklearn.pipeline import make_pipeline
from table_peers import measure_peer

sys.path.append(str(Path(__file__).resolve().parent.parent))
from support import id_tables

from dask_dml._data.encoding import credibility, high_cardinality, select_encoder
from dask_dml._data.encoding.encoders import NumberEncoder, TimeEncoder
from dask_dml._data.encoding.folds import AtRandom, ByValues
from dask_dml.ensemble import HistGradientBoostingClassifier, HistGradientBoostingRegressor
from dask_dml.linear_model import LogisticRegression, Ridge
from dask_dml.preprocessing import TableVectorizer, _table_vectorizer

N_DRAWS = 300
GAIN = 1.01  # A rule helps or harms a table if the losses differ by this factor.
HARM = 1.03


def change_encoders(kind: type, change: Callable[[Any], Any]) -> AbstractContextManager[object]:
    def choose(*arguments: Any) -> list[Any]:
        return [
            replace(each, encoder=change(each.encoder)) if isinstance(each.encoder, kind) else each
            for each in select_encoder.choose_encoders(*arguments)
        ]

    return patch.object(_table_vectorizer, "choose_encoders", choose)


def omit_date_feature(name: str) -> AbstractContextManager[object]:
    def omit(encoder: TimeEncoder) -> TimeEncoder:
        parts = {part: values for part, values in encoder.parts.items() if part != name}
        slopes = [slope for slope in encoder.slopes if slope != name or encoder.is_plain]
        return replace(encoder, parts=parts, slopes=slopes)

    return change_encoders(TimeEncoder, omit)


def smooth_equally(*arguments: Any) -> credibility.Credibility:
    return credibility.estimate_credibility(*arguments)._replace(smoothing=10.0)


# Within each context, one rule is switched off.
SWITCHES = {
    "logarithms of skewed numbers": patch.object(select_encoder, "_SKEWNESS", math.inf),
    "one-hot features of a few numbers": change_encoders(
        NumberEncoder, lambda encoder: replace(encoder, categories=encoder.categories[:0])
    ),
    "missing-value indicators": patch.object(select_encoder, "_MAX_MISSING_INDICATORS", 0),
    "dropping row numbers": patch.object(select_encoder, "_MIN_ROW_NUMBERS", math.inf),
    "dropping unique text": patch.object(select_encoder, "_NEARLY_UNIQUE", 2),
    "means of many categories": patch.object(select_encoder, "MANY_CATEGORIES", math.inf),
    "means of rare categories": patch.multiple(
        select_encoder, _MIN_COVERAGE=1e-9, _MANY_RARE=math.inf
    ),
    "names beside these means": patch.object(select_encoder, "_select_dominant", lambda *_: {}),
    "estimating the smoothing": patch.object(
        high_cardinality, "estimate_credibility", smooth_equally
    ),
    "ignoring chance differences": patch.object(credibility, "_SIGNIFICANT_ERRORS", -math.inf),
    "folds by time": patch.object(
        _table_vectorizer, "list_folds", lambda *_: [ByValues(), AtRandom()]
    ),
    "mapping later dates into the training period": change_encoders(
        TimeEncoder, lambda encoder: replace(encoder, training=None)
    ),
    "a date's count of days": change_encoders(
        TimeEncoder,
        lambda encoder: replace(encoder, counts_days=not encoder.is_plain and encoder.counts_days),
    ),
    **{
        f"a date's {name}": omit_date_feature(name)
        for name in ("trend", "year", "month", "day of month", "weekday", "hour")
    },
}


def measure_loss(split: Split, for_trees: bool) -> float:
    if split.has_classes:
        last = HistGradientBoostingClassifier if for_trees else LogisticRegression
    else:
        last = HistGradientBoostingRegressor if for_trees else Ridge
    return split.measure_loss(make_pipeline(TableVectorizer(for_trees=for_trees), last()))


def measure_rules(split: Split, for_trees: bool) -> pd.Series[float]:
    """Return the loss without each rule over that with all. Equal encoders share a fit."""
    by_encoders = {}
    losses = {}
    for rule, switch in {"": nullcontext(), **SWITCHES}.items():
        with switch, warnings.catch_warnings(action="ignore"):
            key = repr(TableVectorizer(for_trees=for_trees).fit(split.X, split.y)._encoder)
            if key not in by_encoders:
                by_encoders[key] = measure_loss(split, for_trees)
        losses[rule] = by_encoders[key]
    return pd.Series(losses).drop("") / losses[""]


def bench_rules(scale: float) -> Part:
    """Switch off each rule in turn, for linear models and for trees."""
    ratios = {}
    for name, for_trees in itertools.product(TABLES, (False, True)):
        say(f"  {name}, {for_trees=}")
        splits = load_splits(name, int(scale * MAX_ROWS))
        by_split = pd.DataFrame([measure_rules(split, for_trees) for split in splits])
        ratios[for_trees, name] = by_split.apply(statistics.geometric_mean)
    figures = []
    for rule, ratio in pd.DataFrame(ratios).iterrows():
        detail = "; ".join(
            f"{models}: helps on {sum(each > GAIN)} tables, harms on {sum(each < 1 / GAIN)}"
            for models, each in {"linear": ratio.loc[False], "trees": ratio.loc[True]}.items()
            if any(each != 1.0)
        )
        mean = statistics.geometric_mean([*ratio[ratio != 1.0]] or [1.0])
        figures.append(
            Figure(f"loss without {rule}, where it applies", mean, "x", math.inf, detail)
        )
    return Part(figures)


def bench_against_skrub(scale: float, python: str) -> Part:
    """Compare our vectorizer and trees with skrub's vectorizer and LightGBM."""
    tables = {name: [*load_splits(name, int(scale * MAX_ROWS))] for name in TABLES}
    outcomes = measure_peer("skrub with LightGBM's defaults", tables, python)
    ratios = {}
    for name, splits in tables.items():
        with warnings.catch_warnings(action="ignore"):
            ours = [measure_loss(split, for_trees=True) for split in splits]
        theirs = [outcome.loss for outcome in outcomes[name]]
        ratios[name] = statistics.geometric_mean(ours) / statistics.geometric_mean(theirs)
    n_better = sum(ratio < 1 / HARM for ratio in ratios.values())
    worse = ", ".join(f"{name} {ratio:.2f}" for name, ratio in ratios.items() if ratio > HARM)
    what = f"test loss of trees over skrub's with LightGBM, median of {len(ratios)} tables"
    detail = f"over 3 % better on {n_better}; over 3 % worse on {worse or 'none'}"
    return Part([Figure(what, statistics.median(ratios.values()), "x", 1.0, detail)])


def bench_ids(scale: float) -> Part:
    """Count the simulated tables on which an id raises the loss without a warning."""
    return Part([count_harmed_tables(spelling, scale) for spelling in id_tables.SPELLINGS])


def count_harmed_tables(spelling: str, scale: float) -> Figure:
    kinds = itertools.product(id_tables.TARGETS, (True, False), (False, True), id_tables.SITUATIONS)
    draws = itertools.islice(itertools.cycle(kinds), math.ceil(scale * N_DRAWS))
    outcomes = [
        id_tables.compare(seed, situation, target, is_useful, for_trees, spelling)
        for seed, (target, is_useful, for_trees, situation) in enumerate(draws)
    ]
    ratios = [each.with_id / each.without_id for each in outcomes if not each.is_warned]
    percent = 100 * sum(ratio > HARM for ratio in ratios) / len(outcomes)
    what = (
        f"simulated tables on which an id, as {spelling}, silently raises the test loss by over 3 %"
    )
    detail = (
        f"{len(outcomes)} tables ({', '.join(id_tables.SITUATIONS)}); "
        f"{len(outcomes) - len(ratios)} warn, and the worst of the others has {max(ratios):.3f} x"
    )
    return Figure(what, percent, "%", 5.0, detail)


BENCHES = {"encoding-rules": bench_rules, "encoding-ids": bench_ids}
BESIDE = {"encoding-tables": bench_against_skrub}
