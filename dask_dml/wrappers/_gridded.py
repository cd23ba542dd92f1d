"""`Gridded`, which lets any estimator learn from an xarray cube and return a map."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Mapping, Sequence
from dataclasses import field
from functools import partial
from itertools import compress
from typing import TYPE_CHECKING, Any, Self, TypeVar

import dask.array as da
import numpy as np
from numpy.typing import ArrayLike
from sklearn.base import BaseEstimator, MetaEstimatorMixin, clone, is_classifier
from sklearn.pipeline import Pipeline
from sklearn.utils import Tags, get_tags
from sklearn.utils.metaestimators import available_if
from sklearn.utils.validation import check_is_fitted

from dask_dml._call.fit_wrapper import near_workers
from dask_dml._call.runtime.supervision import open_scope
from dask_dml._data.collections.compute import compute
from dask_dml._data.collections.coordinates import is_data_array
from dask_dml._data.collections.dask_arrays import with_known_chunks
from dask_dml._data.inputs.interop import arguments_to_memory, takes_lazy_data
from dask_dml._data.models.persistence import SavedWhole, save
from dask_dml._data.values.cf_encoding import Decoder
from dask_dml._distributed.cached_data import cache_data
from dask_dml._utils.call_site import warn_at_call_site
from dask_dml._utils.compat.sklearn import get_search_base
from dask_dml._utils.objects import without_keys
from dask_dml._utils.param_validation import with_parameters
from dask_dml._utils.pipelines import flatten_pipeline
from dask_dml.errors import DataError, DataWarning
from dask_dml.wrappers._bands import BAND, check_units
from dask_dml.wrappers._blockwise import ParallelPostFit
from dask_dml.wrappers._cubes import ARRAY, Cube, Layout, RowFilter, as_dataset
from dask_dml.wrappers._grids import align

if TYPE_CHECKING:
    import xarray as xr

Labeled = TypeVar("Labeled", "xr.DataArray", "xr.Dataset")

_AROUND_MODEL = (get_search_base(), ParallelPostFit)
_ADVICE_ON_GAPS = (
    "If the mask of X changes between samples, put a SimpleImputer in front of the model, use "
    "trees, or mask those features everywhere with X.where(X.notnull().all(...))"
)


def _on_grid(name: str, dim: str, result: str) -> Any:
    """Create a method that maps the estimator's method ``name``, whose columns become ``dim``."""

    def method(self: Gridded, X: Any) -> xr.DataArray:
        return self._map(name, X, dim)

    method.__name__ = name
    method.__qualname__ = f"Gridded.{name}"
    method.__doc__ = f"Return {result} as a lazy DataArray on the grid of X."
    return available_if(lambda self: hasattr(self._model, name))(method)


