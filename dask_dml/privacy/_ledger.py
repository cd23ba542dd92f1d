"""The ledger: an SQLite file with a budget, its fits, and every answer that they got.

A fit is charged in full before its first query. Its answers are committed before they are used, and
the first answer to a query is final. Rows are only ever added, and each updates a checksum.

The cost of a fit may be chosen after seeing earlier models. Refusing a fit once the zCDP costs
would add up to more than the budget is valid even then (the Rényi filter of Feldman & Zrnic 2021).
"""

from __future__ import annotations

import hashlib
import json
import logging
import sqlite3
import uuid
from collections.abc import Iterator, Mapping
from contextlib import closing, contextmanager, suppress
from fractions import Fraction
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from dask_dml.errors import BudgetError, LedgerError
from dask_dml.privacy._noise import to_epsilon, to_rho
from dask_dml.privacy._queries import Sums

logger = logging.getLogger(__name__)

# Seconds after which a wait for the lock is logged, and after which it is given up.
_LOCK_NOTICE_S = 5.0
_LOCK_TIMEOUT_S = 600.0
_TABLES = {
    "settings": "name TEXT PRIMARY KEY, value TEXT",
    "fits": "fit INTEGER PRIMARY KEY, description TEXT, rho REAL",
    "answers": "fit INTEGER, number INTEGER, query TEXT, rho REAL, answer BLOB, "
    "PRIMARY KEY (fit, number)",
    "finished": "fit INTEGER PRIMARY KEY",
}
_RESTORE = (
    "restore it from a backup that has all fits. A new ledger would forget what was spent, and so "
    "void the guarantee"
)


class FitRecord(NamedTuple):
    """A charge, and the description of the model that it pays for."""

    number: int
    description: dict[str, Any]
    rho: float
    is_finished: bool


