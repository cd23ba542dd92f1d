"""`ALS`, which factorizes a table of interactions and recommends items."""

from __future__ import annotations

import math
from collections.abc import Hashable, Iterable
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import pairwise
from operator import is_not
from typing import Any, NamedTuple, Self

import dask
import dask.array as da
import numpy as np
import pandas as pd
from dask.delayed import delayed
from numpy.typing import NDArray
from scipy.sparse import csr_array
from sklearn.utils.validation import check_is_fitted

from dask_dml._call.runtime.supervision import supervised
from dask_dml._data.collections.compute import compute
from dask_dml._data.collections.dask_arrays import join_chunks
from dask_dml._data.collections.dask_frames import as_predictions
from dask_dml._data.inputs.containers import LocalTable, Table
from dask_dml._data.inputs.rows import Rows
from dask_dml._engine.data_summary import DataSummaryQuery
from dask_dml._math.blas import single_threaded_blas
from dask_dml._math.matrix.operations import empty_csr
from dask_dml._utils.batches import even_edges
from dask_dml._utils.param_validation import Count, Positive, with_parameters
from dask_dml._utils.serialization import check_arrays, require
from dask_dml._utils.typing import Array
from dask_dml.core._estimator import Estimator, RunParameters, draw_seed
from dask_dml.errors import DataError, IncompatibleError
from dask_dml.recommendation._interactions import (
    Entries,
    Ids,
    Schema,
    as_delayed,
    filter_by_ids,
    find_positions,
    open_interactions,
)
from dask_dml.recommendation._ranking import check_k, find_best
from dask_dml.recommendation._solver import (
    ALSObjective,
    ALSSolver,
    FixedSide,
    RowMoments,
)

# The default regularization. For ratings, its unit is their standard deviation.
_IMPLICIT_PENALTY = 20.0
_RATINGS_PENALTY = 12.0
_CHUNK_ENTRIES = 1_000_000  # entries in each chunk of the training matrix
# A partition of the recommendations computes at most this many scores, and returns this many rows.
_PARTITION_SCORES = 1e9
_PARTITION_ROWS = 1e6
_MAX_PARTS = 512  # A shuffle needs a task for each pair of an input and an output partition.


