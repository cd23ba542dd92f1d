"""`PrivateTable`, which joins a source of rows with its schema and its ledger."""

from __future__ import annotations

import math
import os
import uuid
from collections.abc import Mapping
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from numbers import Real
from pathlib import Path
from typing import Any, NoReturn

import dask.array as da
import dask.dataframe as dd
import numpy as np
import pandas as pd
from dask.delayed import delayed
from distributed import Client

from dask_dml._data.blocks.block_source import ArraySource, DaskSource, Source
from dask_dml._data.collections.chunking import choose_grid
from dask_dml._data.collections.conversion import is_any_frame, is_frame, unwrap_array
from dask_dml._data.collections.dask_arrays import join_chunks, with_known_chunks
from dask_dml._data.collections.dask_frames import (
    delayed_partitions,
    is_dask_frame,
    is_transformed,
)
from dask_dml._faults.client import cluster_client, ignoring_cluster
from dask_dml._utils.paths import as_local_path, refuse_url, without_secrets
from dask_dml._utils.typing import Array
from dask_dml.errors import IncompatibleError
from dask_dml.privacy._features import MAX_FEATURES, MAX_PIECES
from dask_dml.privacy._files import identify_version, open_partitions
from dask_dml.privacy._ledger import Ledger
from dask_dml.privacy._schema import (
    Range,
    Schema,
    check_id_type,
    check_pairs,
    encode_rows,
    parse_schema,
    read_person_ids,
    select_columns,
)

_PERSON = "person"
_GRID_BYTES = 32 * 8_000_000  # gives blocks of at most 8 MB, which may be sent inside a task