class Ledger:
    """The budget of one group of people, which any number of processes on this machine may share.

    ``settings`` are the ``unit``, ``epsilon`` and ``delta``. A new ledger records them, and an
    existing one must have the same.
    """

    def __init__(self, path: Path, settings: Mapping[str, Any]) -> None:
        self.path = path
        self._delta = settings["delta"]
        self.settings = json.loads(json.dumps(settings))  # as they will be read from the file
        self._budget = Fraction(to_rho(settings["epsilon"], self._delta))
        if not path.exists():
            self._create()
        with self._transaction() as database:
            self._verify(database)

    def list_fits(self) -> list[FitRecord]:
        """Return all charges, after verifying the whole ledger."""
        with self._transaction() as database:
            return self._verify(database)

    def match_description(self, description: dict[str, Any]) -> dict[str, Any]:
        """Return the description of an unfinished fit that differs at most in the order of keys.

        If there is none, ``description`` itself is returned. Recorded answers depend on the order
        of the schema's columns, so a resumed fit must adopt the original order.
        """
        wanted = json.dumps(description, sort_keys=True)
        for fit in self.list_fits():
            if json.dumps(fit.description, sort_keys=True) == wanted and not fit.is_finished:
                return fit.description
        return description

    def check_budget(self, description: dict[str, Any], rho: float) -> None:
        """Raise `BudgetError` if `charge` would, but spend nothing."""
        self._resume_or_allocate(self.list_fits(), description, rho)

    def charge(self, description: dict[str, Any], rho: float) -> FitRecord:
        """Pay for a new fit, unless an unfinished one has exactly the same description."""
        with self._transaction() as database:
            fits = self._verify(database)
            fit = self._resume_or_allocate(fits, description, rho)
            is_new = fit not in fits
            if is_new:
                _append(database, "fits", (fit.number, json.dumps(description), rho))
            return fit

    def finish(self, fit: int) -> None:
        """Mark a fit as finished, so that the next one is a new charge."""
        with self._transaction() as database:
            if not database.execute("SELECT 1 FROM finished WHERE fit = ?", [fit]).fetchone():
                _append(database, "finished", (fit,))

    def get_answer(self, fit: int, number: int) -> Sums | None:
        """Return the answer to a fit's query with this number, or None if there is none yet."""
        with self._transaction() as database:
            return _select_answer(database, fit, number)

    def record(self, fit: int, number: int, query: str, rho: float, answer: Sums) -> Sums:
        """Commit an answer with its cost and, for reviewers, the query's name; return the answer.

        If another process has answered first, its answer is returned, and ours is discarded unused.
        """
        with self._transaction() as database:
            if (earlier := _select_answer(database, fit, number)) is not None:
                return earlier
            left = _sum_costs(database, "fits", fit) - _sum_costs(database, "answers", fit)
            if Fraction(rho) > left:
                raise BudgetError(
                    f"query {number} costs rho={rho:.3g}, but fit {fit} has only {float(left):.3g} "
                    "left. Its answer was not released. This is a bug in dask_dml: please report it"
                )
            _append(database, "answers", (fit, number, query, rho, answer.astype("<i8").tobytes()))
        return answer

    def compute_balance(self) -> tuple[float, float]:
        """Return the epsilon of all fits together, and the largest that a new fit may have."""
        return self._balance(self.list_fits())

    def _balance(self, fits: list[FitRecord]) -> tuple[float, float]:
        """Return the spent and the remaining budget, both converted to epsilon."""
        rho_spent = sum(Fraction(fit.rho) for fit in fits)
        # The margin ensures that `to_rho` maps the remaining epsilon to at most the remaining rho.
        rho_left = float(self._budget - rho_spent) * (1.0 - 1e-9)
        if rho_left <= 1e-5 * self._budget:  # So little is left only by rounding.
            rho_left = 0.0
        return to_epsilon(float(rho_spent), self._delta), to_epsilon(rho_left, self._delta)

    def _resume_or_allocate(
        self, fits: list[FitRecord], description: dict[str, Any], rho: float
    ) -> FitRecord:
        """Return the unfinished fit with this description, or a new one if the budget allows.

        Descriptions are compared as JSON text, since the order of the schema's columns must match
        too; see `match_description`. Nothing is written to the ledger.
        """
        for fit in fits:
            if json.dumps(fit.description) == json.dumps(description) and not fit.is_finished:
                return fit
        if sum(Fraction(fit.rho) for fit in fits) + Fraction(rho) > self._budget:
            spent, left = self._balance(fits)
            unfinished = (f"; {_summarize(fit)}" for fit in fits if not fit.is_finished)
            raise BudgetError(
                f"the fit asks for epsilon={description['epsilon']:g}, but the privacy budget in "
                f"{self.path} has only epsilon={left:.3g} left: {len(fits)} fits have spent "
                f"{spent:.3g} of {self.settings['epsilon']}. Use at most table.remaining_epsilon. "
                "It is free to get an earlier model with privacy.rebuild(table), or to resume an "
                f"interrupted fit by repeating its call with its name{''.join(unfinished)}"
            )
        return FitRecord(len(fits), description, rho, is_finished=False)

    def _create(self) -> None:
        # The file appears complete or not at all, so an empty file is always a damaged ledger.
        draft = self.path.with_name(f".{uuid.uuid4().hex[:8]}.{self.path.name}")
        try:
            with closing(sqlite3.connect(draft)) as database, database:  # commits, then closes
                for name, columns in (_TABLES | {"checksum": "value TEXT"}).items():
                    database.execute(f"CREATE TABLE {name} ({columns})")
                database.execute("INSERT INTO checksum VALUES ('0')")
                for name, value in self.settings.items():
                    _append(database, "settings", (name, json.dumps(value)))
            with suppress(FileExistsError):  # Another process was faster.
                self.path.hardlink_to(draft)
        except (sqlite3.Error, OSError) as error:
            raise LedgerError(
                f"the ledger {self.path} cannot be created ({error}): choose a writable folder on "
                "a local disk"
            ) from error
        finally:
            draft.unlink(missing_ok=True)

    @contextmanager
    def _transaction(self) -> Iterator[sqlite3.Connection]:
        """Lock the ledger, and commit to disk on leaving, unless an exception is raised."""
        try:
            uri = f"{self.path.as_uri()}?mode=rw"
            database = sqlite3.connect(uri, timeout=_LOCK_NOTICE_S, isolation_level=None, uri=True)
            with closing(database):
                self._lock(database)
                yield database
                database.execute("COMMIT")
        except (sqlite3.Error, UnicodeDecodeError) as error:
            raise LedgerError(
                f"the ledger {self.path} cannot be used ({error}). If it is damaged, {_RESTORE}"
            ) from error

    def _lock(self, database: sqlite3.Connection) -> None:
        """Begin a transaction. If a short wait is not enough, log that and wait much longer."""
        has_lock = _try_to_lock(database)
        # The connection was opened with a short timeout. All further waits get the long one.
        database.execute(f"PRAGMA busy_timeout = {1e3 * _LOCK_TIMEOUT_S:.0f}")
        if has_lock:
            return
        reason = f"another process has locked the ledger {self.path}"
        logger.warning("%s. Waiting for at most %g s", reason, _LOCK_TIMEOUT_S)
        if not _try_to_lock(database):
            raise LedgerError(
                f"{reason} for {_LOCK_TIMEOUT_S:g} s: resume or end that process, and try again"
            )

    def _verify(self, database: sqlite3.Connection) -> list[FitRecord]:
        """Check the checksum and the settings, and return the fits."""
        checksum = 0
        for name in _TABLES:
            for row in database.execute(f"SELECT * FROM {name}"):
                checksum ^= _hash_row(name, row)
        stored_checksum = database.execute("SELECT value FROM checksum").fetchall()
        is_intact = database.execute("PRAGMA integrity_check").fetchall() == [("ok",)]
        if not is_intact or stored_checksum != [(f"{checksum:x}",)]:
            raise LedgerError(f"the ledger {self.path} is damaged or was edited: {_RESTORE}")
        recorded = _select_settings(database)
        for name, given in self.settings.items():
            if recorded.get(name) != given:
                raise LedgerError(
                    f"the ledger {self.path} belongs to a table with the {name} "
                    f"{recorded.get(name)!r}, but this one has {given!r}: pass the same {name} "
                    "as before. Use another ledger only for data about other people"
                )
        finished = {fit for (fit,) in database.execute("SELECT fit FROM finished")}
        rows = database.execute("SELECT * FROM fits ORDER BY fit")
        return [
            FitRecord(fit, json.loads(description), rho, fit in finished)
            for fit, description, rho in rows
        ]


