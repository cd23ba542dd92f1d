"""Ranking items by their scores, and measuring how good a ranking is."""

from __future__ import annotations

import warnings
from numbers import Integral
from typing import Any

import dask
import numpy as np
import pandas as pd
from numpy.typing import NDArray
from pandas.api.types import is_numeric_dtype, is_object_dtype

from dask_dml._data.compute import compute
from dask_dml._data.dask_frames import is_dask_frame
from dask_dml._engine.blas import single_threaded_blas
from dask_dml.errors import DataError
from dask_dml.recommendation._interactions import open_interactions

# Scores are computed in tiles of this many users and items, which fit into the CPU's cache.
_TILE_USERS = 256
_TILE_ITEMS = 512


def check_k(k: Any) -> int:
    """Return the length of a ranking, or raise ValueError."""
    if not isinstance(k, Integral) or k < 1:
        raise ValueError(f"k must be an integer >= 1, got {k!r}")
    return int(k)


def find_best(
    queries: NDArray[Any],
    items: NDArray[Any],
    excluded: Any,
    k: int,
    allowed: NDArray[np.intp] | None = None,
) -> pd.DataFrame:
    """Find the k rows of ``items`` that have the largest dot product with each row of ``queries``.

    ``excluded`` is a CSR matrix of the pairs to leave out. The result has the columns "query" and
    "item", which are row numbers, and "rank" and "score". Among ties, the first item wins.
    ``allowed`` has the sorted numbers of the rows of ``items`` to choose from, by default all.
    """
    from dask_dml.recommendation._kernels import keep_best

    numbers = np.arange(len(items), dtype=np.int64)
    if allowed is not None:
        numbers = numbers[allowed]
        items = items[allowed]
    shape = (len(queries), min(k, len(items)))
    scores = np.full(shape, -np.inf, np.float32)
    best = np.zeros(shape, np.int64)
    indptr = excluded.indptr.astype(np.int64)
    indices = excluded.indices.astype(np.int64)
    with single_threaded_blas():
        for first in range(0, len(queries), _TILE_USERS):
            own = slice(first, first + _TILE_USERS)
            for start in range(0, len(items), _TILE_ITEMS):
                some = slice(start, start + _TILE_ITEMS)
                tile = queries[own] @ items[some].T
                keep_best(tile, numbers[some], indptr[first:], indices, scores[own], best[own])
    order = np.lexsort((best, -scores))
    scores[:], best[:] = np.take_along_axis(scores, order, 1), np.take_along_axis(best, order, 1)
    rows, positions = np.nonzero(is_found := scores > -np.inf)
    return pd.DataFrame(
        {"query": rows, "item": best[is_found], "rank": positions + 1, "score": scores[is_found]}
    )


def ranking_metrics(
    recommended: Any, test: Any, user: str = "user", item: str = "item", k: int | None = None
) -> dict[str, float]:
    """Measure how well recommendations predict the interactions of a test set.

    Each metric is a mean over the users in ``test``. A user without recommendations scores zero.
    Lazy tables are joined on the workers.

    Parameters
    ----------
    recommended : pandas or Dask DataFrame
        Has the two id columns and ``rank``, which starts at 1, as `ALS.recommend` returns them.
    test : pandas or Dask DataFrame, or the path of table files
        The relevant pairs of a user and an item. A repeated pair counts once.
    user, item : str
        The names of the id columns.
    k : int, optional
        The number of ranks that count. The default is the highest rank in ``recommended``.

    Returns
    -------
    dict of str to float
        ``recall`` is the number of hits over the smaller of k and the number of the user's relevant
        items. ``precision`` is the number of hits over k. ``ndcg`` is the normalized discounted
        cumulative gain (Järvelin & Kekäläinen 2002), which rewards hits near the top.

    Raises
    ------
    DataError
        If a column is missing, or if ``test`` has no rows.

    Warns
    -----
    UserWarning
        If some users in ``test`` have no recommendations. It says how many.

    Examples
    --------
    >>> import pandas as pd
    >>> from dask_dml.recommendation import ranking_metrics
    >>> best = pd.DataFrame({"user": "ann", "item": ["tea", "jam"], "rank": [1, 2]})
    >>> ranking_metrics(best, pd.DataFrame({"user": ["ann"], "item": ["tea"]}))
    {'recall': 1.0, 'precision': 0.5, 'ndcg': 1.0}
    """
    k = None if k is None else check_k(k)
    best, relevant = _match_ids(
        open_interactions(recommended, [user, item, "rank"], "recommended"),
        open_interactions(test, [user, item], "test").dropna(),
    )
    relevant = relevant.drop_duplicates()
    counts = relevant.groupby("user").size().rename("n_relevant").reset_index()
    hits = (
        best.merge(relevant, on=["user", "item"])
        .groupby(["user", "item"])["rank"]
        .min()
        .reset_index()
    )
    served = counts.merge(best[["user"]].drop_duplicates(), on="user")
    parts = [
        hits.merge(counts, on="user").groupby(["rank", "n_relevant"]).size(),
        counts["n_relevant"].size,
        served["n_relevant"].size,
        best["rank"].min(),
        best["rank"].max(),
    ]
    by_kind, n_users, n_served, first, last = compute(*parts)
    if not n_users:
        raise DataError("test has no rows: pass the interactions that were held out")
    if not pd.isna(first) and first < 1:
        raise DataError(f"recommended has the rank {first}, but the best item must have rank 1")
    if n_served < n_users:
        warnings.warn(
            f"recommended has no rows for {n_users - n_served:,} of the {n_users:,} users in test, "
            "who score zero: recommend to them too, as with ALS.recommend(users=...), or drop them "
            "from test",
            UserWarning,
            stacklevel=2,
        )
    k = k or (1 if pd.isna(last) else int(last))
    found = by_kind.sort_index().rename("n").reset_index().query(f"rank <= {k}")
    n_hits = found["n"]
    ranks = found["rank"]
    possible = found["n_relevant"].clip(upper=k)
    ideal = np.cumsum(1.0 / np.log2(np.arange(k) + 2.0))[possible.to_numpy(int) - 1]
    sums = {
        "recall": n_hits / possible,
        "precision": n_hits / k,
        "ndcg": n_hits / np.log2(ranks + 1.0) / ideal,
    }
    return {name: float(values.sum() / n_users) for name, values in sums.items()}


def _match_ids(best: Any, relevant: Any) -> list[Any]:
    """Give two tables the same library, and their id columns the same dtypes and fixed names.

    Dask's merges would miss pairs whose ids are equal but have different types.
    """
    dtypes = {}
    for name in relevant.columns:
        kinds = [getattr(t[name].dtype, "categories", t[name]).dtype for t in (best, relevant)]
        if len({*map(is_numeric_dtype, kinds)}) > 1 and not any(map(is_object_dtype, kinds)):
            raise DataError(
                f"the ids in {name!r} are {kinds[0]} in recommended, but {kinds[1]} in test: "
                "convert them with astype"
            )
        dtypes[name] = pd.concat([pd.Series(dtype=kind) for kind in kinds]).dtype
    names = dict(zip(dtypes, ("user", "item"), strict=True))
    tables = [table.astype(dtypes).rename(columns=names) for table in (best, relevant)]
    if not any(map(is_dask_frame, tables)):
        return tables
    import dask.dataframe as dd

    with dask.config.set({"dataframe.convert-string": False}):
        return [t if is_dask_frame(t) else dd.from_pandas(t, 1, sort=False) for t in tables]
