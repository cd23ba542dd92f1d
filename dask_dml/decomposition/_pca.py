"""PCA, incremental PCA and truncated SVD, with scikit-learn's parameters and attributes."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import field, replace
from functools import partial
from numbers import Integral, Real
from typing import Any, ClassVar, Literal, NamedTuple, Self

import numpy as np
import sklearn.decomposition
from numpy.typing import DTypeLike, NDArray
from sklearn.base import ClassNamePrefixFeaturesOutMixin
from sklearn.utils import Tags
from sklearn.utils.extmath import svd_flip
from sklearn.utils.validation import check_is_fitted

from dask_dml._call.runtime.runtime import Arrange, ColumnRequest
from dask_dml._call.runtime.supervision import supervised
from dask_dml._data.collections.column_sums import ColumnSum
from dask_dml._data.collections.conversion import check_finite
from dask_dml._data.inputs.containers import RowFunction, container_of
from dask_dml._data.inputs.rows import Rows, open_rows
from dask_dml._data.inputs.set_output import RowTransformer, like_rows
from dask_dml._data.values.targets import TargetKind
from dask_dml._engine.data_summary import DataSummary
from dask_dml._engine.executor import PrecomputedSums
from dask_dml._engine.solvers.linear_sums.summary import LinearDataSummary, LinearDataSummaryQuery
from dask_dml._math.blas import single_threaded_blas
from dask_dml._math.matrix.operations import (
    BlockMatrix,
    as_csr,
    design_blocks,
    implicit_rows,
    project_centered,
    split_center,
)
from dask_dml._math.matrix.statistics import Moments
from dask_dml._utils.call_site import warn_at_call_site
from dask_dml._utils.compat.sklearn import infer_dimension
from dask_dml._utils.dask_ml_names import init_accepts_dask_ml_arguments
from dask_dml._utils.param_validation import (
    Count,
    NotNegative,
    no_effect,
    with_parameters,
    wrong_argument,
)
from dask_dml._utils.typing import Array
from dask_dml.core._estimator import Estimator, RunParameters, draw_seed
from dask_dml.decomposition._eigensolver import (
    MAX_GRAM_FEATURES,
    Eigensolver,
    ProjectedSums,
    Projection,
)
from dask_dml.errors import DataError, DataWarning, IncompatibleError

# Minimum number of power iterations, not counting the first multiplication by the scatter matrix.
_MIN_POWER_ITERATIONS = 4
_AUTO_POWER_ITERATIONS = 7  # for iterated_power="auto"
_NO_VARIANCE = 1e-12  # Singular values below this fraction of the largest are rounding error.


class Decomposed(NamedTuple):
    """The principal directions of a dataset, with its column statistics."""

    # The mean and the sum of squared deviations of each column. `moments.weight` is the row count.
    moments: Moments
    vectors: Array  # the directions, one per row, shape (l, p)
    squares: Array  # squared singular value of each direction, shape (l,)


class _Decomposition(RunParameters, ClassNamePrefixFeaturesOutMixin, RowTransformer, Estimator):
    """Base class of the decompositions.

    Parameters
    ----------
    tol : float
        Tolerance of the iterative solver, which is used if there are more than 2,000 features. The
        solver stops early once the residual norm of every eigenvector is at most ``tol`` times the
        largest eigenvalue.
    n_oversamples : int
        Number of extra vectors, beyond ``n_components``, that the iterative solver uses.
    random_state : int, RandomState or None
        Seed for the iterative solver's starting vectors. None is the same as 0.

    Attributes
    ----------
    components_ : ndarray of shape (n_components, p)
        Principal axes, sorted by decreasing singular value. Each axis has its sign chosen so that
        its entry of largest magnitude is positive. For float32 input, `PCA` and `TruncatedSVD` have
        float32 attributes.
    explained_variance_, explained_variance_ratio_ : ndarray of shape (n_components,)
        Variance of the data along each component, and its fraction of the total variance.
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
    _shapes: ClassVar = dict.fromkeys(_fitted, ("k",)) | {
        "components": ("kp",),
        "mean": ("p",),
        "var": ("p",),
    }
    _fitted_numbers: tuple[str, ...] = ("n_iter", "n_passes")
    _is_centered: ClassVar[bool] = True
    _keeps_float32: ClassVar[bool] = True
    whiten = False  # Only `PCA` exposes this as a parameter.

    def fit(self, X: Any, y: Any = None) -> Self:
        """Compute the components.

        Parameters
        ----------
        X : array-like, sparse matrix, dask array, dask DataFrame, Dataset, path or URL
            Training data of shape (n, p). If a dataset has sample weights, they are normalized to a
            mean of 1 and applied.
        y : None
            Not used; present for compatibility with scikit-learn pipelines.

        Returns
        -------
        self

        Raises
        ------
        DataError
            If there are fewer samples or features than components, or if X has missing or infinite
            values.
        """
        rows = open_rows(X)
        decomposed = self._decompose(rows)
        self._learn(decomposed)
        self._check_rank(int(decomposed.moments.weight))
        if self._keeps_float32 and rows.dtype == np.float32:
            for name in self._fitted:
                setattr(self, f"{name}_", getattr(self, f"{name}_").astype(np.float32))
        return self

    def __sklearn_tags__(self) -> Tags:
        tags = super().__sklearn_tags__()
        if self._keeps_float32:
            tags.transformer_tags.preserves_dtype = ["float64", "float32"]
        return tags

    def _learn(self, decomposed: Decomposed, n_known: int | None = None) -> None:
        """Set the fitted attributes. If given, ``n_known`` overrides `n_components`."""
        raise NotImplementedError

    def transform(self, X: Any) -> Any:
        """Project X onto the components, giving shape (n, n_components); lazy if X is lazy."""
        check_is_fitted(self)
        dtype = self._result_dtype(self._get_input_dtype(X))
        vectors = self.components_ / self._whitening_scales[:, None]
        parameters = {"vectors": vectors, "mean": self._center}
        names = self._feature_schema.display_names
        # If X is split by columns, the projections of its parts are added up and then cast. Whole
        # rows take the shortcut.
        project = ColumnSum(
            contribution=project_centered,
            parameters=parameters,
            names=names,
            n_sums=len(vectors),
            finish=partial(_cast, dtype=dtype),
            shortcut=partial(_project_rows, **parameters, names=names, dtype=dtype),
        )
        return self._map_rows(project, X, dtype, (self._n_features_out,))

    def inverse_transform(self, X: Any) -> Any:
        """Map X of shape (n, n_components) back to the original feature space, shape (n, p).

        The result is lazy if X is lazy. A DataFrame gives a DataFrame from the same library.
        """
        check_is_fitted(self)
        rows = open_rows(X)
        component_names = tuple(self.get_feature_names_out())

        def check_width(n_columns: int) -> None:
            if n_columns != len(component_names):
                raise DataError(
                    f"X has {n_columns} columns, but {type(self).__name__} has "
                    f"{len(component_names)} components: pass the output of transform to "
                    "inverse_transform"
                )

        # The inverse is computed as a linear model with one output per original feature. The last
        # column of `vectors` holds the intercepts, which are the feature means.
        vectors = np.column_stack([self.components_.T * self._whitening_scales, self._center])
        dtype = self._result_dtype(rows.dtype)
        zeros = np.zeros(len(component_names))
        restore = partial(
            _project_rows, vectors=vectors, mean=zeros, names=component_names, dtype=dtype
        )
        feature_names = getattr(self, "feature_names_in_", range(self.n_features_in_))
        function = RowFunction(
            restore,
            dtype,
            row_shape=(len(feature_names),),
            estimator=self,
            check_width=check_width,
            name_features=lambda: feature_names,
        )
        return like_rows(rows.map(function), X, self, feature_names)

    def _result_dtype(self, input_dtype: np.dtype[Any]) -> np.dtype[Any]:
        return np.result_type(input_dtype, self.components_.dtype)

    @property
    def _center(self) -> Array:
        return np.asarray(getattr(self, "mean_", np.zeros(self.n_features_in_)), np.float64)

    @property
    def _whitening_scales(self) -> Array:
        """Divisor of each projected component: its standard deviation if ``whiten``, else 1."""
        deviation = np.sqrt(self.explained_variance_, dtype=np.float64)
        least = np.finfo(self.components_.dtype).eps
        return np.maximum(deviation, least) if self.whiten else np.ones(len(deviation))

    @property
    def _n_features_out(self) -> int:
        return len(self.components_)

    def _resolve_n_components(self, n_rows: int, n_columns: int) -> int:
        """Return the number of eigenvectors to compute, or raise if `n_components` is invalid."""
        raise NotImplementedError

    def _decompose(self, rows: Rows, n_known: int = 0) -> Decomposed:
        """Compute the principal directions of the data.

        `partial_fit` passes ``n_known``, the number of components that the model already has.
        """
        self._check_arguments()
        estimator_name = type(self).__name__
        request = ColumnRequest(_choose_arrangement(rows), estimator_name)
        with self._open_run(rows, request) as run:
            feature_names = run.source.feature_names
            if n_known:
                self._feature_schema.check_width(len(feature_names))
            has_scatter_matrix = len(feature_names) <= MAX_GRAM_FEATURES
            first_pass = run.summarize(
                LinearDataSummaryQuery(
                    TargetKind.NONE,
                    feature_names,
                    with_moments=has_scatter_matrix,
                    # Parties do not say whether their sums are rough, so none could be refined.
                    allows_rough=not run.source.columns.is_owned,
                )
            )
            summary = first_pass.total
            feature_moments = _compute_feature_moments(summary)
            solver = self._build_solver(summary, feature_moments, n_known)
            if summary.moments is not None:
                # Save a pass: the solver's first query asks for the scatter matrix, which the
                # summary already has. Its last row and column are for a target, so drop them.
                scatter = np.ascontiguousarray(summary.moments.scatter[:-1, :-1])
                first_sums = ProjectedSums(products=scatter, gram=scatter)
                executor = PrecomputedSums(run.executor, Projection, first_sums, first_pass)
                run = replace(run, executor=executor)
            state, self.n_passes_ = run.train(solver, run.describe(estimator_name), first_pass)

        self.n_iter_ = state.n_iter
        # Features that the solver left out get zeros in all directions.
        vectors = np.zeros((len(state.vectors), len(feature_names)))
        used = slice(None) if solver.columns is None else solver.columns
        vectors[:, used] = state.vectors
        return Decomposed(feature_moments, vectors, state.squares)

    def _build_solver(
        self, summary: LinearDataSummary, feature_moments: Moments, n_known: int
    ) -> Eigensolver:
        """Decide how many eigenvectors to compute, and on which features.

        ``n_known`` is the number of components from earlier calls of `partial_fit`, or 0.
        """
        n_rows = summary.n_rows
        mean = feature_moments.mean
        n_columns = len(mean)
        n_wanted = (
            min(n_known, n_rows) if n_known else self._resolve_n_components(n_rows, n_columns)
        )
        has_scatter_matrix = summary.moments is not None
        if has_scatter_matrix:
            n_vectors = n_columns
            columns = None
            # A fraction of the variance keeps only leading components, which need no refinement.
            keeps_fraction = isinstance(self.n_components, float)
            n_accurate = 0 if keeps_fraction else n_wanted
        else:  # The data is too wide for that matrix, so the solver iterates on a few vectors.
            n_vectors = min(n_wanted + int(self.n_oversamples), n_rows, n_columns)
            if n_vectors > MAX_GRAM_FEATURES:
                raise IncompatibleError(
                    f"{type(self).__name__} would need {n_wanted:,} components of {n_columns:,} "
                    f"features, but computes at most {MAX_GRAM_FEATURES:,}: set n_components to a "
                    "lower number"
                )
            columns = _select_used_columns(summary, n_vectors)
            n_accurate = n_wanted

        is_rough = summary.moments is not None and summary.moments.is_rough
        # The solver centers the data. Appending `offset` as an extra row undoes that.
        offset = np.zeros(n_columns) if self._is_centered else np.sqrt(n_rows) * mean
        used = slice(None) if columns is None else columns
        return Eigensolver(
            mean=mean[used],
            total=float(feature_moments.scatter.sum() + offset @ offset),
            scale=n_rows / summary.weight,
            offset=offset[used],
            n_accurate=n_accurate,
            n_vectors=n_vectors,
            max_iter=self._max_iter,
            tol=self.tol,
            seed=draw_seed(self.random_state),
            columns=columns,
            rough_squares=feature_moments.scatter if is_rough else None,
        )

    def _check_rank(self, n_rows: int) -> None:
        """Warn if the rank of the data is lower than the requested number of components."""
        wanted = self.n_components
        if not isinstance(wanted, Integral):
            return
        singular_values = self.singular_values_
        rank = np.count_nonzero(singular_values > _NO_VARIANCE * singular_values.max(initial=0.0))
        # Centered data has a rank of at most n_rows - 1.
        expected_rank = min(int(wanted), n_rows - 1) if self._is_centered else int(wanted)
        if rank < expected_rank:
            warn_at_call_site(
                f"{type(self).__name__}(n_components={wanted}) exceeds the rank of the data, so "
                f"only the first {rank} components are meaningful: set n_components={rank}, "
                "or use features that are not linearly dependent",
                DataWarning,
            )