def _summarize(fit: FitRecord) -> str:
    keys = ("name", "estimator", "target", "effects", "epsilon")
    return ", ".join(f"{key}={fit.description.get(key)!r}" for key in keys)


def _select_settings(database: sqlite3.Connection) -> dict[str, Any]:
    return {name: json.loads(value) for name, value in database.execute("SELECT * FROM settings")}


def _select_answer(database: sqlite3.Connection, fit: int, number: int) -> Sums | None:
    select = "SELECT answer FROM answers WHERE fit = ? AND number = ?"
    row = database.execute(select, [fit, number]).fetchone()
    return None if row is None else np.frombuffer(row[0], "<i8")


def _sum_costs(database: sqlite3.Connection, table: str, fit: int) -> Fraction:
    rows = database.execute(f"SELECT rho FROM {table} WHERE fit = ?", [fit])
    return sum((Fraction(rho) for (rho,) in rows), Fraction())


def _append(database: sqlite3.Connection, table: str, row: tuple[object, ...]) -> None:
    """Insert a row, and update the checksum, which is the XOR of the hashes of all rows."""
    placeholders = ", ".join("?" * len(row))
    database.execute(f"INSERT INTO {table} VALUES ({placeholders})", row)
    (checksum,) = database.execute("SELECT value FROM checksum").fetchone()
    updated = int(checksum, 16) ^ _hash_row(table, row)
    database.execute("UPDATE checksum SET value = ?", [f"{updated:x}"])


def _hash_row(table: str, row: tuple[object, ...]) -> int:
    text = json.dumps([table, *row], default=bytes.hex)
    return int.from_bytes(hashlib.sha256(text.encode()).digest())


def _try_to_lock(database: sqlite3.Connection) -> bool:
    """Begin a transaction. Returns False if another one outlasts the connection's timeout."""
    try:
        database.execute("PRAGMA synchronous = EXTRA")
        database.execute("BEGIN IMMEDIATE")
    except sqlite3.OperationalError as error:
        if error.sqlite_errorcode != sqlite3.SQLITE_BUSY:
            raise
        return False
    return True