@with_parameters
class ALS(RunParameters, Estimator):
    """Recommends items by matrix factorization with alternating least squares.

    Parameters
    ----------
    user, item : str
        The names of the columns with the ids, which may have any type. To save the model, they
        must be numbers, strings, UUIDs, dates, tuples of these, or timestamps without a time zone.
    value : str, optional
        The name of the column with the counts or the ratings. By default, each row counts as 1.
    implicit : bool
        Whether rows are signs of interest, such as clicks, and not ratings to predict. The counts
        of a repeated pair are added, whereas its ratings are averaged.
    n_factors : int
        The length of the vector of each user and item.
    confidence : float
        For implicit feedback, the weight of a pair with a count of 1. The weight is proportional to
        the count, and pairs without an interaction have a weight of 1.
    regularization : float, optional
        The penalty on the squares of the factors. The default is 20 for implicit feedback, and 12
        times the standard deviation of ratings. It is lower with fewer than about 50,000 pairs.
    max_iter : int
        The number of iterations. Each updates the user factors and the item factors.
    random_state : int, RandomState or None
        Seed for the initial factors. Results are reproducible even if this is None.

    Attributes
    ----------
    user_ids_, item_ids_ : ndarray of shape (n_users,) and (n_items,)
        The ids, in sorted order.
    user_factors_, item_factors_ : ndarray of float32, shape (n_users or n_items, n_factors)
    user_biases_, item_biases_ : ndarray of float32, shape (n_users,) and (n_items,)
        Zero for implicit feedback.
    mean_ : float
        The mean rating, or zero for implicit feedback.
    regularization_ : float

    Notes
    -----
    The score of a pair is the dot product of its factors, plus both biases and `mean_`. For
    implicit feedback, ALS minimizes the weighted squared error of all pairs, whose targets are
    1 or 0 (Hu, Koren & Volinsky 2008). For ratings, it minimizes that of the rated pairs (Koren,
    Bell & Volinsky 2009). The result does not depend on the order or partitioning of the rows.

    The first request after fitting or loading indexes the users. The time of later requests for a
    few users does not depend on how many the model knows.

    Examples
    --------
    >>> import pandas as pd
    >>> from dask_dml.recommendation import ALS
    >>> bought = pd.DataFrame({
    ...     "customer": ["ann", "ann", "bob", "bob", "cem", "dee"],
    ...     "product": ["tea", "jam", "tea", "jam", "tea", "gin"],
    ... })
    >>> als = ALS(user="customer", item="product", n_factors=2).fit(bought)
    >>> als.recommend(k=1, users=["cem"], exclude=bought).compute().drop(columns="score")
      customer product  rank
    0      cem     jam     1
    """

    user: str = field(default="user", kw_only=False)
    item: str = field(default="item", kw_only=False)
    value: str | None = field(default=None, kw_only=False)
    implicit: bool = True
    n_factors: Count = 32
    confidence: Positive = 5.0
    regularization: Positive | None = None
    max_iter: Count = 15
    random_state: Any = None

    def fit(self, X: Any, y: Any = None) -> Self:
        """Learn the factors.

        Parameters
        ----------
        X : pandas or Dask DataFrame, or the path of table files
            One row for each interaction. The workers keep all of them during the fit.
        y : array-like, optional
            Not used. It lets a search pass the column `value` to a regression scorer.

        Raises
        ------
        DataError
            If X has no rows, lacks a column, or has missing values or negative counts.
        """
        self._check_arguments()
        if y is not None and self.value is None:
            raise IncompatibleError("ALS.fit takes no y: name a column of X, as in ALS(value=...)")
        schema = self._table_schema
        table = open_interactions(X, schema.columns)
        ids = schema.find_ids(table)
        if not ids.n_rows:
            raise DataError("X has no rows: pass at least one interaction")
        n_users = len(ids.users)
        n_items = len(ids.items)
        n_factors = int(self.n_factors)

        with self._open_run(self._stack_sides(table, ids)) as run:
            summary = run.summarize(DataSummaryQuery(self._target_kind, run.source.feature_names))
            counts, sums, squares = run.executor.run_round(RowMoments(range(n_users))).total
            objective = self._choose_objective(counts, sums, squares)
            solver = ALSSolver(
                objective,
                n_users=n_users,
                n_items=n_items,
                n_factors=n_factors,
                max_iter=int(self.max_iter),
                seed=draw_seed(self.random_state),
            )
            state, passes = run.train(solver, run.describe("alternating least squares"), summary)

        self.__dict__.pop("_user_cache", None)  # It would keep the previous factors in memory.
        self.user_ids_ = ids.users
        self.item_ids_ = ids.items
        # The last round has solved for the users, and has also set `state.items`.
        self.user_factors_, self.user_biases_ = _split_biases(state.solved, n_factors)
        assert state.items is not None
        self.item_factors_, self.item_biases_ = _split_biases(state.items, n_factors)
        self.mean_ = objective.mean
        self.regularization_ = objective.regularization
        self.n_iter_ = state.n_iter
        self.n_passes_ = passes
        self.feature_names_in_ = np.array(schema.columns, object)
        self.n_features_in_ = len(schema.columns)
        return self

    def predict(self, X: Any) -> Any:
        """Return the score of each pair of a user and an item: for ratings, the predicted rating.

        An unknown user counts as the average user, and an unknown item has zero factors and bias.

        Parameters
        ----------
        X : pandas or Dask DataFrame with the two id columns

        Returns
        -------
        ndarray of float64 and shape (n,), or a dask Series that is aligned with X
        """
        score_pairs = partial(self._make_scorer().predict, self._index_users())
        pairs = open_interactions(X, [self.user, self.item])
        return as_predictions(pairs.map_raw(score_pairs, np.empty(0)))

    @supervised
    def recommend(
        self,
        k: int = 10,
        users: Any = None,
        exclude: Any = None,
        items: Iterable[Hashable] | None = None,
    ) -> Any:
        """Return the best items of each user, as a lazy frame that is computed on the workers.

        Parameters
        ----------
        k : int
            The number of items for each user. A user gets fewer if there are not enough.
        users : array-like of ids, optional
            By default, all users of the training data. An unknown one counts as the average user.
        exclude : pandas or Dask DataFrame, or the path of table files, optional
            Pairs that must not be recommended, usually the training data. All rows are read, so
            for a quick answer pass only those of `users`.
        items : array-like or set of ids, optional
            The only items that may be recommended, such as those in stock. Those that were not in
            the training data are skipped. By default, all items may be recommended.

        Returns
        -------
        Dask DataFrame
            Has the two id columns, ``rank``, which starts at 1, and ``score``.

        Raises
        ------
        DataError
            If `items` has ids of the wrong type, or none that the model knows.
        """
        scorer = self._make_scorer().restrict_to(items)
        fitted_users = self._index_users()
        k = check_k(k)
        ids = fitted_users.ids if users is None else _as_ids(users, "users")
        vectors = fitted_users.get_vectors(ids.to_series(name="users"))
        ids_only_schema = replace(self._table_schema, value=None)
        if exclude is None:
            exclude = pd.DataFrame({self.user: [], self.item: []})
        excluded_pairs = open_interactions(exclude, ids_only_schema.columns, "exclude")
        if users is not None and not excluded_pairs.is_lazy:
            # The pairs of other users need not go to the cluster.
            excluded_pairs = LocalTable(filter_by_ids(excluded_pairs.values, self.user, ids))

        # One task ranks the items for each range of users.
        edges, excluded_by_range = scorer.shuffle(ids_only_schema, excluded_pairs, ids, k)
        shared = as_delayed(scorer)
        rank = delayed(_Scorer.rank, pure=False)
        parts = [
            rank(shared, as_delayed(ids[start:stop]), as_delayed(vectors[start:stop]), matrix, k)
            for (start, stop), matrix in zip(pairwise(edges), excluded_by_range, strict=True)
        ]
        return scorer.to_frame(parts, ids)

    @supervised
    def recommend_new(self, X: Any, k: int = 10, items: Iterable[Hashable] | None = None) -> Any:
        """Recommend items to users from their rows in X alone, without refitting.

        The users' factors are solved with the items fixed. Items that they have are left out.
        A user whose items are all unknown counts as the average user.

        Parameters
        ----------
        X : pandas or Dask DataFrame
            Interactions, with the same columns as in `fit`.
        k : int
            The number of items for each user. A user gets fewer if there are not enough.
        items : array-like or set of ids, optional
            The only items that may be recommended, as in `recommend`. Rows of X with other items
            still count towards the users' factors.

        Returns
        -------
        DataFrame
            As from `recommend`, but lazy only if X is.

        Raises
        ------
        DataError
            If `items` has ids of the wrong type, or none that the model knows.
        """
        scorer = self._make_scorer().restrict_to(items)
        k = check_k(k)
        schema = self._table_schema
        table = open_interactions(X, schema.columns)
        user_ids = _as_index(schema.find_ids(table).users)
        if not table.is_lazy:
            entries = schema.encode(table.values, user_ids, scorer.items)
            matrix = schema.to_matrix([entries], shape=(len(user_ids), len(scorer.items)))
            return scorer.fold_in(user_ids, matrix, k)

        # For a lazy frame, one task does the same for each range of users.
        edges, interactions = scorer.shuffle(schema, table, user_ids, k)
        shared = as_delayed(scorer)
        fold_in = delayed(_Scorer.fold_in, pure=False)
        parts = [
            fold_in(shared, as_delayed(user_ids[start:stop]), matrix, k)
            for (start, stop), matrix in zip(pairwise(edges), interactions, strict=True)
        ]
        return scorer.to_frame(parts, user_ids)

    def similar_items(self, items: Any, k: int = 10) -> pd.DataFrame:
        """Return the k other items whose factors have the highest cosine similarity to each item's.

        Parameters
        ----------
        items : array-like of ids
        k : int

        Returns
        -------
        pandas.DataFrame
            Has the item column, ``similar_item``, ``rank`` and ``score``.

        Raises
        ------
        DataError
            If an item was not in the training data.
        """
        check_is_fitted(self)
        if self.item == "similar_item":
            raise IncompatibleError(
                "the result has a column 'similar_item' of its own: give ALS(item=...) another name"
            )
        all_items = _as_index(self.item_ids_)
        given = _as_ids(items, "items")
        positions = find_positions(all_items, given.to_series(name="items"))
        unknown = given[positions < 0]
        if len(unknown):
            raise DataError(f"the items {unknown[:5].tolist()} are unknown: pass some of item_ids_")
        norms = np.linalg.norm(self.item_factors_, axis=1, keepdims=True)
        unit_vectors = self.item_factors_ / np.where(norms > 0.0, norms, np.float32(1.0))
        # An item is not listed as similar to itself.
        queries = np.arange(len(given))
        itself = csr_array(
            (np.ones(len(given)), (queries, positions)), shape=(len(given), len(all_items))
        )
        best = find_best(unit_vectors[positions], unit_vectors, excluded=itself, k=check_k(k))
        return _insert_ids(best, given, all_items, names=(self.item, "similar_item"))

    def __getstate__(self) -> dict[str, Any]:
        state = super().__getstate__()
        state.pop("_user_cache", None)
        return state

    @property
    def _table_schema(self) -> Schema:
        return Schema(self.user, self.item, self.value, bool(self.implicit))

    def _stack_sides(self, table: Table, ids: Ids) -> Rows:
        """Return the matrix with a row for each user and each item, and the rows' numbers as y.

        Rows are dealt out to the chunks in turn, so that each gets its share of the popular items.
        """
        schema = self._table_schema
        n_ids = len(ids.users) + len(ids.items)
        # Each of the table's `ids.n_rows` interactions becomes two entries of the matrix.
        n_chunks = min(math.ceil(2 * ids.n_rows / _CHUNK_ENTRIES), _MAX_PARTS, n_ids)
        lengths = tuple(len(range(i, n_ids, n_chunks)) for i in range(n_chunks))
        width = max(len(ids.users), len(ids.items))
        edges = np.cumsum((0, *lengths))
        encode = partial(
            _encode_both_sides, schema, _as_index(ids.users), _as_index(ids.items), edges
        )
        chunks = schema.shuffle(table, encode, edges.tolist(), width)
        X = join_chunks(chunks, csr_array, (lengths, (width,)), empty_csr(width, np.dtype("f8")))
        y = da.concatenate([da.arange(i, n_ids, n_chunks, chunks=-1) for i in range(n_chunks)])
        # Every chunk depends on the whole table, so it is computed once and kept.
        X, y = dask.persist(X, y, scheduler=self._choose_scheduler(table), optimize_graph=False)
        return Rows(X, y)

    def _choose_scheduler(self, table: Table) -> object:
        """Return the Dask scheduler that computes the training matrix; None is Dask's default."""
        client = self._runtime()._cluster_client()
        if client is not None:
            return client
        # A Dask frame may hold data that only its cluster can compute.
        return None if table.is_lazy else "threads"

    def _choose_objective(
        self, counts: NDArray[np.int64], sums: Array, squares: Array
    ) -> ALSObjective:
        """Return the constants of the loss, given each user's count, sum and sum of squares."""
        n_pairs = int(counts.sum())
        if not n_pairs:
            raise DataError(f"column {self.value!r} is 0 in every row: pass positive counts")
        mean = 0.0 if self.implicit else float(sums.sum() / n_pairs)
        # With few pairs, the usual penalty would shrink all factors to zero.
        if self.implicit:
            default_penalty = min(_IMPLICIT_PENALTY, 0.1 * math.sqrt(n_pairs))
        else:
            variance = squares.sum() / n_pairs - mean**2
            spread = 1.0 if variance <= 0.0 else math.sqrt(variance)
            default_penalty = min(_RATINGS_PENALTY, 0.05 * math.sqrt(n_pairs)) * spread
        penalty = float(self.regularization or default_penalty)
        return ALSObjective(bool(self.implicit), float(self.confidence), penalty, mean)

    def _make_scorer(self) -> _Scorer:
        check_is_fitted(self)
        return _Scorer(
            schema=self._table_schema,
            objective=ALSObjective(
                bool(self.implicit), float(self.confidence), self.regularization_, self.mean_
            ),
            items=_as_index(self.item_ids_),
            item_vectors=np.column_stack([self.item_factors_, self.item_biases_]),
            average_user=self._index_users().average,
        )

    def _index_users(self) -> _Users:
        """Return the lookup of users by id, which is cached until a fitted array is replaced."""
        arrays = (self.user_ids_, self.user_factors_, self.user_biases_)
        cache: _UserCache | None = vars(self).get("_user_cache")
        if cache is None or any(map(is_not, cache.arrays, arrays)):
            cache = _UserCache(arrays, _Users.of(*arrays))
            self._user_cache = cache
        return cache.users

    def _check_arguments(self) -> None:
        super()._check_arguments()
        columns = self._table_schema.columns
        has_duplicates = len(set(columns)) < len(columns)
        reserved_names = {self.user, self.item} & {"rank", "score"}
        if has_duplicates or reserved_names:
            raise IncompatibleError(
                f"ALS got the columns {columns}, but user, item and value must differ, and the ids "
                "cannot be called 'rank' or 'score': rename a column"
            )
        if not self.implicit and self.value is None:
            raise IncompatibleError(
                "ALS(implicit=False) needs ratings: name their column as value="
            )

    def _restore(self, state: dict[str, Any]) -> None:
        super()._restore(state)
        require(self.regularization_ > 0.0 and math.isfinite(self.mean_), "the objective")
        for side in ("user", "item"):
            ids = getattr(self, f"{side}_ids_")
            factors = getattr(self, f"{side}_factors_")
            biases = getattr(self, f"{side}_biases_")
            require(ids.ndim == 1 and len(ids) and _as_index(ids).is_unique, f"{side}_ids")
            check_arrays(np.float32, (len(ids), self.n_factors), factors=factors)
            check_arrays(np.float32, (len(ids),), biases=biases)


