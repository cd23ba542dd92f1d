"""The private estimators, and `rebuild`, which recovers one from its ledger."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import astuple, field, fields
from functools import partial
from typing import Any, ClassVar, Literal, Self

import numpy as np
import pandas as pd
from numpy.typing import NDArray
from scipy.special import expit
from sklearn.base import ClassifierMixin, RegressorMixin
from sklearn.utils import Bunch
from sklearn.utils.validation import check_is_fitted

from dask_dml._call.jobs.placement import keep_with_data
from dask_dml._call.monitoring.stages import track_call
from dask_dml._call.runtime.restart import finishing_run
from dask_dml._call.runtime.runtime import Runtime, check_runtime_and_callbacks, default_runtime
from dask_dml._call.runtime.supervision import open_scope, supervised
from dask_dml._data.collections.dask_frames import (
    as_predictions,
)
from dask_dml._data.inputs.containers import container_of, open_container
from dask_dml._data.inputs.rows import open_with_target
from dask_dml._data.models.persistence import Storable
from dask_dml._engine.executor import RoundResult
from dask_dml._engine.loop import Callback, RunSpec, run_solver
from dask_dml._engine.miscalculation import MiscalculationError
from dask_dml._math.environment import describe_environment
from dask_dml._utils.call_site import warn_at_call_site
from dask_dml._utils.objects import without_keys
from dask_dml._utils.param_validation import (
    Positive,
    check_parameters,
    no_effect,
    with_parameters,
    wrong_argument,
)
from dask_dml._utils.serialization import check_arrays, require
from dask_dml._utils.typing import Array
from dask_dml.errors import DataError, DataWarning, IncompatibleError, LedgerError
from dask_dml.metrics import accuracy_score, r2_score
from dask_dml.privacy._features import PrivateFeatures
from dask_dml.privacy._gate import PrivacyGate
from dask_dml.privacy._ledger import FitRecord
from dask_dml.privacy._noise import to_rho
from dask_dml.privacy._schema import (
    CategoryList,
    Column,
    Range,
    Schema,
    encode_rows,
    format_schema,
    parse_schema,
    schema_to_json,
    select_columns,
)
from dask_dml.privacy._solver import RARE_RATE, VERSION, PrivateSolver, PrivateState
from dask_dml.privacy._table import PrivateTable

_MIN_FIT_RHO = 1e-9  # This keeps the cheapest round's noise far below the limit of int64.
_MIN_RARE_SIGNAL = 15.0  # A class then has three times as many people as its count has noise.
_BATCH_VALUES = 1_000_000  # A prediction computes about this many values of features at a time.


@contextmanager
def _explaining_unfinished_fit(table: PrivateTable, fit: FitRecord) -> Iterator[None]:
    """Say in any error or interrupt whether the fit can be resumed without paying again."""
    try:
        yield
    except BaseException as error:
        if isinstance(error, MiscalculationError):
            error.make_fatal("A private fit cannot start again: retire the faulty worker")
        if isinstance(error, MiscalculationError) and not error.is_contained:
            table._ledger.finish(fit.number)  # The next call must not resume it.
            error.make_fatal(
                f"The ledger may hold wrong answers of fit {fit.number}, whose budget is spent: do "
                "not rebuild its model. With FaultPolicy(audit=1.0), answers are audited before "
                "their release"
            )
        else:
            error.add_note(
                f"Fit {fit.number} in {table._ledger.path} is paid for. To resume it on the same "
                f"rows, repeat the call with fit(..., name={fit.description['name']!r})"
            )
        raise


@with_parameters
class PrivateModel(Storable):
    """Base class of the private estimators.

    Unlike the other estimators, it has no history, and its solver never moves to a worker.

    Parameters
    ----------
    epsilon : float
        The epsilon of this model alone, at the table's delta. Fits compose under zCDP.
    effects : {"piecewise", "linear"}
        How a numeric column acts on the prediction. "piecewise" fits a continuous piecewise-linear
        function, with as many pieces as the budget supports. "linear" fits a single slope.
    runtime : Runtime or None
        Where to compute the sums. None uses the current Dask client if there is one.
    callbacks : sequence of callable
        Functions that are called with every event of the fit. Events include exact timings, so
        they are for the data holder only.
    random_state : None
        Has no effect: the noise comes from a secure generator, and cannot be seeded.

    Attributes
    ----------
    privacy_ : Bunch
        The guarantee of this model alone: ``epsilon``, ``delta``, the zCDP parameter ``rho``, and
        ``unit``, which is None if single rows are protected. ``fit`` is its number in the ledger.
    terms_ : list of str
        The names of the model's d terms. A term is a numeric column that is clipped to an interval,
        or an indicator of a category or a missing value. Rare categories have no term.
    feature_names_in_ : ndarray of shape (p,)
        The columns of the schema, without the target.
    n_features_in_ : int
    n_iter_ : int
        The number of rounds.
    """

    epsilon: Positive = field(default=1.0, kw_only=False)
    effects: Literal["piecewise", "linear"] = "piecewise"
    runtime: Runtime | None = None
    callbacks: Sequence[Callback] = ()
    random_state: Any = no_effect(None)

    _saved_prefix: ClassVar[str] = "privacy."
    _fitted = ("coef", "intercept")
    _fitted_numbers = ("n_iter",)

    def fit(self, X: PrivateTable, y: Any = None, *, name: str | None = None) -> Self:
        """Fit the model, and charge its `epsilon` to the table's ledger.

        If the ledger has an unfinished fit with the same name, parameters, schema and source, that
        fit is resumed at no further cost. Otherwise this is a new charge, with new noise.

        Parameters
        ----------
        X : PrivateTable
        y : str
            The name of the target column. Rows whose target is missing are left out.
        name : str, optional
            The name of the fit in `PrivateTable.fits`. By repeating the name of an unfinished fit,
            you state that the rows are the same. By default, a fit of files gets a name that stays
            the same until they are changed, and a fit of a frame gets a new one.

        Raises
        ------
        BudgetError
            If too little of the budget is left. This is checked before any row is read.
        DataError
            If a column is absent, or the ids of the table's ``unit`` are floats.
        IncompatibleError
            If X is not a `PrivateTable`, or the schema of y does not suit the model.
        LedgerError
            If the ledger is damaged.

        Warns
        -----
        DataWarning
            If the noisy count of the rows, or of a rare class, is too low for this `epsilon`. Also
            if a feature has a list such as ``[0, 1]`` in the schema, which may be meant as a range.
        """
        runtime = self._check_arguments(X, y)
        description = self._describe_fit(X, y, name)
        schema = parse_schema(description["schema"])
        rho = to_rho(float(self.epsilon), X._delta)
        if rho < _MIN_FIT_RHO:
            raise wrong_argument(self, "epsilon", "larger, since it would buy nothing but noise")
        X._ledger.check_budget(description, rho)
        with open_scope(self) as scope, track_call(self, runtime.client, self.callbacks) as call:
            call.begin("reading the rows")
            keep_with_data(scope, self, [X._source])
            source = X._open(schema, runtime._client())
            run_id = call.history.run_id
            with (
                closing(runtime._create_cache(source.columns.is_owned)) as cache,
                closing(runtime.executor(source, run_id, cache=cache)) as executor,
            ):
                # We charge only now, so that a missing column or cluster costs nothing.
                record = X._ledger.charge(description, rho)
                gate = PrivacyGate(executor, X._ledger, record.number)
                with _explaining_unfinished_fit(X, record), finishing_run(executor, call.history):
                    self._solve(X, record, gate, run_id=run_id, callbacks=call.callbacks)
                X._ledger.finish(record.number)
        return self

    @property
    def _is_logistic(self) -> bool:
        return isinstance(self, ClassifierMixin)

    def _check_arguments(self, X: object, y: object) -> Runtime:
        """Check the parameters and the arguments of `fit`, and return the runtime to use."""
        check_parameters(self)
        check_runtime_and_callbacks(self)
        name = f"privacy.{type(self).__name__}"
        if not isinstance(X, PrivateTable):
            raise IncompatibleError(
                f"{name}.fit takes a PrivateTable, found {type(X).__name__}: wrap the raw rows in "
                "privacy.PrivateTable, with no step before the model. A step that is fitted on the "
                "private data reveals it, and the model scales, encodes and imputes by itself"
            )
        if not (isinstance(y, str) and y in X._schema and len(X._schema) > 1):
            given = repr(y) if isinstance(y, str) else type(y).__name__
            raise IncompatibleError(
                f"y must be the name of a column in the schema {list(X._schema)}, found {given}: "
                "add the range or categories of the target, and of at least one more column"
            )
        runtime = self.runtime or default_runtime()
        if runtime.driver == "worker" or not runtime.plan.is_synchronous:
            raise IncompatibleError(
                f"{name} needs synchronous sums, and its driver stays with the ledger, but it has "
                f"{runtime}: use the default driver, topology and consistency"
            )
        return runtime

    def _describe_fit(self, table: PrivateTable, target: str, name: str | None) -> dict[str, Any]:
        """Return what the ledger needs to tell this fit from others, and to rebuild its model."""
        if not (name is None or (isinstance(name, str) and name)):
            raise IncompatibleError(f"name must be a non-empty string or None, found {name!r}")
        schema = self._arrange_schema(table, target)
        # A schema entry such as [0, 1] may have been meant as a range.
        for column, advice in table._doubtful_pairs.items():
            if column != target:
                warn_at_call_site(f"{advice}. It is read as categories", DataWarning)
        description = {
            **table._identify_rows(name),
            "source": table._describe_source(),
            "schema": schema_to_json(schema),
            "estimator": "LogisticRegression" if self._is_logistic else "LinearRegression",
            "target": target,
            "effects": self.effects,
            "epsilon": float(self.epsilon),
            "version": VERSION,
        }
        # If this resumes an interrupted fit, adopt that fit's order of columns.
        return table._ledger.match_description(description)

    def _arrange_schema(self, table: PrivateTable, target: str) -> Schema:
        """Return the schema of the features, followed by that of the target."""
        features = without_keys(table._schema, [target])
        return features | {target: self._check_target(target, table._schema[target])}

    def _check_target(self, name: str, target: Column) -> Column:
        """Check that the target's schema suits the model; return it with any classes sorted."""
        raise NotImplementedError

    def _solve(
        self,
        table: PrivateTable,
        fit: FitRecord,
        gate: PrivacyGate,
        run_id: str,
        callbacks: Sequence[Callback],
    ) -> None:
        """Set the fitted attributes from the schema and the gate's answers, and nothing else."""
        schema = parse_schema(fit.description["schema"])
        *columns, target = schema.values()
        solver = PrivateSolver(columns, target, fit.rho, is_piecewise=self.effects == "piecewise")
        spec = RunSpec(
            run_id=run_id,
            solver="private gradient descent",
            loss="log loss" if self._is_logistic else "squared error",
            n_rows=0,  # confidential
            n_columns=len(columns),
            n_blocks=0,  # confidential
            max_iter=solver.n_rounds,
            tol=0.0,
        )
        no_summary: RoundResult[Any] = RoundResult(total=None, seconds=0.0, busy_s={}, nbytes=0)
        state, _ = run_solver(solver, gate, spec, summary=no_summary, callbacks=callbacks)
        self._warn_if_mostly_noise(table, state, fit.rho, len(columns))

        features, coef, intercept = solver.compute_model(state)
        self._set_model(schema, features, coef, intercept)
        self.n_iter_ = state.n_iter
        self.environment_ = describe_environment()
        self.privacy_ = Bunch(
            epsilon=float(self.epsilon),
            delta=table._delta,
            rho=fit.rho,
            unit=table._unit,
            fit=fit.number,
        )

    def _warn_if_mostly_noise(
        self, table: PrivateTable, state: PrivateState, rho: float, n_columns: int
    ) -> None:
        """Warn if there are too few people, in all or in the rarer class, for the budget."""
        # The noise in a count is proportional to 1 / sqrt(rho), and so are both minimums.
        min_people = max(25.0, 12.0 * math.sqrt(n_columns)) / math.sqrt(rho)
        n_rare = state.n_people * state.minority_rate
        min_rare = _MIN_RARE_SIGNAL / math.sqrt(rho)
        has_rare_class = self._is_logistic and state.minority_rate < RARE_RATE
        if state.n_people < min_people:
            shortage = f"with a valid target is {state.n_people:,.0f}, but about {min_people:,.0f}"
        elif has_rare_class and n_rare < min_rare:
            shortage = f"in the rarer class is at most {n_rare:,.0f}, but about {min_rare:,.0f}"
        else:
            return
        warn_at_call_site(
            f"the table is too small for epsilon={self.epsilon:g}, and the model is mostly noise: "
            f"the noisy count of {'people' if table._unit else 'rows'} {shortage} are needed. Use "
            "more data, fewer columns or a larger epsilon, and check the target's schema",
            DataWarning,
        )

    def _set_model(
        self, schema: Schema, features: PrivateFeatures, coef: Array, intercept: float
    ) -> None:
        """Set the fitted attributes. The last column of the schema is the target."""
        *names, target = schema
        self._columns = {name: schema[name] for name in names}
        self._target_name = target
        self._target = schema[target]
        self._features = features
        self.feature_names_in_ = np.array(names, object)
        self.n_features_in_ = len(names)
        self.coef_: Any = coef
        self.intercept_: Any = intercept
        if isinstance(self._target, CategoryList):
            self.coef_ = coef[None]
            self.intercept_ = np.array([intercept])
            is_numeric = not any(isinstance(label, str) for label in self._target.values)
            self.classes_ = np.array(self._target.values, None if is_numeric else object)

    @property
    def terms_(self) -> list[str]:
        """The name of each term, such as "clip(age, 40, 65)", "ward=A" or "age is missing"."""
        check_is_fitted(self)
        columns = list(self._columns.items())
        terms = []
        for j, low, high, _, _ in self._features:
            name, column = columns[j]
            if math.isnan(low):
                terms.append(f"{name} is missing")
            elif isinstance(column, CategoryList):  # `low` is the category's code.
                terms.append(f"{name}={column.values[int(low)]}")
            else:
                terms.append(f"clip({name}, {low:.6g}, {high:.6g})")
        return terms

    def _predict(self, X: object, finish: Callable[[Array], Any]) -> Any:
        """Apply ``finish`` to the raw predictions, lazily unless X is in memory."""
        opened = open_container(X, reads_files=True)
        if opened.table is None:
            raise DataError(
                f"X must be a DataFrame of raw rows, found {type(opened.values).__name__}: pass "
                f"one with the columns {list(self._columns)}"
            )
        frame = select_columns(opened.values, list(self._columns), "X")
        predict = partial(
            _predict_rows,
            schema=self._columns,
            features=self._features,
            coef=np.ravel(self.coef_),
            intercept=np.ravel(self.intercept_),
            finish=finish,
        )
        return as_predictions(container_of(frame).map_raw(predict, finish(np.empty(0))), self)

    def __getstate__(self) -> dict[str, Any]:
        # A callback may have recorded the events of the fit, which are confidential.
        return {**super().__getstate__(), "callbacks": ()}

    def _state(self) -> dict[str, Any]:
        return super()._state() | {
            "schema": format_schema(self._columns | {self._target_name: self._target}),
            "target": self._target_name,
            "terms": np.array(astuple(self._features)),
            "privacy": dict(self.privacy_),
        }

    def _restore(self, state: dict[str, Any]) -> None:
        super()._restore(state)
        saved_schema = parse_schema(state["schema"])
        terms = state["terms"]  # a row for each field of `PrivateFeatures`, a column per feature
        coef = np.ravel(self.coef_)
        target = state["target"]
        schema = {name: saved_schema[name] for name in self.feature_names_in_}
        schema[target] = self._check_target(target, saved_schema[target])
        check_arrays(np.float64, (len(fields(PrivateFeatures)), len(coef)), terms=terms)
        require(coef.dtype == np.float64 and np.size(self.intercept_) == 1, "coef")
        features = PrivateFeatures(*terms)
        require(np.isin(features.columns, range(len(schema) - 1)).all(), "terms")
        self._set_model(schema, features, coef, intercept=float(np.ravel(self.intercept_)[0]))
        self.privacy_ = Bunch(**state["privacy"])