def _compute_feature_moments(summary: LinearDataSummary) -> Moments:
    """Return each feature's mean and scatter, with the sample weights scaled to a mean of 1."""
    n_rows = summary.n_rows
    joint = summary.moments
    if joint is None:
        return Moments(n_rows, summary.mean, n_rows * summary.variance)
    # The last entries belong to a placeholder for the target.
    return Moments(n_rows, joint.mean[:-1], n_rows / summary.weight * joint.scatter.diagonal()[:-1])


def _choose_arrangement(rows: Rows) -> Arrange:
    """Decide whether data that is partitioned by columns may stay so."""
    shape: tuple[int, ...] = getattr(rows.X, "shape", ())
    width = shape[1] if len(shape) > 1 else 0  # 0 if it is not known yet
    # Computing the full scatter matrix needs all features of a sample on one worker. The
    # iterative solver, used for wide data, also works on data that is partitioned by columns.
    may_stay_split = width > MAX_GRAM_FEATURES and not rows.is_pinned
    return Arrange.FASTEST if may_stay_split else Arrange.WHOLE_ROWS


def _select_used_columns(summary: DataSummary, min_columns: int) -> NDArray[np.intp] | None:
    """Return the indices of the nonzero columns of sparse data, or None to use all columns.

    With hashed text, most columns are entirely zero. They can be skipped, because the components
    are zero there too. If fewer than ``min_columns`` columns are nonzero, the first ``min_columns``
    columns are included as well.
    """
    is_used = (summary.lower != 0.0) | (summary.upper != 0.0)
    if np.count_nonzero(is_used) < min_columns:
        is_used[:min_columns] = True
    return np.flatnonzero(is_used) if summary.is_sparse and not is_used.all() else None


