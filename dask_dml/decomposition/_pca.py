"""Decompositions with the parameters and attributes of scikit-learn's classes."""

from __future__ import annotations

import warnings
from dataclasses import field, replace
from functools import partial
from numbers import Integral, Real
from typing import Any, ClassVar, Literal, NamedTuple, Self

import dask.array as da
import numpy as np
import sklearn.decomposition
from numpy.typing import NDArray
from sklearn.base import ClassNamePrefixFeaturesOutMixin
from sklearn.decomposition._pca import _infer_dimension
from sklearn.utils import check_random_state
from sklearn.utils.extmath import svd_flip
from sklearn.utils.validation import check_is_fitted

from dask_dml._base.estimator import Estimator, RunParameters
from dask_dml._base.set_output import RowTransformer, like_rows
from dask_dml._data.dask_collections import check_finite, has_partitions, map_frame, map_rows
from dask_dml._data.inputs import Rows, open_rows
from dask_dml._data.parties.federated_dataset import OwnedDataset
from dask_dml._engine.blas import single_threaded_blas
from dask_dml._engine.data_summary import Survey, TargetKind
from dask_dml._engine.query import KnownSums
from dask_dml._matrix.categorical import CategoricalBlock
from dask_dml._matrix.operations import (
    as_csr,
    design_blocks,
    implicit_rows,
    score_blocks,
    split_center,
)
from dask_dml._matrix.statistics import ColumnStatistics
from dask_dml._utils.param_validation import (
    Count,
    NotNegative,
    no_effect,
    with_parameters,
    wrong_argument,
)
from dask_dml._utils.typing import Array
from dask_dml.decomposition._eigensolver import (
    MOST_GRAM_COLUMNS,
    Directions,
    ProjectedSums,
    Projection,
)
from dask_dml.errors import DataError, IncompatibleError
from dask_dml.linear_model._objective.queries import LinearSurveyQuery
from dask_dml.linear_model._predict import mean_of_rows

_LEAST_POWER = 4  # multiplications by the scatter matrix, besides the first one
_NO_VARIANCE = 1e-12  # singular values below this share of the largest are rounding


class Decomposed(NamedTuple):
    """The directions in which some rows vary most."""

    columns: ColumnStatistics  # number of rows, means and scatters; the other fields are unused
    vectors: Array  # shape (l, p)
    squares: Array  # sum of squares of the rows along each direction, shape (l,)