@with_parameters
class Gridded(MetaEstimatorMixin, SavedWhole, BaseEstimator):
    """Meta-estimator that fits any estimator to an xarray cube, and returns its results as maps.

    The variables of a Dataset are features, and so are the values along `feature_dims`. Every
    position along the other dimensions is a sample. The cube is processed chunk by chunk.

    A fit leaves out the samples without a label, and the features that no sample has, such as land
    in a field of sea temperatures. Samples without any value are left out too, and their results
    are NaN. So are samples with some missing or infinite values, unless the estimator takes NaN, as
    trees and pipelines with an imputer do.

    Values are decoded by their attributes: those that equal ``_FillValue``, ``missing_value`` or
    ``nodata``, or lie outside ``valid_range``, are missing, and scales and offsets are applied.
    Numbered bands are matched by their ``long_name``, and other ``units`` are refused.

    Parameters
    ----------
    estimator : scikit-learn compatible estimator, pipeline or search
        It gets a matrix with a row for each sample, and the variables sorted by name. For an
        estimator from another library, the training samples are loaded into memory.
    feature_dims : str or sequence of str, optional
        The dimensions whose values are features, such as "band" or ``("lat", "lon")``. By default,
        those that y lacks. Without y, a Dataset has none, and a DataArray needs this argument.

    Attributes
    ----------
    estimator_ : estimator
        The fitted copy of `estimator`.
    n_samples_ : int
        The number of samples that it was fitted on.

    Examples
    --------
    >>> import numpy as np
    >>> import xarray as xr
    >>> from dask_dml.linear_model import LogisticRegression
    >>> from dask_dml.wrappers import Gridded
    >>> scene = xr.Dataset({"green": (("y", "x"), [[0.0, 1.0, np.nan], [8.0, 9.0, 9.0]])})
    >>> labels = xr.DataArray([["sand", None, None], [None, None, "forest"]], dims=("y", "x"))
    >>> Gridded(LogisticRegression()).fit(scene, labels).predict(scene).values.tolist()
    [['sand', 'sand', nan], ['forest', 'forest', 'forest']]
    """

    estimator: Any = field(kw_only=False)
    feature_dims: Any = field(default=None, kw_only=False)

    predict = _on_grid("predict", "output", "the predictions")
    predict_proba = _on_grid("predict_proba", "class", 'the probability of each "class"')
    decision_function = _on_grid("decision_function", "class", "the decision scores")
    transform = _on_grid("transform", "component", 'the value of each "component"')

    def fit(self, X: Any, y: Any = None, **params: Any) -> Self:
        """Fit a copy of the estimator to the samples of a cube, which is read once.

        Parameters
        ----------
        X : xarray.DataArray or xarray.Dataset
        y : xarray.DataArray, optional
            Matched with X by its coordinates, so it may be flipped. One of the two grids must
            lie inside the other. The single "band" of a GeoTIFF is not a dimension of the samples.
            NaN, None and empty text mark the samples without a label.
        **params
            For the estimator's `fit`. DataArrays, such as ``sample_weight`` or the ``groups`` of a
            search, are matched like y. Weights go to the last step of a pipeline.
        """
        dataset = as_dataset(X)
        columns = self._collect_columns(dataset, y, params)
        feature_dims = self._choose_feature_dims(dataset, columns.get("y"))
        layout = Layout.of(dataset, feature_dims, _get_units(y))
        dataset, aligned = align(dataset[list(layout.variables)], layout.sizes, columns)
        self.estimator_, self._filter, self.n_samples_ = _fit(
            clone(self.estimator), dataset, layout, aligned, without_keys(params, columns)
        )
        self._layout = layout
        return self

    @property
    def _given_dims(self) -> Any:
        return [self.feature_dims] if isinstance(self.feature_dims, str) else self.feature_dims

    def _collect_columns(
        self, X: xr.Dataset, y: object, params: Mapping[str, Any]
    ) -> dict[str, xr.DataArray]:
        """Return the arguments that have a value for each sample."""
        given: dict[str, Any] = {"y": y, "sample_weight": params.get("sample_weight")}
        for name, values in given.items():
            if not (values is None or is_data_array(values)):
                raise DataError(
                    f"Gridded needs an xarray DataArray as {name}, got {type(values).__name__}: "
                    "give it the dimensions of the samples"
                )
        sample_dims = set(X.dims).difference([BAND], self._given_dims or ())
        columns = {}
        for name, values in (given | dict(params)).items():
            if is_data_array(values):
                single_dims = {dim for dim, size in values.sizes.items() if size == 1}
                columns[name] = values.squeeze(single_dims - sample_dims, drop=True)
        return columns

    def _choose_feature_dims(self, X: xr.Dataset, y: xr.DataArray | None) -> Sequence[Hashable]:
        given = self._given_dims
        if given is None and y is not None:
            for dim in y.dims:
                is_numbered_like_bands = y[dim].values.tolist() == [1] and y.ndim > 2
                if is_numbered_like_bands and X.sizes.get(dim, 1) > 1:
                    raise DataError(
                        f"y has only the coordinate 1 along {dim!r}, so all others of X would be "
                        f"left out: pass feature_dims={dim!r} if they are features, and otherwise "
                        f"X.sel({dim}=[1])"
                    )
            return sorted(set(X.dims).difference(y.dims), key=str)
        if given is None and ARRAY not in X:
            return []
        if given is None or not set(given) <= set(X.dims):
            raise DataError(
                f"Gridded(feature_dims={self.feature_dims!r}) must name the dimensions of X that "
                f"hold the features, such as its bands; X has {tuple(X.dims)}"
            )
        return list(given)

    @available_if(lambda self: hasattr(self.estimator, "transform"))
    def fit_transform(self, X: Any, y: Any = None, **params: Any) -> xr.DataArray:
        """Call `fit` and then `transform`."""
        return self.fit(X, y, **params)._map("transform", X, "component")

    def score(self, X: Any, y: Any = None, sample_weight: Any = None) -> Any:
        """Return the estimator's score on the samples that have a label and that it can take."""
        cube, aligned = self._open_test_set(X, y, sample_weight)
        with open_scope(self), cache_data(*cube.to_rows(aligned)) as samples:
            rows, *values = _filter_samples(self._filter, samples, cube)
            arguments = dict(zip(aligned, values, strict=True))
            return ParallelPostFit(self.estimator_).score(rows, **arguments)

    def unstack(self, values: ArrayLike) -> xr.DataArray | xr.Dataset:
        """Label coefficients, centers or components with the coordinates of the features.

        Parameters
        ----------
        values : array of shape (n_features,) or (n, n_features)
            A value for each feature that the estimator got, such as ``estimator_.components_``,
            or ``estimator_[-1].coef_`` if the earlier steps keep the columns.

        Returns
        -------
        xarray.DataArray or xarray.Dataset
            The same type as in `fit`, with NaN for the features that were left out. The rows of a
            matrix are along "class" if there is one for each class, and else along "component".
        """
        check_is_fitted(self)
        matrix = np.asarray(values)
        is_feature = self._filter.is_feature
        if matrix.shape[-1:] != (is_feature.sum(),):
            raise DataError(
                f"unstack needs a value for each of the {is_feature.sum()} features, got the shape "
                f"{matrix.shape}: if a step changes the columns, use its inverse_transform first"
            )
        rows = np.full((*matrix.shape[:-1], len(is_feature)), np.nan)
        rows[..., is_feature] = matrix
        dim = "class" if self._are_classes(len(matrix)) else "component"
        maps = self._label(self._layout.unstack(rows, (dim,) * (matrix.ndim - 1)), dim)
        return maps[ARRAY].rename(None) if ARRAY in maps else maps

    def save(self, store: Any, overwrite: bool = False, storage_options: Any = None) -> None:
        """Write the fitted model to a Zarr store; see `dask_dml.save`.

        Of a search, the best estimator is saved.
        """
        save(self, store, overwrite, storage_options)

    @property
    def _model(self) -> BaseEstimator:
        return vars(self).get("estimator_", self.estimator)

    def __sklearn_tags__(self) -> Tags:
        return get_tags(self.estimator)

    def _select(self, X: object) -> xr.Dataset:
        check_is_fitted(self)
        return self._layout.select(as_dataset(X))

    def _open_test_set(
        self, X: object, y: object, sample_weight: object
    ) -> tuple[Cube, dict[str, xr.Variable]]:
        dataset = self._select(X)
        columns = self._collect_columns(dataset, y, {"sample_weight": sample_weight})
        check_units(_get_units(y), self._layout.target_units, "y")
        dataset, aligned = align(dataset, self._layout.sizes, columns)
        return Cube(dataset, self._layout), aligned

    def _to_rows(
        self, X: object, y: object = None, sample_weight: object = None
    ) -> tuple[da.Array, da.Array | None, da.Array | None]:
        """Lazily return the rows, targets and weights that `score` gives to `estimator_`."""
        cube, aligned = self._open_test_set(X, y, sample_weight)
        rows, *values = self._filter.apply(*cube.to_rows(aligned))
        columns = dict(zip(aligned, values, strict=True))
        return rows, columns.get("y"), columns.get("sample_weight")

    def _name_features(self) -> list[str]:
        """Return a name for each column of those rows."""
        return list(compress(self._layout.name_features(), self._filter.is_feature))

    def _map_features(
        self, function: Callable[[Any], Any], X: object, names: Sequence[str]
    ) -> xr.DataArray:
        """Lazily map a function of rows, whose columns ``names`` become the dimension "feature"."""
        cube = Cube(self._select(X), self._layout)
        result = cube.map(function, self._filter, np.empty((0, len(names))), "feature")
        return result.assign_coords(feature=list(names))

    def _map(self, method: str, X: object, dim: str) -> xr.DataArray:
        cube = Cube(self._select(X), self._layout)
        model = ParallelPostFit(self.estimator_)
        (rows,) = self._filter.apply(*cube.to_rows({}))
        example = model._infer_meta(self.estimator_, method, rows, frame=None, names=None)
        result = cube.map(partial(model._map, method), self._filter, example, dim)
        return self._label(result, dim).rename(method)

    def _are_classes(self, size: int) -> bool:
        return size == len(getattr(self.estimator_, "classes_", ()))

    def _label(self, result: Labeled, dim: str) -> Labeled:
        """Give the classes, or else the positions, as coordinates along ``dim`` if it exists."""
        if dim not in result.dims:
            return result
        size = result.sizes[dim]
        has_classes = dim == "class" and self._are_classes(size)
        return result.assign_coords({dim: self.estimator_.classes_ if has_classes else range(size)})

    def _state(self) -> dict[str, Any]:
        """Save one model, which stands for both the given and the fitted one."""
        model = getattr(self._model, "best_estimator_", self._model)
        state = vars(self) | {"estimator": None, "estimator_": model}
        if "_layout" in state:
            state["_layout"] = self._layout.with_plain_coordinates()
        return state

    def _restore(self, state: dict[str, Any]) -> None:
        super()._restore(state | {"estimator": state["estimator_"]})