def _flip_signs(vectors: Array) -> Array:
    """Flip signs so that each vector's largest entry is positive, as in scikit-learn."""
    _, flipped = svd_flip(None, vectors, u_based_decision=False)
    return np.asarray(flipped)


def _project_rows(
    X: BlockMatrix, vectors: Array, mean: Array, names: Sequence[str], dtype: DTypeLike
) -> Array:
    """Project whole rows straight into an array of ``dtype``, and check the result."""
    with np.errstate(invalid="ignore", over="ignore"):  # `check_finite` reports NaN and inf
        projected = project_centered(X, vectors, mean, dtype)
    check_finite(projected, X, names)
    return projected


def _cast(projected: Array, dtype: DTypeLike) -> Array:
    with np.errstate(over="ignore"):  # `check_finite` reports any overflow
        projected = projected.astype(dtype, copy=False)
    check_finite(projected)
    return projected


@with_parameters
class PCA(_Decomposition):
    """Principal component analysis: projects data onto its directions of largest variance.

    With up to 2,000 features, the data is read once, or twice if they are nearly collinear. With
    more, it is read once per power iteration. Sparse input is never densified, and `transform` is
    lazy if its input is lazy.

    Parameters
    ----------
    n_components : int, float, "mle" or None
        Number of components to keep. A float between 0 and 1 keeps enough components to explain
        that fraction of the variance, "mle" estimates the number (Minka 2000), and None keeps all.
    whiten : bool
        Whether to scale each transformed component to unit variance.
    svd_solver : {"auto", "full", "covariance_eigh", "arpack", "randomized", "tsqr"}
        The same solver is used for every value. As in scikit-learn, "arpack" with
        ``n_components=None`` leaves out the last component.
    iterated_power : int or "auto"
        Maximum number of power iterations, which are used above 2,000 features. Values below 4
        are raised to 4, and "auto" means 7.

    Attributes
    ----------
    mean_ : ndarray of shape (p,)
    noise_variance_ : float
        Mean variance of the discarded components.
    n_components_, n_samples_ : int

    References
    ----------
    Halko, Martinsson & Tropp 2011, "Finding structure with randomness"; Tipping & Bishop 1999,
    "Probabilistic principal component analysis", for `score`.

    Examples
    --------
    >>> from dask_dml.decomposition import PCA
    >>> model = PCA(1).fit([[0.0, 0.0], [3.0, 4.0], [6.0, 8.0]])
    >>> model.components_.round(6).tolist()
    [[0.6, 0.8]]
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

    def _learn(self, decomposed: Decomposed, n_known: int | None = None) -> None:
        moments = decomposed.moments
        n_rows = int(moments.weight)
        n_components = self._count_components(decomposed) if n_known is None else n_known
        squares, discarded = np.split(decomposed.squares, [n_components])
        total_scatter = float(moments.scatter.sum())
        degrees_of_freedom = max(n_rows - 1, 1)
        self.components_ = _flip_signs(decomposed.vectors[:n_components])
        self.singular_values_ = np.sqrt(squares)
        self.explained_variance_ = squares / degrees_of_freedom
        self.explained_variance_ratio_ = squares / (total_scatter or 1.0)
        self.mean_ = moments.mean
        self.n_components_ = n_components
        self.n_samples_ = n_rows

        # The noise variance is the mean variance of the discarded components.
        n_discarded = min(n_rows, len(self.mean_)) - n_components
        if n_discarded <= 0:
            self.noise_variance_ = 0.0
            return
        are_all_computed = len(discarded) >= n_discarded
        noise_scatter = (
            discarded.sum() if are_all_computed else max(total_scatter - squares.sum(), 0.0)
        )
        self.noise_variance_ = float(noise_scatter) / degrees_of_freedom / n_discarded

    def _count_components(self, decomposed: Decomposed) -> int:
        """Return how many of the computed components `n_components` keeps."""
        wanted = self.n_components
        squares = decomposed.squares
        n_rows = int(decomposed.moments.weight)
        if isinstance(wanted, Integral):
            return int(wanted)
        if wanted == "mle":
            return int(infer_dimension(squares / (n_rows - 1), n_rows))
        if wanted is None:
            n_available = min(n_rows, len(squares))
            # As in scikit-learn, where ARPACK cannot compute all components.
            return n_available - 1 if self.svd_solver == "arpack" else n_available
        # What remains is a fraction of the variance to explain.
        explained = np.cumsum(squares) / (squares.sum() or 1.0)
        return min(int(np.searchsorted(explained, wanted, side="right")) + 1, len(explained))

    def score_samples(self, X: Any) -> Any:
        """Return the log-likelihood of each sample under the probabilistic PCA model.

        The result has shape (n,), and is lazy if X is lazy.
        """
        check_is_fitted(self)
        variances = self._compute_model_variances()
        n_components = len(self.explained_variance_)
        noise_precision = 1.0 / self.noise_variance_ if n_components < len(variances) else 0.0
        precisions = 1.0 / variances[:n_components]
        dtype = self._result_dtype(self._get_input_dtype(X))
        log_normalizer = np.log(2.0 * np.pi * variances).sum()
        log_likelihood = ColumnSum(
            contribution=_project_with_distances,
            parameters={"vectors": self.components_.astype(np.float64), "mean": self._center},
            names=self._feature_schema.display_names,
            n_sums=n_components + 1,
            finish=partial(
                _score_rows, np.append(precisions, noise_precision), log_normalizer, dtype
            ),
        )
        return self._map_rows(log_likelihood, X, dtype)

    def _compute_model_variances(self) -> Array:
        """Return the variance along each component, then along the other directions; shape (p,)."""
        noise = self.noise_variance_
        explained = self.explained_variance_.astype(np.float64)
        variances = np.full(self.n_features_in_, noise)
        n_components = len(explained)
        # This matches scikit-learn's `get_covariance`, which with `whiten` multiplies each
        # component by its standard deviation.
        squared_lengths = explained if self.whiten else 1.0
        variances[:n_components] += squared_lengths * np.maximum(explained - noise, 0.0)
        if variances.min() <= _NO_VARIANCE**2 * variances.max():
            raise IncompatibleError(
                "PCA has no likelihood, as the data has zero variance in some directions: fit it "
                "with a smaller n_components, or remove linearly dependent features"
            )
        return variances

    @supervised
    def score(self, X: Any, y: Any = None) -> float:
        """Return the mean of `score_samples`."""
        return container_of(self.score_samples(X)).mean()

    @property
    def _max_iter(self) -> int:
        n_power_iterations = (
            _AUTO_POWER_ITERATIONS if self.iterated_power == "auto" else int(self.iterated_power)
        )
        return 1 + max(n_power_iterations, _MIN_POWER_ITERATIONS)

    def _check_arguments(self) -> None:
        super()._check_arguments()
        wanted = self.n_components
        power = self.iterated_power
        is_count = isinstance(wanted, Integral) and int(wanted) >= 0
        is_fraction = isinstance(wanted, Real) and 0.0 < float(wanted) < 1.0
        if not (is_count or is_fraction or wanted is None or wanted == "mle"):
            expected = "an integer >= 0, a fraction of the variance between 0 and 1, 'mle' or None"
            raise wrong_argument(self, "n_components", expected)
        if power != "auto" and not (isinstance(power, Integral) and int(power) >= 0):
            raise wrong_argument(self, "iterated_power", "an integer >= 0 or 'auto'")

    def _resolve_n_components(self, n_rows: int, n_columns: int) -> int:
        wanted = self.n_components
        max_components = min(n_rows, n_columns)
        name = type(self).__name__
        if n_rows < 2:
            raise DataError(f"{name} needs at least 2 samples, found n_samples={n_rows}")
        if wanted == "mle" and n_rows < n_columns:
            raise DataError(
                "n_components='mle' is only supported if n_samples >= n_features, found "
                f"{n_rows} rows of {n_columns} columns: give {name} a number of components"
            )
        if isinstance(wanted, Integral) and int(wanted) > max_components:
            raise DataError(
                f"n_components={wanted} is larger than the number of singular values, "
                f"min(n_samples, n_features)={max_components}: give {name} a smaller number, or "
                "more rows"
            )
        return int(wanted) if isinstance(wanted, Integral) else max_components


def _project_with_distances(X: BlockMatrix, vectors: Array, mean: Array) -> Array:
    """Return each sample's projections, followed by its squared distance to the mean."""
    return np.column_stack([project_centered(X, vectors, mean), _squared_distances(X, mean)])


