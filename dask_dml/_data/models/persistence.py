"""Saves and loads models as arrays plus JSON.

A federated model can also be saved as one *slice* per party; see `_data.parties.ownership`.

Every estimator that can be saved has a *state*, a dict returned by `_state` and read back by
`_restore`. `_utils.serialization` encodes this dict. A `Storable` estimator declares which fitted
attributes go into its state; a transformer's state is all of its attributes. Nothing is pickled,
and `load_model` only instantiates what `_get_constructor` allows, whatever the store holds.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from importlib import import_module
from inspect import signature
from typing import TYPE_CHECKING, Any, ClassVar, NamedTuple

import numpy as np
from numpy.typing import NDArray
from sklearn.base import BaseEstimator
from sklearn.pipeline import Pipeline
from sklearn.utils.validation import check_is_fitted

from dask_dml._data.collections.raw_columns import RawColumns
from dask_dml._data.models import saved_wrappers
from dask_dml._data.models.saved_wrappers import is_fitted_name
from dask_dml._data.parties.ownership import SLICE, Ownership, Slicing, join_slices, slice_of
from dask_dml._math.environment import describe_environment
from dask_dml._utils.call_site import warn_at_call_site
from dask_dml._utils.functions import SavedFunction
from dask_dml._utils.html.diagram import DiagramMixin
from dask_dml._utils.objects import get_library, join_reprs
from dask_dml._utils.param_validation import names_without_effect
from dask_dml._utils.paths import check_options, without_secrets
from dask_dml._utils.pipelines import WRAPPERS, check_can_predict, get_wrapped, is_wrapper
from dask_dml._utils.serialization import Encoded, build_array, decode, encode, get_fields, require
from dask_dml.errors import (
    MALFORMED_CONTENT_ERRORS,
    DaskDMLError,
    DataWarning,
    IncompatibleError,
    StoreFormatError,
)

WHOLE = "model"
PIPELINE = "pipeline"
# This is saved with a model. Increase it whenever the same files are read as other values.
_READER_VERSION = 1

# The public estimators of these packages can be saved. The slowest to import are listed last.
_PACKAGES = (
    "linear_model", "cluster", "decomposition", "ensemble", "naive_bayes", "optimize",
    "recommendation", "neural_network",
    "preprocessing", "impute", "compose", "feature_extraction.text", "feature_selection",
)  # fmt: skip
# So can these classes. scikit-learn's are used inside our transformers, and have no counterpart.
_PARTS = {
    "Gridded": "dask_dml.wrappers",
    "Pipeline": "sklearn.pipeline",
    "FunctionTransformer": "sklearn.preprocessing",
    "MissingIndicator": "sklearn.impute",
}


class _ForeignClass(NamedTuple):
    module: str
    get_arguments: Callable[[Any], dict[str, object]]  # what the constructor needs for an instance


# Other third-party classes that a saved transformer may contain, by name.
_OBJECTS = {
    "BSpline": _ForeignClass(
        "scipy.interpolate",
        lambda spline: {name: getattr(spline, name) for name in ("t", "c", "k", "extrapolate")},
    ),
    "CategoricalDtype": _ForeignClass(
        "pandas", lambda dtype: {"categories": dtype.categories, "ordered": dtype.ordered}
    ),
    "Index": _ForeignClass(
        "pandas", lambda index: {"data": index.tolist(), "dtype": str(index.dtype)}
    ),
}
# Arrays with fewer elements than this are stored in the JSON. Each Zarr array costs two files, and
# a transformer may have a small array for every column.
_INLINE_BELOW = 1_000
# The fitted attributes that `Storable` handles for every model. The last two are not saved.
_COMMON = ("classes_", "environment_", "feature_names_in_", "n_features_in_", "history_", "faults_")


# The dataclasses that a saved model may contain, by module.
_RECORDS = {
    "dask_dml._data.collections.raw_columns": ("RawColumns",),
    "dask_dml._data.values.dates": ("TrainingPeriod",),
    "dask_dml._data.values.parse_text": ("NumberFormat",),
    "dask_dml._data.parties.ownership": ("Ownership",),
    "dask_dml._data.encoding.category_table": ("CategoryTable",),
    "dask_dml._data.encoding.encoders": (
        "CategoryEncoder", "CoarseColumn", "HighCardinalityEncoder", "Interval", "Logarithm",
        "NumberEncoder", "Pair", "TimeEncoder", "VectorEncoder", "WordEncoder", "WordMeansEncoder",
    ),
    "dask_dml._data.encoding.high_cardinality": ("PackedNames",),
    "dask_dml._data.encoding.schema": ("ColumnSchema",),
    "dask_dml._data.encoding.select_encoder": ("EncoderChoice",),
    "dask_dml._utils.functions": ("SavedFunction",),
    "dask_dml.wrappers._cubes": ("Layout", "RowFilter"),
}  # fmt: skip


def save(
    model: BaseEstimator,
    store: Any,
    overwrite: bool = False,
    storage_options: Mapping[str, Any] | None = None,
) -> None:
    """Write a fitted estimator or pipeline to a Zarr store, without pickle.

    Parameters
    ----------
    model : estimator or sklearn.pipeline.Pipeline
        The model, which `load_model` can read back. Every step of a pipeline must be an estimator
        from this package, or a custom one that is built on `dask_dml.core`. These may wrap a step,
        a pipeline or each other: `ParallelPostFit`, and scikit-learn's ``CalibratedClassifierCV``,
        ``FixedThresholdClassifier``, ``TunedThresholdClassifierCV``, ``FrozenEstimator`` and
        ``TransformedTargetRegressor``. `Gridded` may wrap the whole model.
    store : str, Path or zarr store
        A path or URL that ends in ``.zip`` gives a single file instead of a folder.
    overwrite : bool
        Whether to replace an existing store. It is replaced only once the new one is complete.
    storage_options : dict, optional
        Filesystem options for a URL, such as credentials; see `write_dataset`.

    Raises
    ------
    IncompatibleError
        If the model, or one of its steps, is none of these, or if a target is transformed by a
        function other than a logarithm.
    StoreExistsError
        If the store exists and ``overwrite`` is False.
    sklearn.exceptions.NotFittedError
        If the model is not fitted.

    Examples
    --------
    >>> import tempfile
    >>> import dask_dml as dml
    >>> from dask_dml.linear_model import LogisticRegression
    >>> model = LogisticRegression().fit([[0.0], [1.0], [2.0], [3.0]], [0, 0, 1, 1])
    >>> with tempfile.TemporaryDirectory() as directory:
    ...     dml.save(model, f"{directory}/model.zarr")
    ...     loaded = dml.load_model(f"{directory}/model.zarr")
    >>> loaded.coef_.tolist() == model.coef_.tolist()
    True
    """
    _write(_encode_model(model), store, overwrite, storage_options)


def check_savable(estimator: BaseEstimator) -> None:
    """Raise IncompatibleError if `save` is going to refuse an estimator after it is fitted."""
    if isinstance(estimator, Pipeline):
        for _, step in estimator.steps:
            if step not in (None, "passthrough"):
                check_savable(step)
        return
    if not _is_model(estimator):
        raise _cannot_save(estimator)

    to_encode: object = estimator
    if isinstance(estimator, Storable) and _is_custom(type(estimator)):
        to_encode = estimator._plain_params()
    _check_encodable(to_encode, _get_state_without_selectors, owner=estimator)


def _check_encodable(
    value: object, get_state: Callable[[object], dict[str, Any] | None], owner: BaseEstimator
) -> None:
    """Encode a value as a dry run, and raise IncompatibleError if that fails."""
    try:
        encode(value, get_state)
    except TypeError as error:  # It begins with the name of the offending attribute.
        raise IncompatibleError(f"{type(owner).__name__}.{error}") from None


def _get_state_without_selectors(value: object) -> dict[str, Any] | None:
    """Like `get_object_state`, but skip a ColumnTransformer's selectors, which its fit replaces."""
    state = get_object_state(value)
    if isinstance(value, SavedWhole) and state and "transformers" in state:
        state["transformers"] = [transformer for _, transformer, _ in state["transformers"]]
    return state


