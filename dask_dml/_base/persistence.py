"""Saved models: arrays and JSON, for all columns or for the columns of one owner.

A `Storable` estimator declares its fitted arrays, and is saved with its parameters. Transformers
are saved with all that they hold. Nothing is pickled, and `load_model` makes only objects of the
classes that `_find_class` knows, whatever a store asks for.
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
from dask_dml.errors import ODD_CONTENT, DaskDMLError, IncompatibleError, StoreFormatError

WHOLE, SLICE, PIPELINE = "model", "model-slice", "pipeline"

# Packages whose public estimators can be saved. The later ones take longer to import.
_PACKAGES = (
    "linear_model", "cluster", "decomposition", "ensemble", "naive_bayes",
    "preprocessing", "impute", "compose", "feature_extraction.text",
)  # fmt: skip
# Parts of our transformers that have no class of their own here.
_PARTS = {
    "Pipeline": "sklearn.pipeline",
    "FunctionTransformer": "sklearn.preprocessing",
    "MissingIndicator": "sklearn.impute",
}
# Classes of other objects in transformers: the module, and the arguments that make an object again.
_OBJECTS: dict[str, tuple[str, Callable[[Any], tuple[Any, ...]]]] = {
    "BSpline": ("scipy.interpolate", attrgetter("t", "c", "k", "extrapolate")),
    "CategoricalDtype": ("pandas", attrgetter("categories", "ordered")),
    "Index": ("pandas", lambda index: (index.tolist(), str(index.dtype))),
}
# Only the owner of the target may see these: the parameter `class_weight`, for one, names classes.
_OF_TARGET = ("parameters", "classes", "gap", "n_iter", "n_passes")


@dataclass(frozen=True)
class Ownership:
    """The owners of a model's columns."""

    fit: str  # unique identifier of the fit
    # First column of each owner, and the one after its last; owners from left to right.
    columns: Mapping[str, tuple[int, int]]
    # Owner of the target, whose slice also has the intercept, the classes and the parameters.
    target: str

    def describe(self, owner: str) -> str:
        """Name an owner and its columns, for messages."""
        start, stop = self.columns[owner]
        return f"owner {owner!r}, columns {start} to {stop - 1}"

    @classmethod
    def from_json(cls, values: Mapping[str, Any]) -> Self:
        """Convert back from a dict of the attributes, whose columns may have any order."""
        spans = sorted(values["columns"].items(), key=lambda item: tuple(item[1]))
        columns = {owner: (start, stop) for owner, (start, stop) in spans}
        return cls(values["fit"], columns, values["target"])


class Saved(NamedTuple):
    """The stored form of a fitted model: arrays, and attributes that JSON can hold."""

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
        All steps of a pipeline must be estimators of this package. `load_model` reads it again.
    store : str, Path or zarr store
    overwrite : bool
        Replace an existing store, once the new one is complete.
    storage_options : dict, optional
        Options of a URL's filesystem, such as credentials; see `write_dataset`.

    Raises
    ------
    IncompatibleError
        If the model, or a step of it, is not an estimator of this package.
    StoreExistsError
        If the store exists and ``overwrite`` is False.
    sklearn.exceptions.NotFittedError
        If the model is not fitted.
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
    """Read a model that `dask_dml.save` or an estimator's `save` wrote.

    Parameters
    ----------
    store : str, Path or zarr store, or a list of them
        A list names the slices of all owners of a model's columns, in any order.
    storage_options : dict, optional
        Options of a URL's filesystem, such as credentials; see `write_dataset`. With a list,
        they apply to all stores that are URLs.

    Returns
    -------
    estimator or sklearn.pipeline.Pipeline
        Fitted, with the default runtime, checkpoint and callbacks. The slice of a single owner has
        that owner's columns of `coef_`, and cannot predict.

    Raises
    ------
    StoreFormatError
        If the store holds no model, or one of another format, or a damaged slice.
    IncompatibleError
        If a list is not made of the slices of all owners, each once, from one fit.
    """
    # Imported here because zarr is slow to import.
    from dask_dml._data.zarr.atomic_write import load_arrays
    from dask_dml._data.zarr.locations import check_options, options_of

    check_options(storage_options, store, "store")
    is_list = isinstance(store, list | tuple)
    found = [
        (without_secrets(each), Saved(*load_arrays(each, options_of(each, storage_options))))
        for each in (store if is_list else [store])
    ]
    try:
        return _restore(join_slices(found) if is_list else found[0][1])
    except DaskDMLError:
        raise
    except ODD_CONTENT as error:
        raise StoreFormatError(
            f"{without_secrets(store)} does not hold a model that this version reads: {error!r}"
        ) from error


