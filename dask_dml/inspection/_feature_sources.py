"""Traces the features that a pipeline's last step gets back to the raw columns."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from itertools import chain, compress

import numpy as np
import pandas as pd
from scipy.sparse import csr_array
from sklearn.base import BaseEstimator

from dask_dml._utils.pipelines import flatten_pipeline
from dask_dml.errors import IncompatibleError

# Maps the name of each feature, in order, to the positions of the raw columns that it is made of.
Sources = dict[str, tuple[int, ...]]

# A feature's name may continue that of its column after one of these, as in "country=NL".
_SEPARATORS = "=:._"


def trace_features(steps: Sequence[BaseEstimator], columns: Sequence[str]) -> csr_array:
    """Return the share of each column in each feature, shape (n_features, n_columns + 1).

    Features that have no column, such as a constant, belong to the extra one at the end.
    """
    *transformers, last = steps
    sources = _trace_steps(transformers, {name: (j,) for j, name in enumerate(columns)})
    if hasattr(last, "feature_names_in_"):  # A model of a store encodes raw columns itself.
        sources = _match_names(last, map(str, last.feature_names_in_), sources)
    by_feature = [own or (len(columns),) for own in sources.values()]
    lengths = np.array(list(map(len, by_feature)))
    entries = 1.0 / lengths.repeat(lengths), [*chain(*by_feature)], np.append(0, lengths.cumsum())
    return csr_array(entries, shape=(len(by_feature), len(columns) + 1))


def _trace_steps(steps: Iterable[BaseEstimator], sources: Sources) -> Sources:
    for step in steps:
        sources = _trace_step(step, sources)
    return sources


def _trace_step(step: BaseEstimator, inputs: Sources) -> Sources:
    features = _name_features(step, list(inputs))
    # These transformers know what each feature is made of.
    used = getattr(getattr(step, "_encoder", None), "sources", None)
    if hasattr(step, "powers_"):
        used = [list(compress(inputs, powers)) for powers in step.powers_]
    if used is not None:
        joined = (tuple(chain.from_iterable(inputs[name] for name in names)) for names in used)
        return dict(zip(features, joined, strict=True))
    if hasattr(step, "transformers_"):
        return _match_names(step, features, _trace_branches(step, inputs))
    # The name of a one-hot feature could be mistaken for that of another column.
    is_one_hot = hasattr(step, "categories_") and len(features) != len(inputs)
    pairs = zip(inputs, step.categories_, strict=True) if is_one_hot else ()
    one_hot = {f"{name}_{value}": inputs[name] for name, values in pairs for value in values}
    return _match_names(step, features, inputs | one_hot)


def _name_features(step: BaseEstimator, inputs: list[str]) -> list[str]:
    try:
        names = step.get_feature_names_out(None if hasattr(step, "feature_names_in_") else inputs)
    except AttributeError:
        raise IncompatibleError(
            f"{type(step).__name__} cannot name its features, so shap_values cannot trace them to "
            "columns: give it get_feature_names_out, as feature_names_out='one-to-one' does"
        ) from None
    return list(map(str, names))


def _trace_branches(step: BaseEstimator, inputs: Sources) -> Sources:
    """Trace the features of a `ColumnTransformer`, under their names with and without a prefix."""
    names = pd.Series(list(inputs), list(inputs))
    sources: Sources = {}
    for branch, transformer, columns in step.transformers_:
        span = step.output_indices_[branch]
        # Our own transformer has an array of positions if a branch makes numbers and codes.
        if isinstance(span, slice) and span.start == span.stop:
            continue
        are_labels = isinstance(np.ravel(getattr(columns, "stop", columns))[0], str)
        selected = np.ravel((names.loc if are_labels else names.iloc)[columns]).tolist()
        own = _trace_steps(flatten_pipeline(transformer), {name: inputs[name] for name in selected})
        sources |= own | {f"{branch}__{feature}": source for feature, source in own.items()}
    return sources


def _match_names(step: BaseEstimator, features: Iterable[str], inputs: Sources) -> Sources:
    """Match each feature with the input whose name is its own, or its longest beginning."""
    sources = {}
    for feature in features:
        matches = filter(inputs.__contains__, _iter_prefixes(feature))
        name = next(iter(inputs) if len(inputs) == 1 else matches, None)
        if name is None:
            raise IncompatibleError(
                f"the feature {feature!r} of {type(step).__name__} belongs to no single column, so "
                "shap_values cannot trace it: use permutation_importance, or explain the steps "
                "after this one"
            )
        sources[feature] = inputs[name]
    return sources


def _iter_prefixes(feature: str) -> Iterator[str]:
    yield feature
    plain = feature.removeprefix("missingindicator_")
    yield plain
    yield from (plain[:i] for i in reversed(range(len(plain))) if plain[i] in _SEPARATORS)
