"""An audit by replay: no person can move an answer by more than the noise was made to hide."""

from __future__ import annotations

import math
from contextlib import closing, nullcontext
from dataclasses import dataclass
from decimal import Decimal

import dask.dataframe as dd
import numpy as np
import pandas as pd
import pyarrow as pa
import pytest
from pyarrow import parquet
from support.patients import make_patients, open_table, read_ledger, seeded_noise

from dask_dml import privacy
from dask_dml._engine.local_executor import LocalExecutor
from dask_dml._engine.query import Query, Step
from dask_dml.errors import BudgetError, DataError, IncompatibleError
from dask_dml.privacy import _queries, _schema, _table
from dask_dml.privacy._gate import PrivacyGate
from dask_dml.privacy._queries import QUERIES, SENSITIVITY, ColumnHistograms, Residuals, Whiten

PATIENTS = make_patients(3000)
MODELS = {"died": privacy.LogisticRegression, "days": privacy.LinearRegression}
EXTREME_ROWS = [
    {"age": 1e300, "dose": np.inf, "ward": "B", "days": -np.inf, "died": False},
    {"age": -np.inf, "dose": -1e300, "ward": "C", "days": 1e300, "died": True},
    {"age": np.nan, "dose": np.nan, "ward": "unknown", "days": 0, "died": True},
    {"age": 50, "dose": 50, "ward": None, "days": np.nan, "died": None},
    {"age": "1,5", "dose": [1], "ward": "A\0\ud800", "days": 10**400, "died": 1},
    {"age": 1j, "dose": Decimal("sNaN"), "ward": {}, "days": "100", "died": "true"},
    {"age": 50, "dose": 50, "ward": "A", "days": 0, "died": True},
]


def record_fit(ledger, target, unit):
    """Fit a model, and return its schema and everything that it asked for."""
    asked = []
    with pytest.MonkeyPatch.context() as patch:
        for name, method in {
            "run_round": PrivacyGate.run_round,
            "derive": PrivacyGate.derive,
        }.items():
            patch.setattr(
                PrivacyGate, name, lambda *args, _m=method: asked.append(args[1]) or _m(*args)
            )
        model = MODELS[target](epsilon=5.0).fit(open_table(PATIENTS, ledger, unit=unit), target)
    return model._columns | {target: model._target}, asked


class Audit:
    def __init__(self, ledger, target, unit, noise=seeded_noise):
        self.ledger = ledger
        self.unit = unit
        with noise():
            self.schema, self.asked = record_fit(ledger, target, unit)

    def replay(self, frame):
        source = open_table(frame, self.ledger, unit=self.unit)._open(self.schema, None)
        with closing(LocalExecutor(source)) as executor:
            return [
                executor.derive(each) if isinstance(each, Step) else executor.run_round(each).total
                for each in self.asked
            ]

    def measure(self, strangers, convert=lambda frame: frame):
        """Return the most that a stranger moves each kind of answer, relative to the bound."""
        before = self.replay(PATIENTS)
        most = {}
        for rows in strangers:
            # The stranger changes the dtypes too, and the position of every other row.
            stranger = pd.DataFrame(rows, dtype=object).assign(patient=-1)
            after = self.replay(convert(pd.concat([stranger, PATIENTS], ignore_index=True)))
            for query, old, new in zip(self.asked, before, after, strict=True):
                if old is not None:
                    moved = math.sqrt(sum(int(v) ** 2 for v in new - old)) / SENSITIVITY
                    most[type(query)] = max(most.get(type(query), 0.0), moved)
        return most


@pytest.fixture(scope="module")
def audit(tmp_path_factory):
    return Audit(tmp_path_factory.mktemp("audit") / "ledger", "days", "patient")


@pytest.mark.parametrize("target", MODELS)
@pytest.mark.parametrize("unit", [None, "patient"])
@pytest.mark.slow(ci_cases=2)
def test_an_extreme_row_moves_no_answer_by_more_than_its_bound(tmp_path, target, unit):
    most = Audit(tmp_path / "ledger", target, unit).measure([row] for row in EXTREME_ROWS)
    assert 0.9 < min(most.values()) <= max(most.values()) <= 1.0


