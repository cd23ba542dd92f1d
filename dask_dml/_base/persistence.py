"""Saves and loads models as arrays plus JSON, either whole or as one slice per party.

A `Storable` estimator declares its fitted arrays, which are saved along with its parameters.
Transformers are saved with all their attributes. Nothing is pickled, and `load_model` only
instantiates classes from an allowlist (see `_get_class`), whatever the store contains.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, dataclass
from importlib import import_module
from operator import attrgetter
from typing import TYPE_CHECKING, Any, NamedTuple, Self

import numpy as np
from numpy.typing import NDArray
from sklearn.base import BaseEstimator
from sklearn.pipeline import Pipeline
from sklearn.utils.validation import check_is_fitted

from dask_dml._utils.param_validation import names_without_effect
from dask_dml._utils.paths import without_secrets
from dask_dml.errors import (
    MALFORMED_CONTENT_ERRORS,
    DaskDMLError,
    IncompatibleError,
    StoreFormatError,
)

WHOLE, SLICE, PIPELINE = "model", "model-slice", "pipeline"

# The public estimators of these packages can be saved. The slowest to import are listed last.
_PACKAGES = (
    "linear_model", "cluster", "decomposition", "ensemble", "naive_bayes",
    "preprocessing", "impute", "compose", "feature_extraction.text",
)  # fmt: skip
# These scikit-learn classes are used inside our transformers, and have no counterpart here.
_PARTS = {
    "Pipeline": "sklearn.pipeline",
    "FunctionTransformer": "sklearn.preprocessing",
    "MissingIndicator": "sklearn.impute",
}
# Transformers may also contain these classes. Each maps to its module and to a function that
# extracts the constructor arguments from an instance.
_OBJECTS: dict[str, tuple[str, Callable[[Any], tuple[Any, ...]]]] = {
    "BSpline": ("scipy.interpolate", attrgetter("t", "c", "k", "extrapolate")),
    "CategoricalDtype": ("pandas", attrgetter("categories", "ordered")),
    "Index": ("pandas", lambda index: (index.tolist(), str(index.dtype))),
}
# Only the party that holds the target may see these attributes. The parameters are among them
# because `class_weight`, for example, reveals the classes.
_OF_TARGET = ("parameters", "classes", "gap", "n_iter", "n_passes")


@dataclass(frozen=True)
class Ownership:
    """Records which party holds which features of a model."""

    fit: str  # unique ID of the fit
    # The half-open column range (start, stop) of each party, in column order.
    columns: Mapping[str, tuple[int, int]]
    # The party that holds the target. Its slice includes the intercept, classes and parameters.
    target: str

    def describe(self, owner: str) -> str:
        """Describe a party and its columns for an error message."""
        start, stop = self.columns[owner]
        return f"party {owner!r}, columns {start} to {stop - 1}"

    @classmethod
    def from_json(cls, values: Mapping[str, Any]) -> Self:
        """Create an instance from its JSON form, restoring the order of the column ranges."""
        spans = sorted(values["columns"].items(), key=lambda item: tuple(item[1]))
        columns = {owner: (start, stop) for owner, (start, stop) in spans}
        return cls(values["fit"], columns, values["target"])


class Saved(NamedTuple):
    """The serialized form of a fitted model: arrays plus JSON-serializable attributes."""

    arrays: dict[str, NDArray[Any]]
    attributes: dict[str, Any]


def save(
    model: Any,
    store: Any,
    overwrite: bool = False,
    storage_options: Mapping[str, Any] | None = None,
) -> None:
    """Write a fitted estimator or pipeline to a Zarr store, without pickle.

    Parameters
    ----------
    model : estimator or sklearn.pipeline.Pipeline
        The model, which `load_model` can read back. Every step of a pipeline must be an estimator
        from this package.
    store : str, Path or zarr store
    overwrite : bool
        Whether to replace an existing store. It is replaced only once the new one is complete.
    storage_options : dict, optional
        Filesystem options for a URL, such as credentials; see `write_dataset`.

    Raises
    ------
    IncompatibleError
        If the model, or one of its steps, is not an estimator from this package.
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
    saved = model if isinstance(model, Saved) else saved_form(model)
    # Imported here because zarr is slow to import.
    from dask_dml._data.zarr.atomic_write import save_arrays

    save_arrays(store, *saved, overwrite=overwrite, storage_options=storage_options)