@with_parameters
class LogisticRegression(ClassifierMixin, PrivateModel):
    """Differentially private logistic regression of two classes, on the raw columns of a table.

    Attributes
    ----------
    classes_ : ndarray of shape (2,)
        The target's categories in the schema, sorted.
    coef_ : ndarray of shape (1, d)
        The change in the log-odds of the second class per unit of each of `terms_`.
    intercept_ : ndarray of shape (1,)

    Notes
    -----
    This is gradient descent with clipped gradients (Abadi et al. 2016) on whitened features. All
    sums get discrete Gaussian noise (Canonne, Kamath & Steinke 2020). The coefficients get an L2
    penalty that grows with the noise, and rows with outlying features are down-weighted, whatever
    their class. At last the intercept is corrected, so that the predicted cases add up.

    Examples
    --------
    >>> import tempfile
    >>> import pandas as pd
    >>> from dask_dml import privacy
    >>> patients = pd.DataFrame({"age": [30, 80] * 1000, "died": [False, True] * 1000})
    >>> schema = {"age": (0, 120), "died": [False, True]}
    >>> with tempfile.TemporaryDirectory() as folder:
    ...     table = privacy.PrivateTable(patients, schema, ledger=f"{folder}/ledger", epsilon=3.0)
    ...     model = privacy.LogisticRegression(epsilon=2.0).fit(table, "died")
    >>> model.predict(pd.DataFrame({"age": [30, 80]})).tolist()
    [False, True]
    >>> model.privacy_.epsilon, model.privacy_.delta
    (2.0, 1e-06)
    """

    def _check_target(self, name: str, target: Column) -> Column:
        """Require two categories, and return them sorted, with numbers before strings."""
        if not (isinstance(target, CategoryList) and len(target.values) == 2):
            raise IncompatibleError(
                f"privacy.LogisticRegression needs a target of two categories, but {name!r} has "
                f"{format_schema({name: target})[name]!r:.80}: add a column of two classes with a "
                "schema like [False, True], or use privacy.LinearRegression for a number"
            )
        return CategoryList(
            sorted(target.values, key=lambda label: (isinstance(label, str), label))
        )

    def decision_function(self, X: Any) -> Any:
        """Return the log-odds of the second class, shape (n,); see `predict` for X."""
        check_is_fitted(self)
        return self._predict(X, np.asarray)

    def predict_proba(self, X: Any) -> Any:
        """Return the probabilities of `classes_`, shape (n, 2); see `predict` for X."""
        check_is_fitted(self)
        return self._predict(X, _to_probabilities)

    def predict(self, X: Any) -> Any:
        """Return the more probable class of each row.

        Parameters
        ----------
        X : DataFrame, or the path of table files
            Raw rows with the columns `feature_names_in_`. Other columns are ignored.

        Returns
        -------
        ndarray of shape (n,), or a dask Series that is aligned with a lazy X
        """
        check_is_fitted(self)
        return self._predict(X, partial(_to_classes, self.classes_))

    @supervised
    def score(self, X: Any, y: Any, sample_weight: Any = None) -> float:
        """Return the accuracy, without any noise. y may be the name of a column."""
        X, y = open_with_target(X, y)
        return float(accuracy_score(y, self.predict(X), sample_weight=sample_weight))