class _Decomposition(RunParameters, ClassNamePrefixFeaturesOutMixin, RowTransformer, Estimator):
    """Base of the decompositions.

    Parameters
    ----------
    tol : float
        Beyond 2,000 columns, iterations end early once all components are eigenvectors to this
        share of the largest eigenvalue.
    n_oversamples : int
        Number of directions besides the components that these iterations follow.
    random_state : int, RandomState or None
        Seed of their first directions; None is 0.

    Attributes
    ----------
    components_ : ndarray of shape (n_components, p)
        Directions, the one with the largest singular value first. The largest entry of each is
        positive. `PCA` and `TruncatedSVD` have float32 attributes for float32 input.
    explained_variance_, explained_variance_ratio_ : ndarray of shape (n_components,)
        Variance of the rows along each component, and its share of the variance of all columns.
    singular_values_ : ndarray of shape (n_components,)
    """

    n_components: Any
    n_oversamples: int
    tol: float
    random_state: Any
    components_: Array
    explained_variance_: Array
    singular_values_: Array
    mean_: Array
    noise_variance_: float

    _fitted: tuple[str, ...] = (
        "components", "explained_variance", "explained_variance_ratio", "singular_values",
    )  # fmt: skip
    _fitted_numbers: tuple[str, ...] = ("n_iter", "n_passes")
    _is_centered: ClassVar[bool] = True
    _keeps_float32: ClassVar[bool] = True
    whiten = False  # a parameter of `PCA`

    def fit(self, X: Any, y: Any = None) -> Self:
        """Find the components.

        Parameters
        ----------
        X : array-like, sparse matrix, dask array, dask DataFrame, Dataset, path or URL
            Rows of shape (n, p). The weights of a dataset count, relative to their mean.
        y : None
            Ignored, for scikit-learn's pipelines.

        Returns
        -------
        self

        Raises
        ------
        DataError
            If there are fewer rows or columns than components, or values that are missing or
            infinite.
        """
        rows = open_rows(X)
        decomposed = self._decompose(rows)
        self._learn(decomposed)
        self._check_rank(int(decomposed.columns.n_finite))
        if self._keeps_float32 and rows.dtype == np.float32:
            for name in self._fitted:
                setattr(self, f"{name}_", getattr(self, f"{name}_").astype(np.float32))
        return self

    def __sklearn_tags__(self) -> Any:
        tags = super().__sklearn_tags__()
        if self._keeps_float32:
            tags.transformer_tags.preserves_dtype = ["float64", "float32"]
        return tags

    def _learn(self, found: Decomposed, n_known: int | None = None) -> None:
        """Set the attributes; ``n_known`` is the number of components if it is decided."""
        raise NotImplementedError

    def transform(self, X: Any) -> Any:
        """Return the components of each row (n, n_components); lazy for lazy rows."""
        check_is_fitted(self)
        dtype = self._result_dtype(open_rows(X))
        project = self._projection(self._lengths, dtype)
        return self._map_rows(project, X, dtype, (self._n_features_out,))

    def inverse_transform(self, X: Any) -> Any:
        """Return the rows (n, p) that have some components (n, n_components); lazy for lazy X.

        Frames become frames of the same library.
        """
        check_is_fitted(self)
        rows, names = open_rows(X), tuple(self.get_feature_names_out())
        features = rows.features(self)
        if features.shape[1] != len(names):
            raise DataError(
                f"X has {features.shape[1]} columns, and {type(self).__name__} has {len(names)} "
                "components: give inverse_transform what transform returns"
            )
        if isinstance(features, da.Array):
            features = features.rechunk({1: -1})
        # The mean is the intercept of each column.
        vectors = np.column_stack([self.components_.T * self._lengths, self._center])
        dtype, zeros = self._result_dtype(rows), np.zeros(len(names))
        restore = partial(_project, vectors=vectors, mean=zeros, names=names, dtype=dtype)
        columns = getattr(self, "feature_names_in_", range(self.n_features_in_))
        if has_partitions(rows.X):
            found: Any = map_frame(restore, rows.X, dtype, columns)
        else:
            found = map_rows(restore, features, dtype, len(columns))
        return like_rows(found, X, self, columns)

    def _result_dtype(self, rows: Rows) -> np.dtype[Any]:
        return np.result_type(rows.dtype, self.components_.dtype)

    @property
    def _center(self) -> Array:
        return np.asarray(getattr(self, "mean_", np.zeros(self.n_features_in_)), np.float64)

    @property
    def _lengths(self) -> Array:
        """Return the factors that ``whiten`` takes out of the components of rows."""
        deviation = np.sqrt(self.explained_variance_, dtype=np.float64)
        least = np.finfo(self.components_.dtype).eps
        return np.maximum(deviation, least) if self.whiten else np.ones(len(deviation))

    @property
    def _n_features_out(self) -> int:
        return len(self.components_)

    def _projection(self, lengths: Array, dtype: Any) -> partial[Array]:
        """Return the function that projects rows on the components, divided by their lengths."""
        vectors, names = self.components_ / lengths[:, None], self._column_names()
        return partial(_project, vectors=vectors, mean=self._center, names=names, dtype=dtype)

    def _count_wanted(self, n_rows: int, n_columns: int) -> int:
        """Return how many directions are needed, or refuse the number of components."""
        raise NotImplementedError

    def _decompose(self, rows: Rows, n_known: int = 0) -> Decomposed:
        """Find the directions in which rows vary most, as many as are known of earlier rows."""
        self._check_arguments()
        name, is_owned = type(self).__name__, isinstance(rows.dataset, OwnedDataset)
        width = sum(getattr(rows.X, "shape", ())[1:])
        # Only the scatter matrix needs whole rows.
        needs_rows = "" if width > MOST_GRAM_COLUMNS and not is_owned else None
        with self._open_run(rows, needs_rows) as opened:
            n_columns = len(names := opened.source.feature_names)
            if n_known:
                self._check_width(n_columns)
            has_scatter = n_columns <= MOST_GRAM_COLUMNS
            query = LinearSurveyQuery(TargetKind.NONE, names, with_moments=has_scatter)
            survey = opened.survey(query)
            facts = survey.total
            n_rows, scale = facts.n_rows, facts.n_rows / facts.weight
            n_wanted = min(n_known, n_rows) or self._count_wanted(n_rows, n_columns)
            n_vectors = min(n_wanted + int(self.n_oversamples), n_rows, n_columns)
            mean, scatters = facts.mean, n_rows * facts.variance
            if facts.moments is not None:
                scatter = np.ascontiguousarray(facts.moments.scatter[:-1, :-1])
                mean, scatters = facts.moments.mean[:-1], scale * scatter.diagonal()
                n_vectors, known = n_columns, ProjectedSums(scatter, scatter)
                if isinstance(self.n_components, float):  # the first ones, which are exact at once
                    n_wanted = 0
                executor = KnownSums(opened.executor, Projection, known, survey)
                opened = replace(opened, executor=executor)
            elif n_vectors > MOST_GRAM_COLUMNS:
                raise IncompatibleError(
                    f"{name} would need {n_wanted:,} directions of {n_columns:,} columns, of "
                    f"which it finds up to {MOST_GRAM_COLUMNS:,}: give n_components a lower number"
                )
            offset = np.zeros(n_columns) if self._is_centered else np.sqrt(n_rows) * mean
            total = float(scatters.sum() + offset @ offset)
            seed = int(check_random_state(self.random_state or 0).randint(np.iinfo(np.int32).max))
            used = None if has_scatter else _select_used_columns(facts, n_vectors)
            kept = slice(None) if used is None else used
            limits = n_wanted, n_vectors, self._max_iter, self.tol
            solver = Directions(mean[kept], total, scale, offset[kept], *limits, seed, used)
            state, self.n_passes_ = opened.train(solver, opened.describe(name), survey)
        self.n_iter_ = state.n_iter
        columns = ColumnStatistics(n_finite=n_rows, mean=mean, scatter=scatters)
        vectors = np.zeros((len(state.vectors), n_columns))
        vectors[:, kept] = state.vectors
        return Decomposed(columns, vectors, state.squares)

    def _check_rank(self, n_rows: int) -> None:
        """Warn if rows vary in fewer directions than components were asked for."""
        wanted, norms = self.n_components, self.singular_values_
        n_found = np.count_nonzero(norms > _NO_VARIANCE * norms.max(initial=0.0))
        # Rows less their mean vary in one direction less than there are rows.
        most = n_rows - 1 if self._is_centered else wanted
        if isinstance(wanted, Integral) and n_found < min(int(wanted), most):
            warnings.warn(
                f"{type(self).__name__}(n_components={wanted}) asks for more directions than rows "
                f"vary in: only the first {n_found} components mean something; give n_components="
                f"{n_found}, or columns that do not follow from others",
                UserWarning,
                stacklevel=3,
            )


