"""Ranking items by their scores, and measuring how good a ranking is."""

from __future__ import annotations

from numbers import Integral
from typing import Any

import dask
import numpy as np
import pandas as pd
from numpy.typing import NDArray
from pandas.api.types import is_numeric_dtype, is_object_dtype
from scipy.sparse import csr_array

from dask_dml._data.collections.compute import compute
from dask_dml._data.collections.dask_frames import is_dask_frame
from dask_dml._math import kernels
from dask_dml._math.blas import single_threaded_blas
from dask_dml._utils.batches import batch_slices
from dask_dml._utils.call_site import warn_at_call_site
from dask_dml._utils.compat.stdlib import ordering_catchers
from dask_dml.errors import DataError, DataWarning
from dask_dml.recommendation._interactions import open_interactions

# Scores are computed in tiles of this many users and items, which fit into the CPU's cache.
_TILE_USERS = 256
_TILE_ITEMS = 512


def check_k(k: object) -> int:
    """Return the length of a ranking, or raise ValueError."""
    if not isinstance(k, Integral) or int(k) < 1:
        raise ValueError(f"k must be an integer >= 1, got {k!r}")
    return int(k)


def find_best(
    queries: NDArray[np.floating[Any]],
    items: NDArray[np.floating[Any]],
    excluded: csr_array,
    k: int,
    allowed: NDArray[np.intp] | None = None,
) -> pd.DataFrame:
    """Find the k rows of ``items`` that have the largest dot product with each row of ``queries``.

    ``excluded`` is a CSR matrix of the pairs to leave out. The result has the columns "query" and
    "item", which are row numbers, and "rank" and "score". Among ties, the first item wins.
    ``allowed`` has the sorted numbers of the rows of ``items`` to choose from, by default all.
    """
    item_numbers = np.arange(len(items), dtype=np.int64)
    if allowed is not None:
        item_numbers = item_numbers[allowed]
        items = items[allowed]
    shape = (len(queries), min(k, len(items)))
    scores = np.full(shape, -np.inf, np.float32)
    best = np.zeros(shape, np.int64)
    indptr = excluded.indptr.astype(np.int64)
    indices = excluded.indices.astype(np.int64)
    with single_threaded_blas():
        for tile_queries in batch_slices(len(queries), _TILE_USERS):
            for tile_items in batch_slices(len(items), _TILE_ITEMS):
                tile = queries[tile_queries] @ items[tile_items].T
                kernels.keep_best(
                    tile,
                    items=item_numbers[tile_items],
                    indptr=indptr[tile_queries.start : tile_queries.stop + 1],
                    excluded=indices,
                    scores=scores[tile_queries],
                    best=best[tile_queries],
                )

    return _list_by_rank(scores, best)


def _list_by_rank(scores: NDArray[np.float32], best: NDArray[np.int64]) -> pd.DataFrame:
    """Sort each query's heap of scores and items in place, and return them as one table.

    The places that no item has filled have the score -inf, and are left out.
    """
    order = np.lexsort((best, -scores))
    scores[:] = np.take_along_axis(scores, order, axis=1)
    best[:] = np.take_along_axis(best, order, axis=1)
    is_found = scores > -np.inf
    rows, positions = np.nonzero(is_found)
    return pd.DataFrame(
        {"query": rows, "item": best[is_found], "rank": positions + 1, "score": scores[is_found]}
    )