def _restore(saved: Saved) -> Any:
    """Make the estimator or pipeline that `saved_form` has described."""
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
    # Only the slice of the target's owner has the parameters.
    parameters = attributes["parameters"] or {}
    estimator = _find_class(attributes["estimator"])
    return estimator(**{k: from_json(v) for k, v in parameters.items()})._restore(saved)


def _find_class(name: str) -> Any:
    """Return a public estimator of this package, or a class of `_PARTS`."""
    if name in _PARTS:
        return getattr(import_module(_PARTS[name]), name)
    for package in _PACKAGES:
        module = import_module(f"dask_dml.{package}")
        found = getattr(module, name) if name in module.__all__ else None
        if isinstance(found, type) and issubclass(found, BaseEstimator):
            return found
    raise LookupError(f"there is no estimator {name!r}")


# -- slices of owners ---------------------------------------------------------------------------


def slice_of(model: Saved, owner: str) -> Saved:
    """Return the part of a model that belongs to one owner.

    It has the owner's columns of the coefficients and their names. Everything else, such as the
    intercept, is in the slice of the target's owner.
    """
    ownership = model.attributes.get("ownership", {"columns": {}})
    owners = ownership["columns"]
    if owner not in owners:
        had = f"columns of {', '.join(map(repr, owners))}" if owners else "no owners' columns"
        raise IncompatibleError(
            f"{model.attributes['estimator']}.save(owner={owner!r}): the fit had {had}; name one "
            "of those owners, or leave owner out to save the whole model"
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
    """Put all slices of a model together, given the store and the content of each, in any order."""
    found: dict[str, tuple[str, Saved]] = {}
    ownership: Ownership | None = None
    for at, saved in slices:
        arrays, attributes = saved
        if attributes["kind"] != SLICE:
            raise IncompatibleError(
                f"{at} holds a whole model, and not the slice of an owner: load it alone, with "
                f"load_model({at!r})"
            )
        own, owner = Ownership.from_json(attributes["ownership"]), attributes["owner"]
        ownership = ownership or own
        if own != ownership:
            raise IncompatibleError(
                f"{slices[0][0]} and {at} hold slices of different fits, {ownership.fit} and "
                f"{own.fit}: give slices that were saved after the same fit"
            )
        if owner in found:
            raise IncompatibleError(
                f"{found[owner][0]} and {at} both hold the slice of {ownership.describe(owner)}: "
                "give each slice once"
            )
        (start, stop), width = ownership.columns[owner], arrays["coef"].shape[-1]
        if width != stop - start:
            raise StoreFormatError(
                f"{at} has coefficients for {width} columns, but {ownership.describe(owner)}, "
                f"needs {stop - start}: the store was changed; save the model again"
            )
        found[owner] = at, saved
    if ownership is None:
        raise IncompatibleError("load_model([]) has nothing to load: give the slices of all owners")
    missing = [ownership.describe(owner) for owner in ownership.columns if owner not in found]
    if missing:
        raise IncompatibleError(
            f"the slice of {', and that of '.join(missing)}, is missing: give load_model the "
            f"slices of {', '.join(map(repr, ownership.columns))}"
        )
    in_order = [found[owner][1] for owner in ownership.columns]
    arrays, attributes = found[ownership.target][1]
    whole = {key: value for key, value in attributes.items() if key != "owner"} | {"kind": WHOLE}
    if whole["feature_names"] is not None:
        whole["feature_names"] = [n for each in in_order for n in each.attributes["feature_names"]]
    coef = np.concatenate([each.arrays["coef"] for each in in_order], axis=-1)
    return Saved(arrays | {"coef": coef}, whole)


# -- estimators ---------------------------------------------------------------------------------


class SavedWhole:
    """Mixin of transformers, which are saved with all their attributes."""

    def _saved(self) -> Saved:
        check_is_fitted(self)
        arrays: dict[str, NDArray[Any]] = {}
        return Saved(arrays, {"kind": WHOLE} | as_json(type(self).__name__, self, arrays))


class Storable(BaseEstimator):
    """Base of estimators that can be saved in a Zarr store.

    A subclass names its fitted arrays, and other fitted numbers, without the underscore at the end.
    Numbers may be nan.
    """

    _fitted: tuple[str, ...] = ("coef", "intercept")
    _fitted_numbers: tuple[str, ...] = ("gap", "n_iter", "n_passes")
    # Set after a fit of several owners' columns; the slice's owner if only one slice was loaded.
    _ownership: Ownership | None = None
    _slice_owner: str | None = None

    if not TYPE_CHECKING:  # otherwise mypy would accept all names

        def __getattr__(self, name: str) -> Any:
            """Explain why a loaded model lacks an attribute that it had after its fit."""
            is_loaded = "n_features_in_" in vars(self) and "history_" not in vars(self)
            if is_loaded and name.endswith("_") and not hasattr(type(self), name):
                raise AttributeError(
                    f"{type(self).__name__}.{name} is not kept in a saved model, and this one was "
                    "loaded: read it before you save the model, or fit again"
                )
            return super().__getattribute__(name)  # raises the usual error, or that of a property

    @property
    def owner_columns_(self) -> dict[str, tuple[int, int]]:
        """First column of each owner, and the one after its last; after a fit of `OwnedDataset`."""
        if self._ownership is None:
            raise AttributeError(
                f"{type(self).__name__} has owner_columns_ after a fit of the columns of several "
                "owners, open_dataset([...], join='id')"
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
            One of `owner_columns_`: save only the slice of this owner, that is its columns of
            `coef_` and their names. Intercept, classes and parameters are in the slice of the
            target's owner. `load_model` puts the slices of all owners together.

        Raises
        ------
        IncompatibleError
            If `owner` has no columns of this model, or the model is a slice itself.
        """
        saved = self._saved()
        save(saved if owner is None else slice_of(saved, owner), store, overwrite, storage_options)

    def _saved(self) -> Saved:
        self._check_whole("be saved again")
        names, classes = getattr(self, "feature_names_in_", None), getattr(self, "classes_", None)
        arrays = {name: np.asarray(getattr(self, f"{name}_")) for name in self._fitted}
        numbers = {name: np.asarray(getattr(self, f"{name}_")) for name in self._fitted_numbers}
        idle = {name: getattr(self, name) for name in sorted(names_without_effect(self))}
        plain = str | int | float | np.generic | None  # but no objects such as a RandomState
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
        """Set the fitted attributes from what `save` wrote; a slice may lack some of them."""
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
        """Refuse an action of a model that is not fitted, or is one owner's slice."""
        check_is_fitted(self)
        if self._ownership is not None and self._slice_owner is not None:
            raise IncompatibleError(
                f"this {type(self).__name__} is the slice of "
                f"{self._ownership.describe(self._slice_owner)}, and cannot {action}: put the "
                f"slices of {', '.join(map(repr, self._ownership.columns))} together with "
                "load_model([...])"
            )

    def _plain_params(self) -> dict[str, Any]:
        """Return the arguments that affect the result, as JSON can hold them.

        Equal arguments are equal JSON, by which a checkpoint recognises its fit.
        """
        others = {"runtime", "checkpoint", "callbacks"} | names_without_effect(self)
        found = {}
        for name, value in self.get_params(deep=False).items():
            if isinstance(value, dict):
                value = dict(sorted(value.items(), key=repr))
            elif isinstance(value, tuple | np.ndarray):
                value = list(value)
            if name not in others:
                found[name] = as_json(name, value)
        return found


# -- JSON ---------------------------------------------------------------------------------------


def as_json(name: str, value: Any, arrays: dict[str, NDArray[Any]] | None = None) -> Any:
    """Convert a parameter, a fitted transformer or a part of it to what JSON can hold.

    The fitted arrays of models within a transformer are added to ``arrays``.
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
        known = _find_class(kind)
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
    """Convert back from `as_json`."""
    if isinstance(value, list):
        return [from_json(item, arrays) for item in value]
    if not isinstance(value, dict):
        return value
    if "model" in value:
        own = {key: (arrays or {})[stored] for key, stored in value["arrays"].items()}
        return _restore(Saved(own, value["model"]))
    if "parameters" in value:
        parameters = {key: from_json(item) for key, item in value["parameters"].items()}
        return _find_class(value["estimator"])(**parameters)
    if "estimator" in value:
        made = object.__new__(_find_class(value["estimator"]))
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
    "list": list,  # lists of transformers were written so at first
    "set": set,
    "slice": lambda ends: slice(*ends),
    "tuple": tuple,
    "type": lambda code: np.dtype(code).type,
}