@with_parameters
class LinearRegression(RegressorMixin, PrivateModel):
    """Differentially private least squares, on the raw columns of a table.

    Attributes
    ----------
    coef_ : ndarray of shape (d,)
        The change in the prediction per unit of each of `terms_`.
    intercept_ : float

    Notes
    -----
    The method is that of `privacy.LogisticRegression`. Since gradients are clipped, the largest
    residuals count less than in least squares. Predictions are clipped to the target's range.

    Examples
    --------
    >>> import tempfile
    >>> import pandas as pd
    >>> from dask_dml import privacy
    >>> stays = pd.DataFrame({"ward": ["A", "B"] * 5000, "days": [3, 8] * 5000})
    >>> schema = {"ward": ["A", "B"], "days": (0, 30)}
    >>> with tempfile.TemporaryDirectory() as folder:
    ...     table = privacy.PrivateTable(stays, schema, ledger=f"{folder}/ledger", epsilon=3.0)
    ...     model = privacy.LinearRegression(epsilon=1.0).fit(table, "days")
    >>> model.predict(stays.head(2)).round().tolist()
    [3.0, 8.0]
    """

    def _check_target(self, name: str, target: Column) -> Column:
        if not isinstance(target, Range):
            raise IncompatibleError(
                f"privacy.LinearRegression needs a numeric target, but {name!r} has categories: "
                "give it a range (low, high) in the schema, or use privacy.LogisticRegression"
            )
        return target

    def predict(self, X: Any) -> Any:
        """Return the prediction for each row.

        Parameters
        ----------
        X : DataFrame, or the path of table files
            Raw rows with the columns `feature_names_in_`. Other columns are ignored.

        Returns
        -------
        ndarray of float64 and shape (n,), or a dask Series that is aligned with a lazy X
        """
        check_is_fitted(self)
        assert isinstance(self._target, Range)
        return self._predict(X, partial(np.clip, a_min=self._target.low, a_max=self._target.high))

    @supervised
    def score(self, X: Any, y: Any, sample_weight: Any = None) -> float:
        """Return R², without any noise. y may be the name of a column."""
        X, y = open_with_target(X, y)
        return float(r2_score(y, self.predict(X), sample_weight=sample_weight))