def saved_form(model: Any) -> Saved:
    """Return the arrays and attributes of a fitted estimator or pipeline."""
    if isinstance(model, Pipeline):
        arrays: dict[str, NDArray[Any]] = {}
        steps = []
        for number, (name, step) in enumerate(model.steps):
            saved = Saved({}, {}) if step in (None, "passthrough") else saved_form(step)
            arrays |= {f"{number}/{key}": values for key, values in saved.arrays.items()}
            steps.append({"name": name, "attributes": saved.attributes})
        return Saved(arrays, {"kind": PIPELINE, "steps": steps})
    if not hasattr(model, "_saved"):
        raise _cannot_save(model)
    saved_model: Saved = model._saved()
    return saved_model


def _cannot_save(model: Any) -> IncompatibleError:
    name, library = type(model).__name__, type(model).__module__.partition(".")[0]
    modules = (f"dask_dml.{package}" for package in _PACKAGES)
    ours = next((module for module in modules if name in import_module(module).__all__), None)
    remedy = (
        f"use {ours}.{name}"
        if ours and library != "dask_dml"
        else "save a pipeline that has only steps of dask_dml, such as the best_estimator_ of "
        "a search, or use joblib.dump, which pickles"
    )
    return IncompatibleError(f"{library}'s {name} cannot be saved without pickle: {remedy}")


def load_model(store: Any, storage_options: Mapping[str, Any] | None = None) -> Any:
    """Load a model that was written by `dask_dml.save` or by an estimator's `save` method.

    Parameters
    ----------
    store : str, Path or zarr store, or a list of them
        To reassemble a federated model, pass a list with the slices of all parties, in any order.
    storage_options : dict, optional
        Filesystem options for a URL, such as credentials; see `write_dataset`. With a list, they
        apply to every store that is a URL.

    Returns
    -------
    estimator or sklearn.pipeline.Pipeline
        The fitted model, with the default runtime, checkpoint and callbacks. A single party's slice
        contains only that party's columns of `coef_`, and cannot predict.

    Raises
    ------
    StoreFormatError
        If the store contains no model, a model in another format, or a corrupt slice.
    IncompatibleError
        If a list does not contain exactly one slice per party, all from the same fit.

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
    # Imported here because zarr is slow to import.
    from dask_dml._data.zarr.atomic_write import load_arrays
    from dask_dml._data.zarr.locations import check_options, options_of

    check_options(storage_options, store, "store")
    is_list = isinstance(store, list | tuple)
    loaded = [
        (without_secrets(each), Saved(*load_arrays(each, options_of(each, storage_options))))
        for each in (store if is_list else [store])
    ]
    try:
        return _restore(join_slices(loaded) if is_list else loaded[0][1])
    except DaskDMLError:
        raise
    except MALFORMED_CONTENT_ERRORS as error:
        raise StoreFormatError(
            f"{without_secrets(store)} does not hold a model that this version reads: {error!r}"
        ) from error


def _restore(saved: Saved) -> Any:
    """Rebuild an estimator or pipeline from the output of `saved_form`."""
    arrays, attributes = saved
    kind = attributes.get("kind")
    if kind == PIPELINE:
        steps = []
        for number, step in enumerate(attributes["steps"]):
            prefix = f"{number}/"
            own = {k.removeprefix(prefix): v for k, v in arrays.items() if k.startswith(prefix)}
            made = _restore(Saved(own, step["attributes"])) if step["attributes"] else "passthrough"
            steps.append((step["name"], made))
        return Pipeline(steps)
    if kind not in (WHOLE, SLICE):
        raise ValueError(f"found kind {kind!r}, expected {WHOLE!r}, {SLICE!r} or {PIPELINE!r}")
    if "state" in attributes:
        return from_json({name: attributes[name] for name in ("estimator", "state")}, arrays)
    # A slice has no parameters unless it belongs to the party that holds the target.
    parameters = attributes["parameters"] or {}
    estimator = _get_class(attributes["estimator"])
    return estimator(**{k: from_json(v) for k, v in parameters.items()})._restore(saved)


def _get_class(name: str) -> Any:
    """Look up a class by name among this package's public estimators and `_PARTS`."""
    if name in _PARTS:
        return getattr(import_module(_PARTS[name]), name)
    for package in _PACKAGES:
        module = import_module(f"dask_dml.{package}")
        candidate = getattr(module, name) if name in module.__all__ else None
        if isinstance(candidate, type) and issubclass(candidate, BaseEstimator):
            return candidate
    raise LookupError(f"there is no estimator {name!r}")


# -- per-party slices ---------------------------------------------------------------------------