def _is_model(value: object) -> bool:
    """Whether a value can be saved by itself, and not only as a part of an estimator."""
    return isinstance(value, Storable | SavedWhole) or is_wrapper(value)


def _check_wrapper(wrapper: BaseEstimator) -> None:
    """Raise IncompatibleError if an argument of a wrapper cannot be saved."""
    name = type(wrapper).__name__
    inner_model = get_wrapped(wrapper)[0]
    if inner_model is None:  # This stands for a default model of scikit-learn.
        raise IncompatibleError(
            f"{name}({WRAPPERS[name].parameter}=None) cannot be saved without pickle: pass a "
            "model of dask_dml"
        )
    # Only a TransformedTargetRegressor has these arguments.
    for argument in ("func", "inverse_func", "transformer"):
        value = vars(wrapper).get(argument)
        try:
            encode(value, get_object_state)  # a dry run
        except (TypeError, IncompatibleError):
            raise IncompatibleError(
                f"{name}({argument}={value!r}) cannot be saved without pickle: use np.log and "
                "np.exp, np.log1p and np.expm1, np.log2 and np.exp2, np.log10 and "
                "scipy.special.exp10, or a transformer from dask_dml.preprocessing"
            ) from None


def _write(
    model: Encoded, store: Any, overwrite: bool, storage_options: Mapping[str, Any] | None
) -> None:
    # Imported here because zarr is slow to import.
    from dask_dml._data.zarr.saved_arrays import save_arrays

    attributes = {**model.data, "reader_version": _READER_VERSION}
    save_arrays(
        store, dict(model.arrays), attributes, overwrite=overwrite, storage_options=storage_options
    )