@dataclass(frozen=True, eq=False)
class _Users:
    """The users of a fitted model. Looking some up takes no longer if there are many others.

    The factors and biases are the model's own arrays, which a refit replaces and never changes.
    """

    ids: pd.Index
    factors: NDArray[np.float32]
    biases: NDArray[np.float32]
    average: NDArray[np.float32]

    @classmethod
    def of(cls, ids: NDArray[Any], factors: NDArray[Any], biases: NDArray[Any]) -> Self:
        index = _as_index(ids)
        # pandas builds its hash table in the first lookup, which is not thread-safe. Do it now.
        index.get_indexer(index[:1])
        average_user = np.column_stack([factors, biases]).mean(axis=0)
        return cls(index, factors, biases, average_user)

    def get_vectors(self, ids: pd.Series[Any]) -> NDArray[np.float32]:
        """Return a row of factors and bias for each id. An unknown one gets the average."""
        positions = find_positions(self.ids, ids)
        vectors = np.column_stack([self.factors[positions], self.biases[positions]])
        vectors[positions < 0] = self.average
        return vectors


class _UserCache(NamedTuple):
    """The indexed users, and the fitted attributes from which they were made."""

    arrays: tuple[NDArray[Any], ...]
    users: _Users


@dataclass(frozen=True, eq=False)
class _Scorer:
    """A fitted model without its users, in the form that is sent to the workers.

    The last column of the vectors holds the biases.
    """

    schema: Schema
    objective: ALSObjective
    items: pd.Index
    item_vectors: NDArray[np.float32]
    average_user: NDArray[np.float32]
    allowed: NDArray[np.intp] | None = None  # the positions of the items to recommend, if not all

    def restrict_to(self, items: Iterable[Hashable] | None) -> Self:
        """Return a scorer that recommends only the known ones among ``items``; all if None."""
        if items is None:
            return self
        given = _as_ids(items, "items").dropna()
        positions = find_positions(self.items, given.to_series(name="items"))
        if given.dtype == object:
            # In a list of mixed types, ids of the wrong type would pass for unknown items.
            # Looking up one of each type by itself raises the error for them.
            example_by_type = {type(item): item for item in given[positions < 0]}
            for example in example_by_type.values():
                find_positions(self.items, pd.Series([example], name="items"))
        if not (positions >= 0).any():
            raise DataError(
                f"items has no id that the model knows: found {given[:5].tolist()}, expected ids "
                f"such as {self.items[:3].tolist()}. Pass some of item_ids_, or None for all items"
            )
        return replace(self, allowed=np.unique(positions[positions >= 0]))

    def predict(self, fitted_users: _Users, pairs: pd.DataFrame) -> Array:
        """Score pairs of a user and an item. The last column of each vector is its bias."""
        positions = find_positions(self.items, pairs[self.schema.item])
        users = fitted_users.get_vectors(pairs[self.schema.user])
        is_known = positions >= 0
        items = self.item_vectors[positions] * is_known[:, None]  # The mask zeroes unknown items.
        products = np.einsum("ij,ij->i", users[:, :-1], items[:, :-1], dtype=np.float64)
        user_biases = users[:, -1]
        item_biases = items[:, -1]
        scores: Array = products + user_biases + item_biases + self.objective.mean
        return scores

    def shuffle(
        self, schema: Schema, table: Table, users: pd.Index, k: int
    ) -> tuple[list[int], list[Any]]:
        """Divide the users into ranges that are small enough for one task to rank ``k`` items.

        Returns the edges of the ranges, and for each a Delayed user-item matrix of its rows in
        ``table``.
        """
        n_items = len(self.items if self.allowed is None else self.allowed)
        # A task is limited both in the scores that it computes and in the rows that it returns.
        parts_per_user = max(n_items / _PARTITION_SCORES, min(k, n_items) / _PARTITION_ROWS)
        n_needed = math.ceil(len(users) * parts_per_user)
        n_parts = min(n_needed, _MAX_PARTS, len(users)) if n_needed > 0 else 1
        edges = even_edges(len(users), n_parts)
        encode = partial(schema.encode, users=users, items=self.items)
        return edges, schema.shuffle(table, encode, edges, len(self.items))

    def rank(
        self, users: pd.Index, vectors: NDArray[np.float32], excluded: csr_array, k: int
    ) -> pd.DataFrame:
        """Return each user's k best items. ``vectors`` has a row per user: factors, then bias."""
        queries = vectors.copy()
        queries[:, -1] = 1.0  # so that the dot product includes the item's bias
        best = find_best(queries, self.item_vectors, excluded=excluded, k=k, allowed=self.allowed)
        # The user's bias and the mean do not affect the order, so they are added afterwards.
        offsets = vectors[best["query"], -1] + np.float64(self.objective.mean)
        best = best.assign(score=best["score"].astype(np.float64) + offsets)
        return _insert_ids(best, users, self.items, names=(self.schema.user, self.schema.item))

    def fold_in(self, users: pd.Index, interactions: csr_array, k: int) -> pd.DataFrame:
        """Solve for the vectors of new users, and return their best items."""
        n_solved = self.item_vectors.shape[1]
        if self.objective.is_implicit:
            n_solved -= 1  # The bias stays zero.
        vectors = np.zeros((len(users), self.item_vectors.shape[1]), np.float32)
        with single_threaded_blas():
            # The solution comes in a rotated basis, and has to be rotated back.
            fixed = FixedSide.of(self.item_vectors[:, :n_solved], self.objective)
            rotated, _ = fixed.solve(interactions)
            vectors[:, :n_solved] = rotated @ fixed.rotation.T
        has_no_items = np.diff(interactions.indptr) == 0
        vectors[has_no_items] = self.average_user
        return self.rank(users, vectors, interactions, k)

    def to_frame(self, parts: list[Any], users: pd.Index) -> Any:
        """Join Delayed results of `rank` or `fold_in` into a Dask DataFrame."""
        from dask_dml._utils.compat.dask import join_partitions

        no_results = pd.DataFrame(dict.fromkeys(("query", "item", "rank"), np.empty(0, np.int64)))
        names = self.schema.user, self.schema.item
        meta = _insert_ids(no_results.assign(score=0.0), users, self.items, names)
        return join_partitions(parts, meta)