def _select_used_columns(survey: Survey, n_least: int) -> NDArray[np.intp] | None:
    """Return the columns of sparse rows that are not all zero, at least ``n_least``; None for all.

    Hashed text leaves most features empty, and the components are zero in those.
    """
    is_used = (survey.lower != 0.0) | (survey.upper != 0.0)
    is_used[:n_least] |= np.count_nonzero(is_used) < n_least
    return np.flatnonzero(is_used) if survey.longest_row and not is_used.all() else None


def _with_signs(vectors: Array) -> Array:
    """Return a copy in which the largest entry of each vector is positive, as in scikit-learn."""
    return np.asarray(svd_flip(None, vectors, u_based_decision=False)[1])


def _project(X: Any, vectors: Array, mean: Array, names: tuple[str, ...], dtype: Any) -> Array:
    found = np.empty((X.shape[0], len(vectors)), dtype)
    with np.errstate(invalid="ignore", over="ignore"):  # `check_finite` reports them
        for own, scores in score_blocks(X, vectors, mean):
            found[own] = scores
    check_finite(found, X, names)
    return found


@with_parameters
class PCA(_Decomposition):
    """Principal components: the directions in which rows vary most, and independently.

    Rows are read once for up to 2,000 columns. Beyond, they are read once in each power iteration.
    Sparse rows stay sparse, and transformed rows of lazy data are lazy.

    Parameters
    ----------
    n_components : int, float, "mle" or None
        Number of components. A number between 0 and 1 is the share of the variance that they
        explain at least, "mle" has the number estimated (Minka 2000), and None keeps all.
    whiten : bool
        Scale the components of rows to variance 1.
    svd_solver : {"auto", "full", "covariance_eigh", "arpack", "randomized", "tsqr"}
        The same solver is used for every value. As in scikit-learn, "arpack" with
        ``n_components=None`` leaves out the last component.
    iterated_power : int or "auto"
        Most power iterations beyond 2,000 columns, at least 4; "auto" is 7.

    Attributes
    ----------
    mean_ : ndarray of shape (p,)
    noise_variance_ : float
        Mean variance along the directions that were left out.
    n_components_, n_samples_ : int

    References
    ----------
    Halko, Martinsson & Tropp 2011, "Finding structure with randomness"; Tipping & Bishop 1999,
    "Probabilistic principal component analysis", for `score`.

    Examples
    --------
    >>> from dask_dml.decomposition import PCA
    >>> model = PCA(1).fit([[0.0, 0.0], [3.0, 4.0], [6.0, 8.0]])
    >>> model.components_.round(6)
    array([[0.6, 0.8]])
    """

    n_components: Any = field(default=None, kw_only=False)
    copy: Any = no_effect(True)
    whiten: bool = False
    svd_solver: Literal["auto", "full", "covariance_eigh", "arpack", "randomized", "tsqr"] = "auto"
    tol: NotNegative = 0.0
    iterated_power: Any = "auto"
    n_oversamples: Count = 10
    power_iteration_normalizer: Any = no_effect("auto")
    random_state: Any = None

    _fitted = (*_Decomposition._fitted, "mean")
    _fitted_numbers = (
        *_Decomposition._fitted_numbers, "noise_variance", "n_components", "n_samples",
    )  # fmt: skip

    get_covariance = sklearn.decomposition.PCA.get_covariance
    get_precision = sklearn.decomposition.PCA.get_precision

    def _learn(self, found: Decomposed, n_known: int | None = None) -> None:
        columns, squares, n_rows = found.columns, found.squares, int(found.columns.n_finite)
        wanted = self.n_components if n_known is None else n_known
        if wanted == "mle":
            wanted = _infer_dimension(squares / (n_rows - 1), n_rows)
        elif wanted is None:
            wanted = min(n_rows, len(squares)) - (self.svd_solver == "arpack")
        elif not isinstance(wanted, Integral):
            shares = np.cumsum(squares) / (squares.sum() or 1.0)
            wanted = min(np.searchsorted(shares, wanted, side="right") + 1, len(shares))
        n_components = int(wanted)
        squares, others = np.split(squares, [n_components])
        total, n_free = float(columns.scatter.sum()), max(n_rows - 1, 1)
        self.components_ = _with_signs(found.vectors[:n_components])
        self.singular_values_ = np.sqrt(squares)
        self.explained_variance_ = squares / n_free
        self.explained_variance_ratio_ = squares / (total or 1.0)
        self.mean_, self.n_components_, self.n_samples_ = columns.mean, n_components, n_rows
        n_left = min(n_rows, len(self.mean_)) - n_components
        # If not all directions are known, the total tells what the others have.
        left = others.sum() if len(others) >= n_left else max(total - squares.sum(), 0.0)
        self.noise_variance_ = float(left) / n_free / n_left if n_left > 0 else 0.0

    def score_samples(self, X: Any) -> Any:
        """Return the log-likelihood of each row (n,) in the probabilistic model; lazy if X is."""
        check_is_fitted(self)
        # The same model as that of `get_covariance`.
        noise, explained = self.noise_variance_, self.explained_variance_.astype(np.float64)
        variances, n_known = np.full(self.n_features_in_, noise), len(explained)
        factor = explained if self.whiten else 1.0
        variances[:n_known] += factor * np.maximum(explained - noise, 0.0)
        if variances.min() <= _NO_VARIANCE**2 * variances.max():
            raise IncompatibleError(
                "PCA has no likelihood, as rows do not vary in some directions: fit it with a "
                "smaller number n_components, or leave out columns that others determine"
            )
        others = 1.0 / noise if n_known < len(variances) else 0.0
        precisions, dtype = 1.0 / variances[:n_known], self._result_dtype(open_rows(X))
        project = self._projection(np.ones(n_known), np.float64)
        constant = np.log(2.0 * np.pi * variances).sum()
        measure = partial(_score_rows, project, np.append(precisions, others), constant, dtype)
        return self._map_rows(measure, X, dtype)

    def score(self, X: Any, y: Any = None) -> float:
        """Return the mean of `score_samples`."""
        scores, keep = self.score_samples(X), self._keep_with_owners(open_rows(X).X)
        return float(scores.mean() if keep is None else mean_of_rows(scores, None, keep))

    @property
    def _max_iter(self) -> int:
        power = 7 if self.iterated_power == "auto" else int(self.iterated_power)
        return 1 + max(power, _LEAST_POWER)

    def _check_arguments(self) -> None:
        super()._check_arguments()
        wanted, power = self.n_components, self.iterated_power
        is_count = isinstance(wanted, Integral) and int(wanted) >= 0
        is_share = isinstance(wanted, Real) and 0.0 < float(wanted) < 1.0
        if not (is_count or is_share or wanted is None or wanted == "mle"):
            words = "an integer >= 0, a share of the variance between 0 and 1, 'mle' or None"
            raise wrong_argument(self, "n_components", words)
        if power != "auto" and not (isinstance(power, Integral) and int(power) >= 0):
            raise wrong_argument(self, "iterated_power", "an integer >= 0 or 'auto'")

    def _count_wanted(self, n_rows: int, n_columns: int) -> int:
        wanted, most, name = self.n_components, min(n_rows, n_columns), type(self).__name__
        if n_rows < 2:
            raise DataError(f"{name} needs at least 2 rows to vary, found n_samples={n_rows}")
        if wanted == "mle" and n_rows < n_columns:
            raise DataError(
                "n_components='mle' is only supported if n_samples >= n_features, found "
                f"{n_rows} rows of {n_columns} columns: give {name} a number of components"
            )
        if isinstance(wanted, Integral) and int(wanted) > most:
            raise DataError(
                f"n_components={wanted} is larger than the number of singular values, "
                f"min(n_samples, n_features)={most}: give {name} a smaller number, or more rows"
            )
        return int(wanted) if isinstance(wanted, Integral) else most