def _encode_model(model: BaseEstimator) -> Encoded:
    """Encode a fitted estimator or pipeline. Arrays of pipeline step i get the name prefix "i/"."""
    if not isinstance(model, Pipeline):
        return encode(_describe(model), get_object_state, _INLINE_BELOW)
    steps = []
    arrays: dict[str, NDArray[np.generic]] = {}
    for number, (name, step) in enumerate(model.steps):
        encoded = Encoded({}, {}) if step in (None, "passthrough") else _encode_model(step)
        arrays |= {f"{number}/{key}": values for key, values in encoded.arrays.items()}
        steps.append({"name": name, "attributes": encoded.data})
    return Encoded({"kind": PIPELINE, "steps": steps}, arrays)


def _describe(model: BaseEstimator) -> dict[str, Any]:
    """Return a dict of all that is saved: the class name, attributes and library versions.

    The state of a `Storable` is merged into the dict. Any other is nested under the key "state".
    """
    if not _is_model(model):
        raise _cannot_save(model)
    check_can_predict(model)
    if _is_custom(type(model)):
        return {
            "kind": WHOLE,
            "estimator": type(model).__name__,
            "is_custom": True,
            **model._state(),
        }
    state = _get_estimator_state(model)
    name = getattr(type(model), "_saved_prefix", "") + type(model).__name__
    if isinstance(model, Storable):
        return {"kind": WHOLE, "estimator": name, **state}
    return {"kind": WHOLE, "estimator": name, "environment": describe_environment(), "state": state}


def get_object_state(value: object) -> dict[str, Any] | None:
    """Return the attributes to save for an object nested in a model, or None if unsupported."""
    if isinstance(value, BaseEstimator) or saved_wrappers.is_wrapper_or_part(value):
        return _identify_class(value) | _get_estimator_state(value)
    if isinstance(value, np.ufunc) and value in saved_wrappers.LOGARITHMS.values():
        return {"name": value.__name__}
    if (name := type(value).__name__) in _OBJECTS:
        return _OBJECTS[name].get_arguments(value)
    return get_fields(value) if name in _RECORDS.get(type(value).__module__, ()) else None


def _identify_class(estimator: BaseEstimator) -> dict[str, Any]:
    """Return the fields that tell an estimator's class from others of the same name on loading.

    They mark a class that a user has defined, or give a prefix such as "privacy.".
    """
    if _is_custom(type(estimator)):
        return {"is_custom": True}
    prefix = getattr(type(estimator), "_saved_prefix", "")
    return {"class_prefix": prefix} if prefix else {}


def _get_estimator_state(estimator: BaseEstimator) -> dict[str, Any]:
    """Return the attributes to save, or raise IncompatibleError if the class is unsupported."""
    if is_wrapper(estimator):
        _check_wrapper(estimator)  # Its parts, such as calibrators, need no check.
    if saved_wrappers.is_wrapper_or_part(estimator):
        return saved_wrappers.get_wrapper_state(estimator)

    class_on_load = _require_loadable_class(estimator)
    if isinstance(estimator, Storable) and not hasattr(estimator, "n_features_in_"):
        # This estimator is nested in a transformer and is not fitted, so it has only parameters.
        return {"parameters": estimator._plain_params()}
    if isinstance(estimator, Storable | SavedWhole):
        return estimator._state()
    # A scikit-learn transformer nested in one of ours can be saved if we have a subclass with the
    # same name. It will be loaded as that subclass.
    has_our_subclass = issubclass(class_on_load, type(estimator))
    needs_own_format = issubclass(class_on_load, Storable)  # It loads only what `_state` returns.
    if has_our_subclass and not needs_own_format:
        return dict(vars(estimator))
    raise _cannot_save(estimator)


def _require_loadable_class(estimator: BaseEstimator) -> type:
    """Return the class that a saved estimator is loaded as, or raise IncompatibleError."""
    cls = type(estimator)
    try:
        return cls if _is_custom(cls) else _get_estimator_class(cls.__name__)
    except LookupError:
        raise _cannot_save(estimator) from None