def _get_units(y: object) -> str | None:
    units = getattr(y, "attrs", {}).get("units")
    return units if isinstance(units, str) else None


@near_workers
def _fit(
    estimator: BaseEstimator,
    X: xr.Dataset,
    layout: Layout,
    columns: Mapping[str, xr.Variable],
    params: Mapping[str, Any],
) -> tuple[BaseEstimator, RowFilter, int]:
    """Fit the estimator. Return it, the filter of its rows, and their number."""
    cube = Cube(X, layout)
    with cache_data(*cube.to_rows(columns)) as samples:
        (n_values,) = compute(da.isfinite(samples[0]).sum(axis=0))
        keep = RowFilter(n_values > 0, _takes_missing(estimator))
        rows, *values = _filter_samples(keep, samples, cube)
        n_samples = len(rows)
        if n_samples < n_values.max() / 2:
            warn_at_call_site(
                f"the fit uses only {n_samples} samples along {cube.dims}, since most lack some "
                f"features. {_ADVICE_ON_GAPS}",
                DataWarning,
            )
        options = {**params, **dict(zip(columns, values, strict=True))}
        y = options.pop("y", None)
        if y is not None and is_classifier(estimator):
            _check_classes_are_left(y, Decoder.of(columns["y"], "y"))
        if "sample_weight" in options:
            options[_name_weights(estimator)] = options.pop("sample_weight")
        if not takes_lazy_data(estimator):
            rows, y, options = arguments_to_memory(estimator, rows, y, options)
        estimator.fit(rows, y, **options)
    return estimator, keep, n_samples