def slice_of(model: Saved, owner: str) -> Saved:
    """Return the part of a saved model that belongs to one party.

    A slice contains the party's coefficients and feature names. Everything else, such as the
    intercept, goes into the slice of the party that holds the target.
    """
    ownership = model.attributes.get("ownership", {"columns": {}})
    owners = ownership["columns"]
    if owner not in owners:
        had = f"columns of {', '.join(map(repr, owners))}" if owners else "no parties' columns"
        raise IncompatibleError(
            f"{model.attributes['estimator']}.save(owner={owner!r}): the fit had {had}; name one "
            "of those parties, or leave owner out to save the whole model"
        )
    start, stop = owners[owner]
    arrays = {"coef": np.ascontiguousarray(model.arrays["coef"][..., start:stop])}
    names = model.attributes["feature_names"]
    attributes = model.attributes | {
        "kind": SLICE,
        "owner": owner,
        "feature_names": None if names is None else names[start:stop],
    }
    if owner == ownership["target"]:
        return Saved(model.arrays | arrays, attributes)
    return Saved(arrays, attributes | dict.fromkeys(_OF_TARGET))


def join_slices(slices: Sequence[tuple[str, Saved]]) -> Saved:
    """Reassemble a model from all of its slices, given as (store, content) pairs in any order."""
    by_party: dict[str, tuple[str, Saved]] = {}
    ownership: Ownership | None = None
    for url, saved in slices:
        arrays, attributes = saved
        if attributes["kind"] != SLICE:
            raise IncompatibleError(
                f"{url} holds a whole model, and not the slice of a party: load it alone, with "
                f"load_model({url!r})"
            )
        own, owner = Ownership.from_json(attributes["ownership"]), attributes["owner"]
        ownership = ownership or own
        if own != ownership:
            raise IncompatibleError(
                f"{slices[0][0]} and {url} hold slices of different fits, {ownership.fit} and "
                f"{own.fit}: give slices that were saved after the same fit"
            )
        if owner in by_party:
            raise IncompatibleError(
                f"{by_party[owner][0]} and {url} both hold the slice of "
                f"{ownership.describe(owner)}: give each slice once"
            )
        (start, stop), width = ownership.columns[owner], arrays["coef"].shape[-1]
        if width != stop - start:
            raise StoreFormatError(
                f"{url} has coefficients for {width} columns, but {ownership.describe(owner)}, "
                f"needs {stop - start}: the store was changed; save the model again"
            )
        by_party[owner] = url, saved
    if ownership is None:
        raise IncompatibleError(
            "load_model([]) has nothing to load: give the slices of all parties"
        )
    missing = [ownership.describe(owner) for owner in ownership.columns if owner not in by_party]
    if missing:
        raise IncompatibleError(
            f"the slice of {', and that of '.join(missing)}, is missing: give load_model the "
            f"slices of {', '.join(map(repr, ownership.columns))}"
        )
    in_order = [by_party[owner][1] for owner in ownership.columns]
    arrays, attributes = by_party[ownership.target][1]
    whole = {key: value for key, value in attributes.items() if key != "owner"} | {"kind": WHOLE}
    if whole["feature_names"] is not None:
        whole["feature_names"] = [n for each in in_order for n in each.attributes["feature_names"]]
    coef = np.concatenate([each.arrays["coef"] for each in in_order], axis=-1)
    return Saved(arrays | {"coef": coef}, whole)


# -- estimators ---------------------------------------------------------------------------------


class SavedWhole:
    """Mixin for transformers, which are saved with all of their attributes."""

    def _saved(self) -> Saved:
        check_is_fitted(self)
        arrays: dict[str, NDArray[Any]] = {}
        return Saved(arrays, {"kind": WHOLE} | as_json(type(self).__name__, self, arrays))