def _cannot_save(model: BaseEstimator) -> IncompatibleError:
    """Return the error for an unsupported model, which suggests our class of that name, if any."""
    name = type(model).__name__
    library = get_library(model)
    modules = (f"dask_dml.{package}" for package in _PACKAGES)
    with_namesake = (module for module in modules if name in import_module(module).__all__)
    namesake_module = next(with_namesake, None)
    if namesake_module is not None and library != "dask_dml":
        remedy = f"use {namesake_module}.{name}"
    else:
        remedy = (
            "save a pipeline that has only steps of dask_dml, such as the best_estimator_ of "
            "a search, or use joblib.dump, which pickles"
        )
    return IncompatibleError(f"{library}'s {name} cannot be saved without pickle: {remedy}")


def load_model(
    store: Any, storage_options: Mapping[str, Any] | None = None, **functions: Callable[..., Any]
) -> Any:
    """Load a model that was written by `dask_dml.save`, an estimator's `save` method or a job.

    Parameters
    ----------
    store : str, Path or zarr store, or a list of them
        To reassemble a federated model that was saved in one slice per party, pass a list with the
        stores of all slices, in any order. For a job, pass the ``output`` of `submit`.
    storage_options : dict, optional
        Filesystem options for a URL, such as credentials; see `write_dataset`. With a list, they
        apply to every store that is a URL.
    **functions : callable
        The model's parameters that are functions, such as ``make_module`` of a `TorchClassifier`.
        A saved model neither contains nor imports code. For the same reason, the class of a custom
        model must already be defined.

    Returns
    -------
    estimator or sklearn.pipeline.Pipeline
        The fitted model, with the default runtime, checkpoint and callbacks. A single party's slice
        describes only that party's columns, and cannot predict. An estimator's
        `environment_` still lists the library versions and BLAS kernels of its fit.

    Raises
    ------
    StoreFormatError
        If the store contains no model, a model in another format, or a corrupt slice.
    IncompatibleError
        If a list does not contain exactly one slice per party, all from the same fit, or if a
        class or function that the model needs is missing.

    Warns
    -----
    DataWarning
        If the version that saved the model read some types of columns differently.

    Examples
    --------
    >>> import tempfile
    >>> import dask_dml as dml
    >>> from dask_dml.linear_model import LogisticRegression
    >>> model = LogisticRegression().fit([[0.0], [1.0], [2.0], [3.0]], [0, 0, 1, 1])
    >>> with tempfile.TemporaryDirectory() as directory:
    ...     model.save(f"{directory}/model.zarr")
    ...     loaded = dml.load_model(f"{directory}/model.zarr")
    >>> loaded.predict([[0.0], [3.0]]).tolist()
    [0, 1]
    """
    named_contents = _read_stores(store, storage_options)
    unused_functions = set(functions)

    def get_function(**fields: str) -> Callable[..., Any]:
        """Return the caller's function for a parameter, or a stand-in that raises if called."""
        unused_functions.discard(fields["parameter"])
        return functions.get(fields["parameter"], SavedFunction(**fields))

    def resolve(name: str) -> Callable[..., Any]:
        return get_function if name == SavedFunction.__name__ else _get_constructor(name)

    try:
        if isinstance(store, list | tuple):
            model = _from_description(join_slices(named_contents, _get_constructor, _get_slicing))
        else:
            _, encoded = named_contents[0]
            model = _decode_model(encoded, resolve)
    except DaskDMLError:
        raise
    except MALFORMED_CONTENT_ERRORS as error:
        raise StoreFormatError(
            f"{without_secrets(store)} does not hold a model that this version reads: {error!r}"
        ) from error
    if unused_functions:
        raise IncompatibleError(
            f"load_model({min(unused_functions)}=...): no parameter of that name was a function "
            f"when this {type(model).__name__} was saved; leave the argument out"
        )
    if any(content.data.get("reader_version") != _READER_VERSION for _, content in named_contents):
        warn_at_call_site(
            f"{without_secrets(store)} was saved by a version of dask_dml that read decimals, "
            "dates, lists and bytes differently. If the model was trained on such columns, fit it "
            "again; otherwise, save it again to silence this warning",
            DataWarning,
        )
    return model


def _read_stores(
    store: Any, storage_options: Mapping[str, Any] | None
) -> list[tuple[str, Encoded]]:
    """Return the name and the content of a store, or of each store in a list."""
    # Imported here because zarr is slow to import.
    from dask_dml._data.zarr.archive import open_model
    from dask_dml._data.zarr.job_folder import locate_model
    from dask_dml._data.zarr.saved_arrays import load_arrays
    from dask_dml._utils.remote_access import options_of

    check_options(storage_options, store, "store")
    stores = store if isinstance(store, list | tuple) else [store]
    loaded = []
    for one_store in stores:
        location = locate_model(open_model(one_store, options_of(one_store, storage_options)))
        arrays, attributes = load_arrays(location)
        loaded.append((without_secrets(one_store), Encoded(attributes, arrays)))
    return loaded