def _score_rows(precisions: Array, log_normalizer: float, dtype: DTypeLike, sums: Array) -> Array:
    """Compute the log-likelihood of each sample under probabilistic PCA.

    ``precisions`` holds the inverse variance of each component, followed by that of the noise.
    Each row of ``sums`` has a sample's projections, followed by its squared distance to the mean.
    """
    squared_projections = sums[:, :-1] ** 2
    unexplained = np.maximum(sums[:, -1] - squared_projections.sum(axis=1), 0.0)
    squared_mahalanobis = squared_projections @ precisions[:-1] + precisions[-1] * unexplained
    return np.asarray(-0.5 * (squared_mahalanobis + log_normalizer), dtype)


def _squared_distances(X: BlockMatrix, mean: Array) -> Array:
    """Return each sample's squared distance to the mean, without densifying sparse input."""
    if isinstance(X, np.ndarray):
        norms = [(rows**2).sum(axis=1) for _, rows in design_blocks(X, len(mean), mean)]
        return np.concatenate([np.empty(0), *norms])
    # Start from the distance of a row that stores nothing, and correct it for each stored value.
    # `implicit_mean` is the mean, but 0 for columns that store a value in every row.
    corrections = as_csr(X, np.float64).copy()
    _, implicit_mean = split_center(implicit_rows(corrections), mean)
    columns = corrections.indices
    corrections.data = (corrections.data - mean[columns]) ** 2 - implicit_mean[columns] ** 2
    return np.asarray(corrections.sum(axis=1) + (implicit_mean**2).sum())