class Storable(BaseEstimator):
    """Base class for estimators that can be saved to a Zarr store.

    A subclass lists its fitted arrays in ``_fitted`` and its other fitted numbers, which may be
    nan, in ``_fitted_numbers``. Both use the attribute names without the trailing underscore.
    """

    _fitted: tuple[str, ...] = ("coef", "intercept")
    _fitted_numbers: tuple[str, ...] = ("gap", "n_iter", "n_passes")
    # `_ownership` is set if the features were split between parties. `_slice_owner` is set if only
    # one party's slice was loaded.
    _ownership: Ownership | None = None
    _slice_owner: str | None = None

    if not TYPE_CHECKING:  # mypy would accept any attribute name if it saw `__getattr__`

        def __getattr__(self, name: str) -> Any:
            """Raise a helpful error when a loaded model lacks a fitted attribute."""
            is_loaded = "n_features_in_" in vars(self) and "history_" not in vars(self)
            if is_loaded and name.endswith("_") and not hasattr(type(self), name):
                raise AttributeError(
                    f"{type(self).__name__}.{name} is not kept in a saved model, and this one was "
                    "loaded: read it before you save the model, or fit again"
                )
            return super().__getattribute__(name)  # raises the usual or the property's error

    @property
    def owner_columns_(self) -> dict[str, tuple[int, int]]:
        """The column range (start, stop) of each party. Only set by a fit on an `OwnedDataset`."""
        if self._ownership is None:
            raise AttributeError(
                f"{type(self).__name__} has owner_columns_ after a fit of the columns of several "
                "parties, open_dataset([...], join='id')"
            )
        return dict(self._ownership.columns)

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
            A key of `owner_columns_`. If given, only this party's slice is saved: its columns of
            `coef_` and their names. The intercept, classes and parameters are in the slice of the
            party that holds the target. `load_model` reassembles the slices of all parties.

        Raises
        ------
        IncompatibleError
            If `owner` holds no features of this model, or the model is itself a slice.
        """
        saved = self._saved()
        save(saved if owner is None else slice_of(saved, owner), store, overwrite, storage_options)

    def _saved(self) -> Saved:
        self._check_whole("be saved again")
        names, classes = getattr(self, "feature_names_in_", None), getattr(self, "classes_", None)
        arrays = {name: np.asarray(getattr(self, f"{name}_")) for name in self._fitted}
        numbers = {name: np.asarray(getattr(self, f"{name}_")) for name in self._fitted_numbers}
        idle = {name: getattr(self, name) for name in sorted(names_without_effect(self))}
        plain = str | int | float | np.generic | None  # excludes objects such as a RandomState
        parameters = {name: as_json(name, v) for name, v in idle.items() if isinstance(v, plain)}
        attributes = {
            "kind": WHOLE,
            "estimator": type(self).__name__,
            "parameters": self._plain_params() | parameters,
            "n_features": int(self.n_features_in_),
            "feature_names": None if names is None else [str(name) for name in names],
            "classes": None,
            **{name: None if np.isnan(n).any() else n.tolist() for name, n in numbers.items()},
        }
        if classes is not None:
            dtype = "object" if classes.dtype.kind in "OT" else classes.dtype.str
            attributes["classes"] = {"dtype": dtype, "values": classes.tolist()}
        if self._ownership is not None:
            attributes["ownership"] = asdict(self._ownership)
        return Saved(arrays, attributes)

    def _restore(self, saved: Saved) -> Self:
        """Set the fitted attributes from the saved form. A slice may lack some of them."""
        arrays, attributes = saved
        if (labels := attributes["classes"]) is not None:
            self.classes_ = np.asarray(labels["values"], dtype=labels["dtype"])
        for name, values in arrays.items():
            setattr(self, f"{name}_", values if values.ndim else values[()])
        self.n_features_in_ = int(attributes["n_features"])
        if attributes["feature_names"] is not None:
            self.feature_names_in_ = np.asarray(attributes["feature_names"], dtype=object)
        for name in self._fitted_numbers if attributes["parameters"] is not None else ():
            value = attributes[name]
            value = np.asarray(value) if isinstance(value, list) else value
            setattr(self, f"{name}_", np.nan if value is None else value)
        if "ownership" in attributes:
            self._ownership = Ownership.from_json(attributes["ownership"])
            if (owner := attributes.get("owner")) is not None:
                self._slice_owner = owner
                start, stop = self._ownership.columns[owner]
                self.n_features_in_ = stop - start
        return self

    def _check_whole(self, action: str) -> None:
        """Raise an error if the model is not fitted, or is only one party's slice."""
        check_is_fitted(self)
        if self._ownership is not None and self._slice_owner is not None:
            raise IncompatibleError(
                f"this {type(self).__name__} is the slice of "
                f"{self._ownership.describe(self._slice_owner)}, and cannot {action}: put the "
                f"slices of {', '.join(map(repr, self._ownership.columns))} together with "
                "load_model([...])"
            )

    def _plain_params(self) -> dict[str, Any]:
        """Return the parameters that affect the result, in JSON-serializable form.

        Equal parameters must give equal JSON, because checkpoints use it to identify their fit.
        """
        ignored = {"runtime", "checkpoint", "callbacks"} | names_without_effect(self)
        params = {}
        for name, value in self.get_params(deep=False).items():
            if isinstance(value, dict):
                value = dict(sorted(value.items(), key=repr))
            elif isinstance(value, tuple | np.ndarray):
                value = list(value)
            if name not in ignored:
                params[name] = as_json(name, value)
        return params