def _decode_model(encoded: Encoded, get_class: Callable[[str], Any]) -> BaseEstimator:
    """Rebuild an estimator or pipeline from the output of `_encode_model`."""
    if (kind := encoded.data.get("kind")) in (WHOLE, SLICE):
        return _from_description(decode(encoded, get_class))
    if kind != PIPELINE:
        raise ValueError(f"found kind {kind!r}, expected {WHOLE!r}, {SLICE!r} or {PIPELINE!r}")
    steps = []
    for number, step in enumerate(encoded.data["steps"]):
        prefix = f"{number}/"
        step_data = step["attributes"]
        step_arrays = {
            name.removeprefix(prefix): array
            for name, array in encoded.arrays.items()
            if name.startswith(prefix)
        }
        is_passthrough = not step_data
        estimator = (
            "passthrough"
            if is_passthrough
            else _decode_model(Encoded(step_data, step_arrays), get_class)
        )
        steps.append((step["name"], estimator))
    return Pipeline(steps)


def _from_description(description: dict[str, Any]) -> BaseEstimator:
    """Rebuild an estimator from the output of `_describe`."""
    name = description["estimator"]
    is_custom = description.get("is_custom")
    if name in WRAPPERS and not is_custom:
        return saved_wrappers.build_wrapper(name, **description["state"])
    cls = _get_custom_class(name) if is_custom else _get_estimator_class(name)
    # The state of a `Storable` is at the top level of its description. Any other is nested.
    state = description if issubclass(cls, Storable) else description["state"]
    return _build_estimator(cls, **state)


def _build_nested(
    name: str, /, is_custom: bool = False, class_prefix: str = "", **state: Any
) -> BaseEstimator:
    """Rebuild an estimator from the output of `get_object_state`."""
    if is_custom:
        return _build_estimator(_get_custom_class(name), **state)
    if name in saved_wrappers.MODULES:
        return saved_wrappers.build_wrapper(name, **state)
    return _build_estimator(_get_estimator_class(class_prefix + name), **state)


def _build_estimator(cls: type[BaseEstimator], /, **state: Any) -> BaseEstimator:
    """Create an estimator from its saved state. Only a `Storable` has its constructor called."""
    if issubclass(cls, Storable):
        # If the model was saved per party, "parameters" is None except for the party that holds
        # the target.
        estimator = cls(**(state["parameters"] or {}))
        if "n_features" in state:  # An unfitted estimator has only parameters.
            estimator._restore(state)
        return estimator
    estimator = object.__new__(cls)
    # A later version of scikit-learn may have added parameters, which get their default values.
    parameters = signature(cls).parameters.values()
    defaults = {
        parameter.name: parameter.default
        for parameter in parameters
        if parameter.default is not parameter.empty
    }
    restore = getattr(cls, "_restore", SavedWhole._restore)  # scikit-learn's classes have none
    restore(estimator, defaults | state)
    return estimator


def _get_constructor(name: str) -> Callable[..., Any]:
    """Return a function that builds an instance of the class ``name`` from its saved fields.

    An unknown name is taken for an estimator. If there is none, the returned function raises.
    """
    if name == "ufunc":  # a function that transforms the target, such as np.log
        return saved_wrappers.get_logarithm
    if name == "Index":
        return _build_index
    modules = {record: module for module, records in _RECORDS.items() for record in records}
    modules |= {foreign: each.module for foreign, each in _OBJECTS.items()}
    if name not in modules:
        return partial(_build_nested, name)
    constructor: Callable[..., Any] = getattr(import_module(modules[name]), name)
    return constructor


def _build_index(data: list[object], dtype: str) -> object:
    import pandas as pd

    parsed = pd.api.types.pandas_dtype(dtype)
    # No real index has a fixed-width dtype, with which a forged file could exhaust the memory.
    # The exception is "str", pandas' own name for text of any length.
    is_fixed_width = dtype != "str" and isinstance(parsed, np.dtype) and parsed.kind in "SUV"
    require(not is_fixed_width, "dtype")
    return pd.Index(data, dtype=dtype)


