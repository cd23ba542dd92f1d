"""Splits of rows whose target stays with its parties, so that no splitter here can read it."""

from __future__ import annotations

from collections.abc import Sequence
from numbers import Integral
from typing import Any

import dask.array as da
import numpy as np
from numpy.typing import NDArray
from sklearn.base import BaseEstimator, is_classifier
from sklearn.model_selection import PredefinedSplit, StratifiedKFold, check_cv
from sklearn.utils import check_random_state

from dask_dml._call.runtime.runtime import default_runtime
from dask_dml._call.runtime.study import refuse_in_study
from dask_dml._data.blocks.parties.access import amounts_error, are_amounts
from dask_dml._data.collections.chunking import split_evenly
from dask_dml._data.collections.dask_arrays import cull_array
from dask_dml._data.collections.selection import Split
from dask_dml._data.inputs.containers import container_of
from dask_dml._data.inputs.rows import open_rows
from dask_dml._data.parties.federated_dataset import JoinedDataset, JoinedRows
from dask_dml._utils.hashing import hash_value
from dask_dml.core._estimator import draw_seed
from dask_dml.errors import DataError, IncompatibleError
from dask_dml.model_selection._candidate_fits import as_indices
from dask_dml.model_selection._lazy_folds import resolve_lazy_cv


def resolve_cv(cv: object, estimator: BaseEstimator, X: object, y: Any, groups: object) -> Any:
    """Return a list of splits for parties and for lazy folds, and otherwise ``cv`` itself."""
    rows = open_rows(X)
    if isinstance(cv, str) and cv == "parties":
        return _leave_one_party_out(rows.X)
    dataset = rows.pinned
    if dataset is None:
        return resolve_lazy_cv(cv, estimator, X, y, groups)
    is_number = isinstance(cv, Integral | None)
    splitter = check_cv(cv)
    is_stratified = type(cv) is StratifiedKFold or (is_number and is_classifier(estimator))
    if is_stratified and (is_number or container_of(y).is_lazy):
        sizes = split_evenly(len(y), splitter.n_splits)
        seed = splitter.random_state if splitter.shuffle else 0
        return _list_splits(stratify_at_parties(dataset, y, sizes, seed))
    if is_number:  # Folds across the parties could cut a single row off one.
        lengths = map(len, dataset.party_rows.values())
        return _list_splits(
            np.concatenate([np.arange(n) * splitter.n_splits // n for n in lengths])
        )
    try:
        splits = splitter.split(dataset, y, groups)
        return [(np.sort(as_indices(train)), np.sort(as_indices(test))) for train, test in splits]
    except IncompatibleError as error:
        raise IncompatibleError(
            f"cv={cv!r} reads the target or the groups, which stay with the parties "
            f"{rows.parties}: use a number of folds, 'parties', KFold, StratifiedKFold, "
            "ShuffleSplit, or a list of splits"
        ) from error


def _leave_one_party_out(X: object) -> list[Split]:
    if not (isinstance(X, JoinedRows) and len(X.owners) > 1):
        given = repr(X) if container_of(X).is_joined else f"a {type(X).__name__}"
        raise IncompatibleError(
            f"cv='parties' needs two or more parties that hold different rows, but X is {given}: "
            "open their stores with join='rows' and owners=[...], or give a number of folds"
        )
    lengths = [len(span) for span in X.party_rows.values()]
    return _list_splits(np.repeat(np.arange(len(lengths)), lengths))


def _list_splits(folds: NDArray[np.intp]) -> list[Split]:
    return list(PredefinedSplit(folds).split())


def stratify_at_parties(
    dataset: JoinedDataset, labels: Any, sizes: Sequence[int], random_state: object
) -> NDArray[np.intp]:
    """Deal the rows to sets of given sizes, evenly by party and class; return each row's set."""
    assert dataset.parties is not None
    if dataset.y is None or getattr(labels, "name", None) != dataset.y.name:
        # The counts of these values leave each site unmasked.
        refuse_in_study("stratifying by other values than the target", "use its name, or KFold")
    reader = default_runtime().place(dataset.parties).reader
    seed = draw_seed(check_random_state(random_state))
    # In this order, any stretch has its share of each set.
    spread = np.concatenate([(np.arange(size) + 0.5) / max(size, 1) for size in sizes])
    turns = np.repeat(np.arange(len(sizes)), sizes)[np.argsort(spread, kind="stable")]
    if not isinstance(labels, da.Array):
        labels = da.from_array(np.ravel(labels), chunks=(dataset.grid.row_chunks,))
    own_labels = {
        party: cull_array(labels[span.start : span.stop])
        for party, span in dataset.party_rows.items()
    }
    counts = {
        party: reader.run(party, count_labels, party, own) for party, own in own_labels.items()
    }
    # One class is dealt at all parties before the next, so that even a rare one reaches all sets.
    groups = sorted((label, party) for party in counts for label in counts[party])
    ends = np.cumsum([counts[party][label] for label, party in groups])
    stretches = dict(zip(groups, np.split(turns, ends[:-1]), strict=True))
    stores = {owner.name: owner.dataset for owner in dataset.owners}
    dealt = []
    for party, own in own_labels.items():
        own_turns = np.concatenate([stretches[label, party] for label in counts[party]])
        secret = cull_array(stores[party].X.blocks[0, 0])
        dealt.append(reader.run(party, deal_turns, own, own_turns, seed, secret))
    return np.concatenate(dealt)


def count_labels(party: str, labels: da.Array) -> dict[Any, int]:
    """Return the size of each class, in ascending order of the classes."""
    values = labels.compute(scheduler="synchronous")
    if values.size != len(values):
        raise DataError(
            "stratifying needs one column of class labels, but this target has the shape "
            f"{values.shape}: leave out stratify=, or use KFold"
        )
    classes, counts = np.unique(values, return_counts=True)
    if are_amounts(classes, counts):
        raise amounts_error(party, "stratifying", "Leave out stratify=, use KFold")
    return dict(zip(classes.tolist(), counts.tolist(), strict=True))


def deal_turns(
    labels: da.Array, turns: NDArray[np.intp], seed: int, secret: da.Array
) -> NDArray[np.intp]:
    """Give the rows their ``turns`` class by class, and at random within a class."""
    _, codes = np.unique(labels.compute(scheduler="synchronous").ravel(), return_inverse=True)
    # Whoever knew the random order could read the labels off the result.
    key = hash_value([seed, secret.to_delayed().item().compute(scheduler="synchronous")])
    draws = np.random.default_rng(list(key.encode())).random(len(codes))
    dealt = np.empty_like(turns)
    dealt[np.lexsort((draws, codes))] = turns
    return dealt