class PrivateTable:
    """A table of personal data with a privacy budget. Only the private models can read it.

    Parameters
    ----------
    source : DataFrame, or the path of CSV or Parquet files
        A pandas, Dask or polars frame, a PyArrow table, or a path, glob, folder or URL, or a list
        of these. CSV files must be well-formed UTF-8. No row is read until a model is fitted. Do
        not pass data that was preprocessed with its own statistics, such as an imputed mean.
    schema : dict
        Maps each column that models may use, including the target, to a tuple ``(low, high)`` if
        it is numeric, or to a list of its categories. Other columns are not read. The schema is
        published with the models, so it must not be derived from the data. Numbers outside their
        range are clipped, and values that are neither numbers nor categories count as missing.
        In JSON, write ``{"range": [low, high]}`` or ``{"categories": [...]}``. A plain list such as
        ``[0, 120]`` could be either, and is refused.
    ledger : str or Path
        The local SQLite file that records what was spent. It is created if it does not exist.
        Tables with other sources or schemas may share it, and then share its budget.
    epsilon, delta : float
        The total budget. All models that are ever fitted with this ledger are, taken together,
        (epsilon, delta)-differentially private. Choose a delta well below 1 / (number of people).
    unit : str, optional
        The column that identifies a person. All rows of a person are then protected together, and
        together have the weight of one row. Rows without an id are left out. By default, each row
        is protected by itself. Ids must be integers or text, not floats.

    Raises
    ------
    IncompatibleError
        If an argument is invalid, such as a column without a range.
    DataError
        If a frame lacks a column, or its ids are floats.
    LedgerError
        If the ledger is damaged, or was made for another unit or budget.

    Notes
    -----
    Two tables are neighbors if one has a row, or a person, that the other lacks. Fits compose by
    zero-concentrated differential privacy (zCDP; Bun & Steinke 2016), so four fits cost only about
    twice the epsilon of one.

    Examples
    --------
    >>> import tempfile
    >>> import pandas as pd
    >>> from dask_dml import privacy
    >>> patients = pd.DataFrame({"age": [30, 80] * 1000, "died": [False, True] * 1000})
    >>> schema = {"age": (0, 120), "died": [False, True]}
    >>> with tempfile.TemporaryDirectory() as folder:
    ...     table = privacy.PrivateTable(patients, schema, ledger=f"{folder}/ledger", epsilon=3.0)
    ...     model = privacy.LogisticRegression(epsilon=1.0).fit(table, "died")
    ...     print(f"{table.spent_epsilon:.2f} spent, {table.remaining_epsilon:.2f} left")
    1.00 spent, 2.78 left
    """

    def __init__(
        self,
        source: Any,
        schema: Mapping[str, Any],
        *,
        ledger: str | os.PathLike[str],
        epsilon: float,
        delta: float = 1e-6,
        unit: str | None = None,
    ) -> None:
        self._schema = parse_schema(schema)
        self._doubtful_pairs = check_pairs(schema)
        self._unit = unit
        if not (unit is None or (isinstance(unit, str) and unit not in self._schema)):
            raise IncompatibleError(
                f"unit must name a column of ids that is not in the schema, found {unit!r}"
            )
        for name, value, limit in (("epsilon", epsilon, math.inf), ("delta", delta, 0.5)):
            if not (isinstance(value, Real) and 0.0 < value < limit):
                raise IncompatibleError(f"{name} must be between 0 and {limit}, found {value!r}")
        self._epsilon = float(epsilon)
        self._delta = float(delta)
        refuse_url(ledger, "ledger")
        self._source = _as_frame_or_paths(source)
        self._paths: list[str] = self._source if isinstance(self._source, list) else []
        if not self._paths:  # A frame's columns can be checked now, without reading any row.
            select_columns(self._source, _list_columns(self._schema, unit), "source")
            if unit is not None:
                check_id_type(self._source[unit])
        settings = {"unit": unit, "epsilon": self._epsilon, "delta": self._delta}
        self._ledger = Ledger(Path(ledger).expanduser().resolve(), settings)

    @property
    def spent_epsilon(self) -> float:
        """The epsilon of all fits so far, taken together."""
        spent, _ = self._ledger.compute_balance()
        return spent

    @property
    def remaining_epsilon(self) -> float:
        """The largest epsilon that one more fit may have.

        It is more than the budget minus `spent_epsilon`, because fits compose under zCDP.
        """
        _, remaining = self._ledger.compute_balance()
        return remaining

    @property
    def fits(self) -> pd.DataFrame:
        """The fits in the ledger, indexed by the number that `rebuild` takes."""
        rows = [
            fit.description | {"rho": fit.rho, "is_finished": fit.is_finished}
            for fit in self._ledger.list_fits()
        ]
        columns = ["estimator", "target", "effects", "epsilon", "rho", "is_finished"]
        columns += ["name", "source", "schema"]
        return pd.DataFrame(rows, columns=columns).rename_axis("fit")

    def __repr__(self) -> str:
        return (
            f"PrivateTable(columns={list(self._schema)}, ledger={str(self._ledger.path)!r}, "
            f"epsilon={self._epsilon:g}, delta={self._delta:g}, unit={self._unit!r})"
        )

    def _refuse_reading(self, *args: object, **kwargs: object) -> NoReturn:
        raise IncompatibleError(
            "the rows of a PrivateTable may not be read, counted or sent elsewhere: pass it "
            "directly to the fit of privacy.LogisticRegression or privacy.LinearRegression, "
            "which need no preprocessing or search. Predict and score on an ordinary frame"
        )

    # These are the ways in which estimators, ours and others, get at their input.
    __array__ = _refuse_reading
    __len__ = _refuse_reading
    __iter__ = _refuse_reading
    __getitem__ = _refuse_reading
    __reduce__ = _refuse_reading

    def __bool__(self) -> bool:
        return True

    def _describe_source(self) -> list[str] | str:
        return sorted(map(without_secrets, self._paths)) if self._paths else "DataFrame"

    def _identify_rows(self, name: str | None) -> dict[str, str | None]:
        """Return the fit's "name" and the version of its "files"; both must match to resume it.

        Without a name or a version, the name is random, so the fit is a new one. Frames have no
        version: being charged or not would reveal whether a filter has removed somebody.
        """
        version = identify_version(self._paths) if self._paths else None
        return {"name": name or version or f"fit-{uuid.uuid4().hex[:16]}", "files": version}

    def _open(self, schema: Schema, client: Client | str | None) -> Source:
        """Return blocks whose X has the encoded columns of ``schema``, and then a weight.

        The last column of the schema is the target. A row's values and weight are in one array, so
        they stay together even if a source returns its rows in another order when it is read again.

        The source's y is only a placeholder.
        """
        column_names = (*schema, "weight")
        if is_frame(self._source):
            rows = _weigh(_encode(schema, self._unit, self._source))
            grid = choose_grid(len(rows), rows.shape[1], rows.itemsize, memory_bytes=_GRID_BYTES)
            return ArraySource(
                X=rows,
                y=np.zeros(len(rows), np.int8),
                sample_weight=None,
                feature_names=column_names,
                row_chunks=grid.row_chunks,
            )
        with self._choose_scheduler(client):
            X = self._encode_lazily(schema)
        row_nbytes = _estimate_row_nbytes(schema)
        return DaskSource(
            parts=(X,),
            y=da.zeros(len(X), chunks=X.chunks[:1], dtype=np.int8),
            sample_weight=None,
            feature_names=column_names,
            known_nbytes=tuple(n_rows * row_nbytes for n_rows in X.chunks[0]),
            # If a chunk were split, and read again in another order, a row could be counted twice.
            min_parts=0,
        )

    def _encode_lazily(self, schema: Schema) -> da.Array:
        """Encode files or a Dask frame as an array of the schema's columns and the rows' weights.

        `_unit` names the column of person ids, if any. The weights of a person's rows add up to 1.
        """
        encode = partial(_encode, schema, self._unit)
        names = _list_columns(schema, self._unit)
        if is_dask_frame(self._source):
            parts = delayed_partitions(self._source[names])
        else:
            parts = open_partitions(self._source, names)
        parts = list(map(delayed(encode, pure=False), parts))
        if self._unit is not None:
            # If a person's rows were in several blocks, their weights would add up to over 1.
            frame = dd.from_delayed(parts, meta=encode(pd.DataFrame(columns=names)))
            parts = delayed_partitions(frame.shuffle(_PERSON, shuffle_method="tasks"))
        chunks = (math.nan,) * len(parts), (len(schema) + 1,)
        X = join_chunks(parts, _weigh, chunks, np.empty((0, 0)))
        if self._unit is not None:
            # After a shuffle, every block depends on the whole table, so it is computed only once.
            X = X.persist(scheduler=cluster_client() or "threads")
        return with_known_chunks(X)[0]

    def _choose_scheduler(self, client: Client | str | None) -> AbstractContextManager[Any]:
        """Return a context in which Dask computes on the runtime's ``client``.

        This keeps the rows off a default cluster if the runtime names another place.
        """
        if isinstance(client, Client):
            return client.as_current()
        # A Dask frame may hold data that only its cluster can compute.
        is_here = client == "local" and not is_dask_frame(self._source)
        return ignoring_cluster() if is_here else nullcontext()