# -- JSON ---------------------------------------------------------------------------------------


def as_json(name: str, value: Any, arrays: dict[str, NDArray[Any]] | None = None) -> Any:
    """Convert a parameter, a fitted transformer or one of its attributes to a JSON-ready value.

    If the transformer contains fitted models, their arrays are added to ``arrays``.
    """
    if isinstance(value, np.generic):
        value = value.item()
    if isinstance(value, BaseEstimator):
        return _estimator_as_json(name, value, arrays)
    if isinstance(value, np.ndarray):
        return {"array": as_json(name, value.tolist()), "dtype": value.dtype.str}
    if isinstance(value, np.dtype):
        return {"dtype": value.str}
    if isinstance(value, type) and issubclass(value, np.generic):
        return {"type": np.dtype(value).str}
    if isinstance(value, dict):
        return {"items": [[as_json(name, k), as_json(str(k), v, arrays)] for k, v in value.items()]}
    if (kind := type(value).__name__) in _OBJECTS:
        return {"made": [kind, *as_json(name, [*_OBJECTS[kind][1](value)])]}
    if isinstance(value, slice):
        return {"slice": [value.start, value.stop]}
    if isinstance(value, tuple):
        return {"tuple": as_json(name, list(value), arrays)}
    if isinstance(value, set | frozenset):
        return {"set": as_json(name, sorted(value))}
    if isinstance(value, list):
        return [as_json(name, item, arrays) for item in value]
    if isinstance(value, float) and not np.isfinite(value):
        return {"float": str(value)}
    if value is None or isinstance(value, str | int | float | bool):
        return value
    raise TypeError(f"the parameter {name}={value!r} cannot be written to a store")


def _estimator_as_json(name: str, value: Any, arrays: dict[str, NDArray[Any]] | None) -> Any:
    kind = type(value).__name__
    try:
        known = _get_class(kind)
    except LookupError:
        raise _cannot_save(value) from None
    if issubclass(known, SavedWhole) or kind in _PARTS:
        state = value._state() if hasattr(value, "_state") else vars(value)
        return {"estimator": kind, "state": as_json(name, dict(state), arrays)}
    if not hasattr(value, "_saved"):
        raise _cannot_save(value)
    if arrays is None or not hasattr(value, "n_features_in_"):  # only its parameters matter
        if isinstance(value, Storable):
            return {"estimator": kind, "parameters": value._plain_params()}
        parameters = {k: as_json(k, v) for k, v in value.get_params(deep=False).items()}
        return {"estimator": kind, "parameters": parameters}
    saved = value._saved()
    keys = {key: f"{len(arrays)}-{key}" for key in saved.arrays}
    arrays |= {keys[key]: values for key, values in saved.arrays.items()}
    return {"model": saved.attributes, "arrays": keys}


def from_json(value: Any, arrays: Mapping[str, NDArray[Any]] | None = None) -> Any:
    """Rebuild a value from the output of `as_json`."""
    if isinstance(value, list):
        return [from_json(item, arrays) for item in value]
    if not isinstance(value, dict):
        return value
    if "model" in value:
        own = {key: (arrays or {})[stored] for key, stored in value["arrays"].items()}
        return _restore(Saved(own, value["model"]))
    if "parameters" in value:
        parameters = {key: from_json(item) for key, item in value["parameters"].items()}
        return _get_class(value["estimator"])(**parameters)
    if "estimator" in value:
        made = object.__new__(_get_class(value["estimator"]))
        vars(made).update(from_json(value["state"], arrays))
        return made
    if "array" in value:
        return np.array(from_json(value["array"]), dtype=value["dtype"])
    ((kind, content),) = value.items()
    return _READERS[kind](from_json(content, arrays))


def _make(kind: str, *arguments: Any) -> Any:
    return getattr(import_module(_OBJECTS[kind][0]), kind)(*arguments)


_READERS: dict[str, Callable[[Any], Any]] = {
    "dtype": np.dtype,
    "float": float,
    "items": dict,
    "made": lambda parts: _make(*parts),
    "list": list,  # an earlier format stored lists of transformers under this key
    "set": set,
    "slice": lambda ends: slice(*ends),
    "tuple": tuple,
    "type": lambda code: np.dtype(code).type,
}