def _score_rows(
    project: partial[Array], precisions: Array, constant: float, dtype: Any, X: Any
) -> Array:
    """Compute log-likelihoods, given inverse variances along components and along the rest."""
    squares, mean = project(X) ** 2, project.keywords["mean"]
    left = np.maximum(_squared_distances(X, mean) - squares.sum(axis=1), 0.0)
    return np.asarray(-0.5 * (squares @ precisions[:-1] + precisions[-1] * left + constant), dtype)


def _squared_distances(X: Any, mean: Array) -> Array:
    """Return the squared distance of each row to the mean; sparse rows stay sparse."""
    if isinstance(X, np.ndarray):
        norms = [(rows**2).sum(axis=1) for rows in design_blocks(X, len(mean), mean)]
        return np.concatenate([np.empty(0), *norms])
    terms = as_csr(X.to_csr() if isinstance(X, CategoricalBlock) else X, np.float64).copy()
    _, center = split_center(implicit_rows(terms), mean)
    terms.data = (terms.data - mean[terms.indices]) ** 2 - center[terms.indices] ** 2
    return np.asarray(terms.sum(axis=1) + (center**2).sum())


@with_parameters
class IncrementalPCA(PCA):
    """Principal components of rows that keep coming.

    `fit` finds the same components as `PCA`, from all rows together; scikit-learn's class finds
    them batch by batch, and only nearly. `partial_fit` adds rows to those before, of which it keeps
    the mean and the components alone. So components are exact if all are kept, or if later rows
    vary in the same directions.

    Attributes
    ----------
    var_ : ndarray of shape (p,)
        Variances of the columns.
    n_samples_seen_ : int

    References
    ----------
    Ross et al. 2008, "Incremental learning for robust visual tracking".

    Examples
    --------
    >>> from dask_dml.decomposition import IncrementalPCA
    >>> model = IncrementalPCA(1).partial_fit([[0.0, 0.0], [3.0, 4.0]])
    >>> model.partial_fit([[6.0, 8.0]]).components_.round(6)
    array([[0.6, 0.8]])
    """

    batch_size: Any = no_effect(None)

    _fitted = (*PCA._fitted, "var")
    _fitted_numbers = (*PCA._fitted_numbers, "n_samples_seen")
    _keeps_float32 = False  # as in scikit-learn; `partial_fit` goes on from the attributes

    def partial_fit(self, X: Any, y: Any = None, check_input: bool = True) -> Self:
        """Add rows to those of earlier calls; see `fit` for the arguments."""
        if not hasattr(self, "components_"):
            return self.fit(X)
        n_known, n_rows = len(self.components_), int(self.n_samples_seen_)
        if isinstance(self.n_components, Integral) and self.n_components != n_known:
            raise IncompatibleError(
                f"IncrementalPCA(n_components={self.n_components}) has {n_known} components of "
                "earlier rows: leave n_components as it was, or call fit"
            )
        before = ColumnStatistics(n_finite=n_rows, mean=self.mean_, scatter=n_rows * self.var_)
        found = self._decompose(self._open_rows(X), n_known)
        together = before + found.columns
        # The distance of the two means counts like another row.
        share = n_rows * found.columns.n_finite / together.n_finite
        parts = (
            self.singular_values_[:, None] * self.components_,
            np.sqrt(found.squares)[:, None] * found.vectors,
            np.sqrt(share) * (before.mean - found.columns.mean)[None],
        )
        with single_threaded_blas():
            _, norms, vectors = np.linalg.svd(np.concatenate(parts), full_matrices=False)
        self._learn(Decomposed(together, vectors, norms**2), n_known)
        return self

    def _learn(self, found: Decomposed, n_known: int | None = None) -> None:
        super()._learn(found, n_known)
        self.n_samples_seen_ = self.n_samples_
        self.var_ = found.columns.scatter / self.n_samples_