@with_parameters
class IncrementalPCA(PCA):
    """Principal component analysis with support for incremental learning.

    `fit` uses all the data at once and gives the same components as `PCA`, whereas scikit-learn's
    class works batch by batch and only approximates them. `partial_fit` updates the model with new
    samples. It remembers earlier samples only through their mean and principal components. Its
    result is therefore exact if all components are kept, or if the new samples vary in the same
    directions as the earlier ones.

    Attributes
    ----------
    var_ : ndarray of shape (p,)
        Variance of each feature.
    n_samples_seen_ : int

    References
    ----------
    Ross et al. 2008, "Incremental learning for robust visual tracking".

    Examples
    --------
    >>> from dask_dml.decomposition import IncrementalPCA
    >>> model = IncrementalPCA(1).partial_fit([[0.0, 0.0], [3.0, 4.0]])
    >>> model.partial_fit([[6.0, 8.0]]).components_.round(6).tolist()
    [[0.6, 0.8]]
    """

    batch_size: Any = no_effect(None)

    _fitted = (*PCA._fitted, "var")
    _fitted_numbers = (*PCA._fitted_numbers, "n_samples_seen")
    # As in scikit-learn, the attributes stay float64, because `partial_fit` continues from them.
    _keeps_float32 = False

    def partial_fit(self, X: Any, y: Any = None, check_input: bool = True) -> Self:
        """Update the model with a new batch of samples; see `fit` for the parameters."""
        if not hasattr(self, "components_"):
            return self.fit(X)
        n_known = len(self.components_)
        n_rows_before = int(self.n_samples_seen_)
        if isinstance(self.n_components, Integral) and self.n_components != n_known:
            raise IncompatibleError(
                f"IncrementalPCA(n_components={self.n_components}) has {n_known} components from "
                "earlier batches: keep n_components unchanged, or call fit"
            )
        before = Moments(n_rows_before, self.mean_, n_rows_before * self.var_)
        batch = self._decompose(self._open_rows(X), n_known)
        together = before + batch.moments
        # The difference between the two means enters the SVD as one extra, weighted row.
        shift_weight = n_rows_before * batch.moments.weight / together.weight
        parts = (
            self.singular_values_[:, None] * self.components_,
            np.sqrt(batch.squares)[:, None] * batch.vectors,
            np.sqrt(shift_weight) * (before.mean - batch.moments.mean)[None],
        )
        with single_threaded_blas():
            _, singular_values, vectors = np.linalg.svd(np.concatenate(parts), full_matrices=False)
        self._learn(Decomposed(together, vectors, singular_values**2), n_known)
        return self

    def _learn(self, decomposed: Decomposed, n_known: int | None = None) -> None:
        super()._learn(decomposed, n_known)
        self.n_samples_seen_ = self.n_samples_
        self.var_ = decomposed.moments.variance