def rebuild(table: PrivateTable, fit: int = -1) -> LogisticRegression | LinearRegression:
    """Rebuild a model from the answers in a table's ledger, for free and without reading any row.

    Parameters
    ----------
    table : PrivateTable
        Only its ledger is used, which has the schema of each fit. Its files need not exist.
    fit : int
        The number of the fit in `PrivateTable.fits`. The default is the last one.

    Returns
    -------
    LogisticRegression or LinearRegression
        On the same kind of machine, it is bit-for-bit identical to the model that was fitted.

    Raises
    ------
    IncompatibleError
        If there is no such fit, or it was interrupted.
    LedgerError
        If the ledger is damaged, or the fit was made by another version of the solver.

    Examples
    --------
    >>> import tempfile
    >>> import pandas as pd
    >>> from dask_dml import privacy
    >>> patients = pd.DataFrame({"age": [30, 80] * 1000, "died": [False, True] * 1000})
    >>> schema = {"age": (0, 120), "died": [False, True]}
    >>> with tempfile.TemporaryDirectory() as folder:
    ...     table = privacy.PrivateTable(patients, schema, ledger=f"{folder}/ledger", epsilon=1.0)
    ...     model = privacy.LogisticRegression(epsilon=1.0).fit(table, "died")
    ...     again = privacy.rebuild(table)
    >>> again.coef_.tolist() == model.coef_.tolist()
    True
    """
    fits = table._ledger.list_fits()
    if not (isinstance(fit, int | np.integer) and -len(fits) <= fit < len(fits)):
        raise IncompatibleError(f"fit must be one of the {len(fits)} in table.fits, found {fit!r}")
    record = fits[fit]
    if (version := record.description["version"]) != VERSION:
        raise LedgerError(
            f"fit {fit} was made by version {version} of the private solver, and this is version "
            f"{VERSION}: rebuild it with the release of dask_dml that fitted it"
        )
    is_logistic = record.description["estimator"] == "LogisticRegression"
    model_class = LogisticRegression if is_logistic else LinearRegression
    model = model_class(
        epsilon=record.description["epsilon"], effects=record.description["effects"]
    )
    replaying_gate = PrivacyGate(inner=None, ledger=table._ledger, fit=record.number)
    model._solve(table, record, replaying_gate, run_id="", callbacks=())
    return model


def _predict_rows(
    frame: pd.DataFrame,
    *,
    schema: Schema,
    features: PrivateFeatures,
    coef: Array,
    intercept: Array,
    finish: Callable[[Array], NDArray[Any]],
) -> NDArray[Any]:
    X = encode_rows(schema, frame)
    n_batches = 1 + len(X) * len(features) // _BATCH_VALUES
    scores = [features.compute(batch) @ coef for batch in np.array_split(X, n_batches)]
    return finish(np.concatenate(scores) + intercept)


def _to_probabilities(scores: Array) -> Array:
    return np.column_stack([expit(-scores), expit(scores)])


def _to_classes(classes: NDArray[Any], scores: Array) -> NDArray[Any]:
    return classes[(scores > 0.0).astype(np.intp)]