def _check_classes_are_left(y: da.Array, decoder: Decoder | None) -> None:
    """Refuse a mask of two classes, one of which its attributes declare to be a gap."""
    if decoder is not None and decoder.marks and np.equal(*compute(y.min(), y.max())):
        raise DataError(
            f"y has a single class, since its nodata or _FillValue says that {decoder.marks[0]} "
            "is missing: if that is a class, pass y.drop_attrs()"
        )


def _filter_samples(keep: RowFilter, samples: Sequence[da.Array], cube: Cube) -> list[da.Array]:
    """Apply a filter to the result of `Cube.to_rows`, and leave out the chunks that are empty."""
    kept = with_known_chunks(*keep.apply(*samples))
    filled = np.flatnonzero(kept[0].chunks[0])
    if not filled.size:
        raise DataError(
            f"no sample along {cube.dims} is left, since each lacks its label or some features. "
            f"{_ADVICE_ON_GAPS}"
        )
    return [array.blocks[filled] for array in kept]


def _name_weights(estimator: BaseEstimator) -> str:
    """Return the keyword with which weights reach the last step."""
    if isinstance(estimator, Pipeline):
        name, last = estimator.steps[-1]
        return f"{name}__{_name_weights(last)}"
    is_around_model = isinstance(estimator, _AROUND_MODEL)
    return _name_weights(estimator.estimator) if is_around_model else "sample_weight"


def _takes_missing(estimator: BaseEstimator) -> bool:
    """Whether all steps allow NaN, up to the first that has an imputer."""
    for step in flatten_pipeline(estimator):
        if any(hasattr(part, "missing_values") for part in (step, *step.get_params().values())):
            return True
        if isinstance(step, _AROUND_MODEL):
            allows_nan = _takes_missing(step.estimator)
        else:
            allows_nan = get_tags(step).input_tags.allow_nan
        if not allows_nan:
            return False
    return True