@init_accepts_dask_ml_arguments
@with_parameters
class TruncatedSVD(_Decomposition):
    """Dimensionality reduction by truncated SVD, which unlike PCA does not center the data.

    It is well suited to sparse data such as word counts, which it reduces to a few dense features
    (latent semantic analysis). It makes the same number of passes over the data as `PCA`.

    Parameters
    ----------
    n_components : int
        Number of components, at most the number of features.
    n_iter : int
        Maximum number of power iterations, which are used above 2,000 features. Values below 4 are
        raised to 4.

    References
    ----------
    Halko, Martinsson & Tropp 2011, "Finding structure with randomness".

    Examples
    --------
    >>> from dask_dml.decomposition import TruncatedSVD
    >>> model = TruncatedSVD(1).fit([[3.0, 4.0], [6.0, 8.0]])
    >>> model.transform([[3.0, 4.0]]).round(6).tolist()
    [[5.0]]
    """

    n_components: Count = field(default=2, kw_only=False)
    algorithm: Literal["randomized", "arpack", "tsqr"] = no_effect("randomized")
    n_iter: NotNegative = 5
    n_oversamples: Count = 10
    power_iteration_normalizer: Any = no_effect("auto")
    random_state: Any = None
    tol: NotNegative = 0.0

    _is_centered = False

    def _learn(self, decomposed: Decomposed, n_known: int | None = None) -> None:
        moments = decomposed.moments
        n_rows = moments.weight
        kept = slice(min(int(self.n_components), n_rows))
        vectors = _flip_signs(decomposed.vectors[kept])
        squares = decomposed.squares[kept]
        # The projections are not centered, so their variance is E[z^2] - E[z]^2.
        variance = np.maximum(squares / n_rows - (vectors @ moments.mean) ** 2, 0.0)
        total_variance = float(moments.scatter.sum()) / n_rows
        self.components_ = vectors
        self.singular_values_ = np.sqrt(squares)
        self.explained_variance_ = variance
        self.explained_variance_ratio_ = variance / (total_variance or 1)

    @property
    def _max_iter(self) -> int:
        return 1 + max(int(self.n_iter), _MIN_POWER_ITERATIONS)

    def _resolve_n_components(self, n_rows: int, n_columns: int) -> int:
        if self.n_components > n_columns:
            raise DataError(
                f"n_components({self.n_components}) must be <= n_features({n_columns}): give a "
                "smaller number of components"
            )
        return min(int(self.n_components), n_rows)