@pytest.mark.slow
@pytest.mark.parametrize("target", MODELS)
def test_a_person_with_many_rows_moves_no_answer_by_more_than_its_bound(tmp_path, target):
    audit = Audit(tmp_path / "ledger", target, "patient")
    people = [[row] * n for row in EXTREME_ROWS[:3] for n in (3, 10_000)]
    assert 0.995 < max(audit.measure([*people, EXTREME_ROWS * 100]).values()) <= 1.0

    def scatter(frame):
        frame = frame.infer_objects().sample(frac=1.0, random_state=0)
        return dd.from_pandas(frame.reset_index(drop=True), npartitions=7)

    assert 0.995 < max(audit.measure(people[:2], scatter).values()) <= 1.0


@pytest.mark.slow
@pytest.mark.parametrize("kind", QUERIES)
def test_the_audit_catches_a_bound_that_is_one_percent_too_wide(audit, tmp_path, monkeypatch, kind):
    if kind is Residuals:  # Only a classifier asks for these.
        audit = Audit(tmp_path / "ledger", "died", "patient")
    correct = kind._sum
    monkeypatch.setattr(kind, "_sum", lambda *args: correct(*args) * 1.01)
    most = audit.measure([row] for row in [*EXTREME_ROWS[:2], EXTREME_ROWS[-1]])
    assert [each for each in most if most[each] > 1.0] == [kind]


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["rows of a person", "scaling by the data", "no clipping"])
def test_the_audit_catches_a_planted_fault(audit, monkeypatch, fault):
    if fault == "rows of a person":
        weigh = _table._weigh
        monkeypatch.setattr(_table, "_weigh", lambda part: weigh(part.drop(columns="person")))
    elif fault == "scaling by the data":
        encode = _schema.Range.encode
        monkeypatch.setattr(
            _schema.Range, "encode", lambda *args: (x := encode(*args)) * 90 / np.nanmax(x)
        )
    else:
        monkeypatch.setattr(_queries, "_quantize", lambda v, limit: np.rint(np.nan_to_num(v)))
    assert max(audit.measure([EXTREME_ROWS[1:2] * 2]).values()) > 1.0


@pytest.mark.slow
def test_the_released_noise_has_the_spread_that_was_paid_for(tmp_path):
    scaled = []
    for number in range(14):
        audit = Audit(ledger := tmp_path / str(number), "days", None, nullcontext)
        exact = [answer for answer in audit.replay(PATIENTS) if answer is not None]
        recorded = read_ledger(ledger, "SELECT rho, answer FROM answers ORDER BY number")
        for own, (rho, answer) in zip(exact, recorded, strict=True):
            scaled += [*(np.frombuffer(answer, "<i8") - own) * math.sqrt(2 * rho) / SENSITIVITY]
    assert len(scaled) > 20_000  # so that 3 % is six standard errors
    assert abs(np.std(scaled) - 1.0) < 0.03
    assert abs(np.mean(scaled)) < 0.045


def test_the_gate_refuses_all_but_bounded_queries_that_were_paid_for(tmp_path):
    class Rows(Query):
        is_aggregate = True

    @dataclass(frozen=True)
    class Unbounded(ColumnHistograms):
        pass

    class Leak(Whiten):
        pass

    table = open_table(PATIENTS, tmp_path / "ledger")
    fit = table._ledger.charge({}, 0.01)
    with closing(LocalExecutor(table._open(table._schema, None))) as executor:
        gate = PrivacyGate(executor, table._ledger, fit.number)
        for attempt in (
            lambda: gate.run_round(Rows()),
            lambda: gate.run_round(Unbounded(0.001, [0], [[]])),
            lambda: gate.derive(Leak(None, 1.0, None)),
            lambda: gate.chain(print, None),
            lambda: gate.open_network("tcp"),
        ):
            with pytest.raises(IncompatibleError, match="may not run on a PrivateTable"):
                attempt()
        gate.run_round(ColumnHistograms(0.006, [0], [[]]))
        with pytest.raises(BudgetError, match=r"only 0\.004 left"):
            gate.run_round(ColumnHistograms(0.006, [0], [[]]))