def _estimate_row_nbytes(schema: Schema) -> float:
    """Count a row's float64 values and weight, and the int16 features that `Whiten` caches."""
    n_features = sum(
        MAX_PIECES if isinstance(column, Range) else len(column.values)
        for column in schema.values()
    )
    return 8.0 * (len(schema) + 1) + 2.0 * min(n_features, MAX_FEATURES)


def _make_absolute(location: str | os.PathLike[str]) -> str:
    path = as_local_path(location)
    return str(location if path is None else path.resolve())


def _as_frame_or_paths(source: Any) -> Any:
    """Return a frame, or a list of absolute paths and URLs."""
    paths = source if isinstance(source, list | tuple) else [source]
    if paths and all(isinstance(path, str | os.PathLike) for path in paths):
        return [_make_absolute(path) for path in paths]
    frame = unwrap_array(source, "source")
    if is_transformed(frame) or not is_any_frame(frame):
        raise IncompatibleError(
            f"source must be a DataFrame of raw rows, or the path of table files, found "
            f"{type(frame).__name__}. If it is the output of a transformer, pass that step's input "
            "instead: a step that was fitted on the private data would reveal it, and the private "
            "models scale, encode and impute by themselves"
        )
    return frame if frame.ndim == 2 else frame.to_frame()


def _list_columns(schema: Schema, unit: str | None) -> list[str]:
    return list(schema) if unit is None else [*schema, unit]


def _encode(schema: Schema, unit: str | None, part: pd.DataFrame) -> pd.DataFrame:
    """Encode a partition. Drop rows without a target or, given a ``unit``, without an id."""
    part = select_columns(part, _list_columns(schema, unit), "source")
    rows = pd.DataFrame(encode_rows(schema, part)).rename(columns=str)
    if unit is not None:
        rows[_PERSON] = pd.array(read_person_ids(part[unit]), "str")
    target_position = len(schema) - 1
    target_and_person = rows.columns[target_position:]
    return rows.dropna(subset=target_and_person)


def _weigh(part: pd.DataFrame) -> Array:
    """Return the rows as a matrix, after one row of zeros, with a last column of weights.

    A row weighs 1 / (its person's number of rows), so ``part`` must have all rows of its people.
    """
    weight = np.ones(len(part))
    if _PERSON in part:
        people = pd.factorize(part[_PERSON])[0]
        part = part.drop(columns=_PERSON)
        weight /= np.bincount(people)[people]
    # A dummy row of weight 0 prevents an error that would reveal that the table is empty.
    rows = np.zeros((len(part) + 1, part.shape[1] + 1))
    rows[1:, :-1] = part.to_numpy(np.float64)
    rows[1:, -1] = weight
    return rows