@with_parameters
class TruncatedSVD(_Decomposition):
    """The largest singular values of the rows as they are, without subtracting the mean.

    It suits sparse rows such as word counts, of which it makes a few dense columns (latent semantic
    analysis). Rows are read as often as for `PCA`.

    Parameters
    ----------
    n_components : int
        Number of components, at most that of columns.
    n_iter : int
        Most power iterations beyond 2,000 columns, at least 4.

    References
    ----------
    Halko, Martinsson & Tropp 2011, "Finding structure with randomness".

    Examples
    --------
    >>> from dask_dml.decomposition import TruncatedSVD
    >>> TruncatedSVD(1).fit([[3.0, 4.0], [6.0, 8.0]]).transform([[3.0, 4.0]]).round(6)
    array([[5.]])
    """

    n_components: Count = field(default=2, kw_only=False)
    algorithm: Literal["randomized", "arpack", "tsqr"] = no_effect("randomized")
    n_iter: NotNegative = 5
    n_oversamples: Count = 10
    power_iteration_normalizer: Any = no_effect("auto")
    random_state: Any = None
    tol: NotNegative = 0.0

    _is_centered = False

    def _learn(self, found: Decomposed, n_known: int | None = None) -> None:
        columns, kept = found.columns, slice(min(int(self.n_components), found.columns.n_finite))
        vectors, squares = _with_signs(found.vectors[kept]), found.squares[kept]
        variance = np.maximum(squares / columns.n_finite - (vectors @ columns.mean) ** 2, 0.0)
        total = float(columns.scatter.sum()) / columns.n_finite
        self.components_, self.singular_values_ = vectors, np.sqrt(squares)
        self.explained_variance_, self.explained_variance_ratio_ = variance, variance / (total or 1)

    @property
    def _max_iter(self) -> int:
        return 1 + max(int(self.n_iter), _LEAST_POWER)

    def _count_wanted(self, n_rows: int, n_columns: int) -> int:
        if self.n_components > n_columns:
            raise DataError(
                f"n_components({self.n_components}) must be <= n_features({n_columns}): give a "
                "smaller number of components"
            )
        return min(int(self.n_components), n_rows)