def _insert_ids(
    best: pd.DataFrame, query_ids: pd.Index, item_ids: pd.Index, names: tuple[str, str]
) -> pd.DataFrame:
    """Replace the numbers in a result of `find_best` by two columns of ids with these ``names``."""
    query_name, item_name = names
    return pd.DataFrame(
        {
            query_name: query_ids.take(best["query"].to_numpy()),
            item_name: item_ids.take(best["item"].to_numpy()),
            "rank": best["rank"],
            "score": best["score"],
        }
    )


def _encode_both_sides(
    schema: Schema, users: pd.Index, items: pd.Index, edges: NDArray[Any], part: pd.DataFrame
) -> Entries:
    """Return two matrix entries per interaction: one in its user's row, and one in its item's.

    Users are numbered first, and then items. They are dealt out to the chunks like cards: number i
    goes to chunk ``i % n_chunks``. ``edges`` are the boundaries of the chunks' rows.
    """
    user_numbers, item_numbers, values = schema.encode(part, users, items)
    row_numbers = np.concatenate([user_numbers, len(users) + item_numbers])
    n_chunks = len(edges) - 1
    row_in_chunk, chunk = np.divmod(row_numbers, n_chunks)
    return Entries(
        rows=edges[chunk] + row_in_chunk,
        columns=np.concatenate([item_numbers, user_numbers]),
        values=np.tile(values, 2),
    )


def _split_biases(
    vectors: NDArray[np.float32], n_factors: int
) -> tuple[NDArray[np.float32], NDArray[np.float32]]:
    """Return the factors, and the biases from the column after them, or zeros if there is none."""
    factors = np.ascontiguousarray(vectors[:, :n_factors])
    biases = vectors[:, n_factors:].sum(axis=1)  # The sum is over one column, or over none.
    return factors, biases


def _as_index(ids: Any) -> pd.Index:
    """Return ids as a flat Index, even if they are tuples, which would give a MultiIndex."""
    index: pd.Index = pd.Index(ids, tupleize_cols=False)
    return index


def _as_ids(given: object, argument: str) -> pd.Index:
    """Return the distinct ids of a list, which may be lazy; ``argument`` names it in errors."""
    (values,) = compute(given)
    if not pd.api.types.is_list_like(values) or getattr(values, "ndim", 1) != 1:
        raise TypeError(f"{argument} must be a list of ids, got {type(given).__name__}")
    return _as_index(list(values)).unique()