def _get_estimator_class(name: str) -> type[BaseEstimator]:
    """Look up a class by name among the public estimators of `_PACKAGES`, and in `_PARTS`."""
    if name in _PARTS:
        part: type[BaseEstimator] = getattr(import_module(_PARTS[name]), name)
        return part
    # The models in `privacy` are named like the linear ones, so they are saved with a prefix.
    packages = ["privacy"] if name.startswith("privacy.") else _PACKAGES
    name = name.removeprefix("privacy.")
    for package in packages:
        module = import_module(f"dask_dml.{package}")
        candidate = getattr(module, name) if name in module.__all__ else None
        if isinstance(candidate, type) and issubclass(candidate, BaseEstimator):
            return candidate
    raise LookupError(f"there is no estimator {name!r}")


def _get_slicing(name: str) -> type[Slicing]:
    slicing: type[Slicing] = _get_estimator_class(name)._slicing
    return slicing


def _is_custom(cls: type) -> bool:
    """Whether a class is built on `dask_dml.core` by a user, and not on a built-in model."""
    if _is_built_in(cls) or not issubclass(cls, Storable):
        return False
    # The base classes in `dask_dml.core` have no `fit`, so a built-in base with one is a model.
    extends_built_in_model = any(_is_built_in(base) and "fit" in vars(base) for base in cls.__mro__)
    return not extends_built_in_model


def _is_built_in(cls: type) -> bool:
    return cls.__module__.startswith("dask_dml.")


def _list_storable_classes() -> list[type]:
    """Return `Storable` and its direct and indirect subclasses."""
    classes: list[type] = [Storable]
    for cls in classes:  # The list grows as we iterate.
        classes += cls.__subclasses__()
    return classes


def _get_custom_class(name: str) -> type[BaseEstimator]:
    """Find a custom estimator by name among the classes that this process has already defined."""
    classes = _list_storable_classes()
    by_module = {cls.__module__: cls for cls in classes if cls.__name__ == name and _is_custom(cls)}
    # Rerunning a notebook's cell or unpickling defines a class again. Of such duplicates, we prefer
    # the one that the module now has under that name.
    for module, last_found in by_module.items():
        in_module = getattr(sys.modules.get(module), name, None)
        by_module[module] = in_module if in_module in classes else last_found
    if len(by_module) != 1:
        defined = f"classes of that name in {sorted(by_module)}" if by_module else "no such class"
        raise IncompatibleError(
            f"this is a saved custom model of class {name}, and this process has {defined}: import "
            "or define exactly one before load_model, which never imports code"
        )
    (custom_class,) = by_module.values()
    return custom_class


# -- estimators ---------------------------------------------------------------------------------


class SavedWhole(DiagramMixin):
    """Mixin for transformers, which are saved with all of their attributes."""

    _coordinates: list[str] | None = None  # see `remember_coordinates`
    _raw_columns: RawColumns | None = None  # see `remember_raw_columns`

    def _state(self) -> dict[str, Any]:
        """Return the parameters and fitted attributes to save."""
        return dict(vars(self))

    def _restore(self, state: dict[str, Any]) -> None:
        """Set the attributes of a blank instance from the output of `_state`."""
        vars(self).update(state)