def test_a_value_is_read_alike_whatever_the_type_of_its_column():
    schema = _schema.parse_schema({"n": (0, 9), "c": [1, 2.5, "x"], "b": [False, True]})
    frame = pd.DataFrame({"n": [1, 20, None], "c": [2.5, 1, 7], "b": [1, 0, None]})
    for dtype in (float, object, "category", "Float32", "double[pyarrow]", "str", "string[python]"):
        encoded = _schema.encode_rows(schema, frame.astype(dtype))
        np.testing.assert_array_equal(encoded, [[1, 1, 1], [9, 0, 0], [np.nan] * 3])
    ids = _schema.read_person_ids(pd.Series([7, np.int8(7), "7.0", " 7", "007", "7\0", None, "NA"]))
    assert pd.factorize(ids)[0].tolist() == [0, 0, 0, 0, 1, 2, -1, -1]
    for value in ("2.50", np.float32(2.5), "02.5"):
        assert schema["c"].get_code(value) == 1


@pytest.mark.parametrize("dtype", [float, "Float32", "double[pyarrow]", "category"])
def test_a_frame_with_float_ids_is_refused_by_its_type(tmp_path, dtype):
    frame = PATIENTS.astype({"patient": float}).astype({"patient": dtype})
    with pytest.raises(DataError, match="unit='patient' must hold integers or text"):
        open_table(frame, tmp_path / "ledger", unit="patient")
    assert not (tmp_path / "ledger").exists()


def test_ids_that_a_missing_one_has_rounded_are_refused_before_the_charge(tmp_path):
    frame = PATIENTS[:3].assign(patient=pd.Series([2**53, 2**53 + 1, None]))
    frame.to_parquet(tmp_path / "rows.parquet")
    frame.to_csv(tmp_path / "rows.csv")
    frame.assign(patient=frame["patient"] * 100).to_csv(tmp_path / "rows-with-exponents.csv")
    declared_as_integers = dd.from_map(lambda _: frame, [0], meta=PATIENTS[:0])
    for source in [*tmp_path.glob("rows*"), frame.astype(object), declared_as_integers]:
        table = open_table(source, tmp_path / "ledger", unit="patient")
        with pytest.raises(DataError, match="unit='patient' must hold integers or text"):
            privacy.LogisticRegression().fit(table, "died")
        assert table.fits.empty


def test_large_integer_ids_stay_apart_beside_a_missing_one(tmp_path):
    rows = pa.table({"id": [2**60, 2**60 + 1, None], "y": [1, 1, 2]})
    parquet.write_table(rows, tmp_path / "rows.parquet")
    for source in (rows, tmp_path / "rows.parquet"):
        assert count_classes(source, tmp_path / "ledger", "id") == [2, 0]


def count_classes(source, ledger, unit=None):
    """Return the exact number of people in each class of y."""
    table = open_table(source, ledger, schema={"y": [1, 2]}, unit=unit)
    with closing(LocalExecutor(table._open(table._schema, None))) as executor:
        query = ColumnHistograms(1.0, [0], [[0.5]])
        return query.read(executor.run_round(query).total)[0][:2].round(6).tolist()


def test_no_parquet_file_changes_how_the_others_are_read(tmp_path):
    late = pa.array([3_000_000], pa.date32())  # after the year 9999
    ids = {"01": pa.array([10**18]), "02": pa.array([Decimal(10**18 + 1)] * 3), "other": [b"\xff"]}
    for name, own in ids.items():
        (folder := tmp_path / "table" / f"y={name}").mkdir(parents=True)
        rows = pa.table({"id": own, "unused": late.take([0] * len(own))})
        parquet.write_table(rows, folder / "0.parquet")
    assert count_classes(tmp_path / "table", tmp_path / "rows") == [1, 3]
    assert count_classes(tmp_path / "table", tmp_path / "people", "id") == [1, 1]


def test_each_row_of_a_csv_file_counts_once(tmp_path, monkeypatch):
    monkeypatch.setattr("dask_dml._data.readers.csv.PART_BYTES", 1000)
    notes = pd.DataFrame({"y": [1, 2] * 50, "note": "a\n1,b\n" * 10})
    notes.to_csv(tmp_path / "a.csv", index=False)
    assert count_classes([tmp_path / "a.csv", tmp_path / "*.csv"], tmp_path / "ledger") == [50, 50]