@ordering_catchers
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
    DataWarning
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
        open_interactions(recommended, [user, item, "rank"], "recommended").values,
        open_interactions(test, [user, item], "test").values.dropna(),
    )
    relevant = relevant.drop_duplicates()
    test_users = relevant.groupby("user").size().rename("n_relevant").reset_index()
    # A hit is a relevant pair that was recommended. If it is repeated, its best rank counts.
    hits = (
        best.merge(relevant, on=["user", "item"])
        .groupby(["user", "item"])["rank"]
        .min()
        .reset_index()
    )
    served_users = test_users.merge(best[["user"]].drop_duplicates(), on="user")
    # What a hit adds to a metric depends only on its rank and on its user's number of relevant
    # items, so it is enough to count the hits by these two.
    hit_counts, n_users, n_served, min_rank, max_rank = compute(
        hits.merge(test_users, on="user").groupby(["rank", "n_relevant"]).size(),
        test_users["n_relevant"].size,
        served_users["n_relevant"].size,
        best["rank"].min(),
        best["rank"].max(),
    )
    if not n_users:
        raise DataError("test has no rows: pass the interactions that were held out")
    if not pd.isna(min_rank) and min_rank < 1:
        raise DataError(f"recommended has the rank {min_rank}, but the best item must have rank 1")
    if n_served < n_users:
        warn_at_call_site(
            f"recommended has no rows for {n_users - n_served:,} of the {n_users:,} users in test, "
            "who score zero: recommend to them too, as with ALS.recommend(users=...), or drop them "
            "from test",
            DataWarning,
        )
    if k is None:
        k = 1 if pd.isna(max_rank) else int(max_rank)
    return _average_metrics(hit_counts, n_users, k)


def _average_metrics(hit_counts: pd.Series[int], n_users: int, k: int) -> dict[str, float]:
    """Return the mean recall, precision and NDCG at k over ``n_users`` users.

    A hit is a recommended item that is relevant. ``hit_counts`` counts the hits by their ``rank``
    and by ``n_relevant``, the number of their user's relevant items.
    """
    hits = hit_counts.sort_index().rename("n").reset_index().query(f"rank <= {k}")
    n_hits = hits["n"]
    ranks = hits["rank"]
    max_hits = hits["n_relevant"].clip(upper=k)
    all_ranks = np.arange(1, k + 1)
    discounts = 1.0 / np.log2(all_ranks + 1.0)
    # The gain of a perfect ranking, which has hits in its first `max_hits` places.
    ideal_gain = np.cumsum(discounts)[max_hits.to_numpy(int) - 1]
    terms = {
        "recall": n_hits / max_hits,
        "precision": n_hits / k,
        "ndcg": n_hits / np.log2(ranks + 1.0) / ideal_gain,
    }
    return {name: float(values.sum() / n_users) for name, values in terms.items()}


def _match_ids(best: Any, relevant: Any) -> list[Any]:
    """Return both tables ready to merge, with id columns "user" and "item" of the same dtypes.

    If one is a Dask DataFrame, the other becomes one too. Dask's merges would miss pairs whose ids
    are equal but have different types.
    """
    common_dtypes = {}
    for name in relevant.columns:  # the user column, and then the item column
        dtypes = [_get_id_dtype(best[name]), _get_id_dtype(relevant[name])]
        is_only_one_numeric = is_numeric_dtype(dtypes[0]) != is_numeric_dtype(dtypes[1])
        if is_only_one_numeric and not any(map(is_object_dtype, dtypes)):
            raise DataError(
                f"the ids in {name!r} are {dtypes[0]} in recommended, but {dtypes[1]} in test: "
                "convert them with astype"
            )
        # Concatenation finds a dtype that can hold both.
        common_dtypes[name] = pd.concat([pd.Series(dtype=dtype) for dtype in dtypes]).dtype
    names = dict(zip(common_dtypes, ("user", "item"), strict=True))
    tables = [table.astype(common_dtypes).rename(columns=names) for table in (best, relevant)]
    if not any(map(is_dask_frame, tables)):
        return tables
    from dask_dml._utils.compat.dask import join_partitions

    return [t if is_dask_frame(t) else join_partitions([dask.delayed(t)], t[:0]) for t in tables]


def _get_id_dtype(column: Any) -> Any:
    """Return the dtype of a column, or that of its categories if it is categorical."""
    dtype = column.dtype
    return dtype.categories.dtype if isinstance(dtype, pd.CategoricalDtype) else dtype