class Storable(DiagramMixin, BaseEstimator):
    """Base class for estimators that can be saved to a Zarr store.

    A subclass lists its fitted array attributes in ``_fitted``, and its fitted scalar attributes,
    which may be NaN, in ``_fitted_numbers``. Names are given without the trailing underscore.
    If it lists none, as a custom model does, all attributes that end in an underscore are saved.

    ``_shapes`` lists the shapes that those arrays may have, which `load_model` checks. Each
    letter stands for the length of one axis, and must have the same value in all arrays. "p" is
    the number of features, and "k" that of the outputs.
    """

    _fitted: tuple[str, ...] = ()
    _fitted_numbers: tuple[str, ...] = ()
    _shapes: ClassVar[Mapping[str, Sequence[str]]] = {}
    # `_ownership` is set if the features were split between parties. If only one party's share of
    # the coefficients was loaded, `_slice_owner` is that party's name.
    _ownership: Ownership | None = None
    _slice_owner: str | None = None
    _slicing: ClassVar[type[Slicing]] = Slicing
    _coordinates: list[str] | None = None  # see `remember_coordinates`
    _raw_columns: RawColumns | None = None  # see `remember_raw_columns`

    if not TYPE_CHECKING:  # mypy would accept any attribute name if it saw `__getattr__`

        def __getattr__(self, name: str) -> Any:
            """Raise a helpful error when a loaded model lacks a fitted attribute."""
            # A fit sets both of these attributes, but `_history` is not saved.
            is_loaded = "n_features_in_" in vars(self) and "_history" not in vars(self)
            if is_loaded and name.endswith("_") and not hasattr(type(self), name):
                raise AttributeError(
                    f"{type(self).__name__}.{name} is not kept in a saved model, and this one was "
                    "loaded: read it before you save the model, or fit again"
                )
            # Repeat the lookup to raise the standard AttributeError, or the one from a property.
            return super().__getattribute__(name)

    @property
    def owner_columns_(self) -> dict[str, tuple[int, int]]:
        """Each party's range (start, stop) in the features of the `OwnedDataset` of the fit."""
        if self._ownership is None:
            raise AttributeError(
                f"{type(self).__name__} has owner_columns_ after a fit of the columns of several "
                "parties, open_dataset([...], join='id')"
            )
        return self._ownership.all_columns

    def save(
        self,
        store: Any,
        overwrite: bool = False,
        owner: str | None = None,
        storage_options: Mapping[str, Any] | None = None,
    ) -> None:
        """Write the fitted model to a Zarr store, without pickle; see `dask_dml.save`.

        Parameters
        ----------
        store, overwrite, storage_options
            See `dask_dml.save`.
        owner : str, optional
            A key of `owner_columns_`. If given, only this party's slice is saved: the names of its
            columns, and their coefficients or thresholds. The intercept or the leaves, the classes
            and the parameters are in the slice of the party that holds the target. `load_model`
            reassembles the slices of all parties.

        Raises
        ------
        IncompatibleError
            If `owner` holds no features of this model, or the model is itself a slice.
        """
        model = _describe(self)
        if owner is not None:
            model = slice_of(model, owner, self._slicing)
        _write(encode(model, get_object_state, _INLINE_BELOW), store, overwrite, storage_options)

    def _state(self) -> dict[str, Any]:
        """Return the dict of values to save. Its keys are listed in `docs/production/export.md`."""
        self._check_whole("be saved again")
        names = getattr(self, "feature_names_in_", None)
        state: dict[str, object] = {
            "parameters": self._plain_params() | self._plain_params_without_effect(),
            "environment": getattr(self, "environment_", None) or describe_environment(),
            "n_features": int(self.n_features_in_),
            "feature_names": None if names is None else [str(name) for name in names],
        }
        if self._coordinates:
            state["coordinates"] = self._coordinates
        if self._raw_columns is not None:
            state["raw_columns"] = self._raw_columns
        state["classes"] = _describe_classes(getattr(self, "classes_", None))
        state["ownership"] = self._ownership
        # Built-in models list their fitted arrays and numbers. Custom models list neither, and get
        # all their fitted attributes saved.
        for name in self._fitted:
            state[name] = np.asarray(getattr(self, f"{name}_"))
        for name in self._fitted_numbers:
            state[name] = _as_plain(getattr(self, f"{name}_"))
        if not (self._fitted or self._fitted_numbers):
            state["fitted"] = self._unlisted_attributes()
        return state

    def _plain_params_without_effect(self) -> dict[str, object]:
        """Return the parameters that do not affect the fit, except objects like a RandomState."""
        parameters: dict[str, object] = {}
        for name in sorted(names_without_effect(self)):
            value = _as_plain(getattr(self, name))
            if isinstance(value, str | int | float | None):
                parameters[name] = value
        return parameters

    def _unlisted_attributes(self) -> dict[str, Any]:
        """Return the fitted attributes that only this kind of model has.

        Raises IncompatibleError if one of them cannot be saved.
        """
        attributes = {
            name: value
            for name, value in vars(self).items()
            if is_fitted_name(name) and name not in _COMMON
        }
        _check_encodable(attributes, get_object_state, owner=self)
        return attributes

    def _restore(self, state: dict[str, Any]) -> None:
        """Set the fitted attributes from the output of `_state`, skipping those that are None."""
        for name in (*self._fitted, *self._fitted_numbers):
            if state[name] is not None:
                setattr(self, f"{name}_", _restore_numbers(name, state[name]))
        # A custom model's attributes. A forged file must not be able to set any other names.
        for name, value in dict(state.get("fitted") or {}).items():
            require(is_fitted_name(name), name)
            setattr(self, name, value)
        if (coordinates := state.get("coordinates")) is not None:
            require(len(coordinates) == state["n_features"], "coordinates")
            self._coordinates = list(map(str, coordinates))
        if (raw_columns := state.get("raw_columns")) is not None:
            require(isinstance(raw_columns, RawColumns), "raw_columns")
            self._raw_columns = raw_columns
        if (labels := state["classes"]) is not None:
            self.classes_ = build_array(labels["dtype"], [len(labels["values"])], labels["values"])
        if state["feature_names"] is not None:
            self.feature_names_in_ = np.asarray(state["feature_names"], dtype=object)
        self.environment_ = state["environment"]
        self._ownership = state["ownership"]
        self.n_features_in_ = int(state["n_features"])
        self._slice_owner = state.get("owner")
        if self._slice_owner is not None:
            # Only one party's share of the model was loaded, with that party's features.
            start, stop = state["ownership"].columns[self._slice_owner]
            self.n_features_in_ = len(state.get("own_features", range(start, stop)))
        self._check_shapes()

    def _check_shapes(self) -> None:
        """Raise ValueError unless the restored attributes agree with `_shapes` and each other."""
        attributes = vars(self)
        n_features = self.n_features_in_
        is_slice = self._slice_owner is not None
        min_features = 0 if is_slice else 1  # A party may hold only the target.
        require(n_features >= min_features, "n_features")
        if (feature_names := attributes.get("feature_names_in_")) is not None:
            require(feature_names.shape == (n_features,), "feature_names")

        axis_lengths = {"p": n_features}  # `_check_shape` adds others, such as "k" for the outputs.
        for name in self._shapes.keys() & self._fitted:
            if is_slice and f"{name}_" not in attributes:
                continue  # It is in the slice of another party.
            _check_shape(name, np.asarray(attributes[f"{name}_"]), self._shapes[name], axis_lengths)
        if (classes := attributes.get("classes_")) is not None:
            n_outputs = axis_lengths.get("k", classes.size)
            is_binary = n_outputs == 1 and classes.size == 2
            has_output_per_class = n_outputs > 0 and n_outputs == classes.size
            require(classes.ndim == 1 and (is_binary or has_output_per_class), "classes")

    def _check_whole(self, action: str) -> None:
        """Raise an error if the model is unfitted, or holds only one party's slice."""
        if "n_features_in_" not in vars(self):  # `check_is_fitted` is slow for a single row.
            check_is_fitted(self)
        if self._ownership is not None and self._slice_owner is not None:
            raise IncompatibleError(
                f"this {type(self).__name__} is the slice of "
                f"{self._ownership.describe(self._slice_owner)}, and cannot {action}: put the "
                f"slices of {join_reprs(self._ownership.columns)} together with "
                "load_model([...])"
            )

    def _plain_params(self) -> dict[str, Any]:
        """Return the hyperparameters that affect the fit, converted to built-in Python types."""
        ignored = {"runtime", "checkpoint", "callbacks"} | names_without_effect(self)
        parameters = self.get_params(deep=False)
        return {
            name: SavedFunction.of(name, value) if _is_function(value) else _as_plain(value)
            for name, value in parameters.items()
            if name not in ignored
        }


def _describe_classes(classes: NDArray[np.generic] | None) -> dict[str, object] | None:
    if classes is None:
        return None
    has_variable_width = classes.dtype.kind in "OT"  # objects, or NumPy's StringDType
    dtype = "object" if has_variable_width else classes.dtype.str
    return {"dtype": dtype, "values": _as_plain(classes.tolist())}


def _restore_numbers(name: str, value: object) -> object:
    """Turn a saved list into an array, and an array without dimensions into a scalar."""
    if isinstance(value, list):  # Text is refused, since NumPy would pad it all to the longest.
        items = np.asarray(value, dtype=object).flat
        require(all(isinstance(item, int | float) for item in items), name)
    if not isinstance(value, np.ndarray | list):
        return value
    return np.asarray(value)[()]  # `[()]` unwraps a 0-d array, and leaves any other as it is.


def _check_shape(
    name: str, array: NDArray[np.generic], patterns: Sequence[str], axis_lengths: dict[str, int]
) -> None:
    """Raise ValueError unless an array holds floats and matches one of ``patterns``, such as "kp".

    Each letter stands for the length of an axis, as given in ``axis_lengths``. A new letter matches
    any length, which is recorded there so that later arrays must agree with it.
    """
    # If no pattern has the right length, the expected shape is (), which only a scalar matches.
    letters = next((pattern for pattern in patterns if len(pattern) == array.ndim), "")
    for letter, length in zip(letters, array.shape, strict=False):
        axis_lengths.setdefault(letter, length)
    expected = tuple(axis_lengths[letter] for letter in letters)
    if array.dtype.kind != "f" or array.shape != expected:
        raise ValueError(f"{name} is {array.dtype} of shape {array.shape}, given {axis_lengths}")


def _is_function(value: object) -> bool:
    is_numpy_type = isinstance(value, type) and issubclass(value, np.generic)
    return callable(value) and not is_numpy_type


def _as_plain(value: object) -> object:
    """Turn NumPy types into Python types and tuples into lists, and sort dicts."""
    if isinstance(value, np.ndarray | np.generic):
        return value.tolist()
    if isinstance(value, dict):
        items = [(_as_plain(key), _as_plain(item)) for key, item in value.items()]
        return dict(sorted(items, key=repr))
    return list(map(_as_plain, value)) if isinstance(value, list | tuple) else value
