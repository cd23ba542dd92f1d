"""A file as people save it gives the table of a clean one, or a message that names the cause."""

from __future__ import annotations

import csv
import gzip
import io
import warnings
from unittest.mock import patch

import numpy as np
import pandas as pd
import pyarrow.csv
import pytest
from hypothesis import given
from hypothesis import strategies as st
from sklearn.pipeline import make_pipeline
from zarr.storage import MemoryStore

import dask_dml as dml
from dask_dml.errors import DataError, DataWarning, IngestError
from dask_dml.linear_model import Ridge
from dask_dml.preprocessing import TableVectorizer

HEADER = "id,amount,town\n"
ROWS = "".join(f"{i},{i}.5,town {i % 3}\n" for i in range(1, 13))
CLEAN = pd.read_csv(io.StringIO(HEADER + ROWS)).to_dict("list")


@pytest.fixture
def read(tmp_path):
    def write_and_read(content, name="a.csv", **options):
        (tmp_path / name).write_bytes(content.encode() if isinstance(content, str) else content)
        return dml.read_frame(tmp_path / name, **options).compute().to_dict("list")

    return write_and_read


@pytest.mark.parametrize(
    "text",
    [
        f",,\n{HEADER},,\n{ROWS}   \n,,",
        (HEADER + ROWS).replace("\n", "\r\r\n"),
        HEADER.replace("\n", "\r\n") + ROWS,
        HEADER + ROWS.replace("\n", ",\n"),
        (HEADER + ROWS)
        .replace("town ", "'town ")
        .replace("0\n", "0'\n")
        .replace("1\n", "1'\n")
        .replace("2\n", "2'\n"),
    ],
    ids=["empty rows", "two returns", "mixed line ends", "trailing separators", "apostrophes"],
)
def test_these_files_give_the_clean_table(read, text):
    assert read(text) == CLEAN


@pytest.mark.parametrize(
    "top",
    [
        "Sales by town, 2024\n",
        "Report,Sales\nExported,2024-05-01\n\n",
        "Report,Sales,\nExported,2024-05-01,\n,,\n",
        '"Sales,\nby town",,\n',
    ],
)
def test_lines_above_the_header_are_left_out(read, top):
    with pytest.warns(DataWarning, match="lines before the names"):
        assert read(top + HEADER + ROWS) == CLEAN
    assert read(top + HEADER + ROWS, skiprows=top.count("\n")) == CLEAN


@pytest.mark.parametrize("last", ["Total,84.0,", "Gesamt:,84,", ",84.0,12"])
@pytest.mark.parametrize("size", [None, "1 kB"])
def test_a_last_row_of_totals_is_left_out(read, last, size):
    rows = "".join(f"branch {i % 3},{i}.5,1\n" for i in range(1, 13))
    with pytest.warns(DataWarning, match="row of totals is left out"):
        table = read(f"name,amount,n\n{rows}{last}\n", partition_size=size)
    assert table["amount"] == CLEAN["amount"]


@pytest.mark.parametrize(
    ("text", "is_kept"),
    [
        ("firm,sales\nShell,380\nBP,240\nTotal,260\n", True),
        ("id,name,price\n1,Colgate,3.5\n2,Crest,4.5\n3,Total Care,2.5\n", True),
        ("title,gross\n" + "Film,1\n" * 500 + "Total Recall,261\n", True),
        ("name,a,b\n" + "n,1,2\n" * 500 + ",500,1000\n", False),
        ("item,amount\nA,$1.00\nB,$2.00\nTotal,$3.00\n", False),
    ],
    ids=["firm", "product", "film", "no label", "currency"],
)
@pytest.mark.filterwarnings("ignore:.*row of totals")
def test_a_last_row_is_left_out_only_if_it_sums_the_whole_file(read, text, is_kept):
    for size in (None, "2 kB"):
        column, *_ = read(text, partition_size=size).values()
        assert len(column) == text.count("\n") - 2 + is_kept


@pytest.mark.parametrize(
    ("text", "values"),
    [
        ('a, b\n1, "x, y"\n2, "say, ""hi"""\n3, ""\n', ["x, y", 'say, "hi"', ""]),
        ('a,b\n1,"x \\"y\\", z"\n2,"w"\n', ['x "y", z', "w"]),
        ('a\tb\n1\t"Live at\n2\tx\n3\t12" single\n', ['"Live at', "x", '12" single']),
        ('a,b\n1,"x\n,\n  \ny"\n', ["x\n,\n  \ny"]),
        ("a,b\n#1,x\n2,y\n", ["x", "y"]),
        ("a,b\n1,'Salem'\n2,x\n3,\"y, z\"\n", ["'Salem'", "x", "y, z"]),
        ('a,b\n1,"x \\"y\\""\n2,C:\\temp\n', ['x "y"', "C:\\temp"]),
        ("a,b\n" + "1,x\n" * 1_500 + '2,"27\\" wide, red"\n', ["x"] * 1_500 + ['27" wide, red']),
        ("a;b\n1,5;2,5\n3,5;4,5\n", [2.5, 4.5]),
        ("a,b,\nAnn,3,\nDi,5,\n,,\nBob,4,left\nCy,5,\n", [3, 5, 4, 5]),
        ("a,b\n1,cafe\u0301\n2,caf\u00e9\n", ["caf\u00e9"] * 2),
    ],
    ids=range(11),
)
def test_text_comes_back_as_it_was_meant(read, text, values):
    assert pd.Series(read(text)["b"]).fillna("").tolist() == values


@pytest.mark.parametrize("header", ["town,2023,2024", "0,1,2"])
def test_years_and_the_numbers_of_columns_are_names(read, header):
    assert list(read(f"{header}\n1.5,2.5,3\n4.5,5.5,6\n")) == header.split(",")


def test_a_file_without_a_header_takes_names(read, tmp_path):
    assert read(ROWS, header=False, names=list(CLEAN)) == read(ROWS, names=list(CLEAN)) == CLEAN
    assert list(read(ROWS, header=False)) == ["0", "1", "2"]
    assert read("a,b,c\n" + ROWS, header=True, names=list(CLEAN)) == CLEAN
    (tmp_path / "a.csv").write_text(ROWS)
    dataset = dml.ingest(tmp_path / "a.csv", MemoryStore(), "amount", names=list(CLEAN))
    assert dataset.y.compute().tolist() == CLEAN["amount"]


TITLES = "a\tb\tc\n" + "1\tx\t2\n" * 1_500
AMBIGUOUS = {
    "no header": (ROWS, "no header.*header=False", {"header": False}, 12),
    "no header, German": ("1,5;x\n2,5;y\n3;z\n", "no header", {"header": False}, 3),
    "no header, a null": ("1,x,NULL\n2,y,3\n3,z,4\n", "no header", {"header": False}, 3),
    "no header, a bank": ("1 May 2024,£1\n2 Feb 2024,£2\n", "no header", {"header": False}, 2),
    "two tables": ("a,b\n1,2\n3,4\n\nx,y,z\n1,2,3\n", "may be a table", {"skiprows": 4}, 1),
    "late note": (
        "a,b,\n" + "1,x,\n" * 1_500 + "2,y,check\n",
        "without a name",
        {"header": True, "names": [*"abc"]},
        1_501,
    ),
    "two separators": ("a;b, m\nx;1,5\ny;2,5\n", "both ',' and ';'", {"sep": ";"}, 2),
    "units": (f"{HEADER},EUR,\n{ROWS}", "two rows", {"skiprows": 2, "names": [*"abc"]}, 12),
    "names of rows": ("amount,town\n" + ROWS, "2 names", {"skiprows": 1, "names": [*"abc"]}, 12),
    "late quote": (TITLES + '1\t"a\t2\n1\t3" b\t2\n', "amid a value", {"quotechar": ""}, 1_502),
    "joined rows": ('a,b\n1,"x\n2,y\n3,12"\n', "joins whole rows", {"quotechar": ""}, 3),
    "no mark": ((HEADER + ROWS).encode("utf-16-le"), "NUL", {"encoding": "utf-16-le"}, 12),
}


@pytest.mark.parametrize("case", AMBIGUOUS)
def test_an_ambiguous_file_names_the_argument_that_reads_it(read, case):
    text, message, options, n_rows = AMBIGUOUS[case]
    with pytest.raises(IngestError, match=message) as caught:
        read(text)
    assert all(f"{name}=" in str(caught.value) for name in options)
    assert len(next(iter(read(text, **options).values()))) == n_rows


@pytest.mark.parametrize(
    ("content", "message"),
    [
        ("", "is empty"),
        (np.random.default_rng(0).bytes(5_000), "binary"),
        (f"{HEADER}{ROWS}Source: us\n", "'Source: us' has 1"),
        (f"Title\n{HEADER}{ROWS}1,2\n{ROWS}", "'1,2' has 2"),
        ("a,b\n1,2\n3,4\n\nSource: us, 2024, table 3\n", "remove what is below"),
        ('a,"b\n1,2\n3,4\n', "nothing closes"),
        ("a,b\n1," + "x" * 400_000, "a row of over"),
    ],
    ids=[
        "empty",
        "binary",
        "footer",
        "short row",
        "wide footer",
        "quote in the header",
        "huge field",
    ],
)
def test_what_is_no_table_is_refused_by_name(read, monkeypatch, content, message):
    monkeypatch.setattr("dask_dml._data.readers.csv_stream.MAX_ROW_BYTES", 100_000)
    with pytest.raises(IngestError, match=rf"a\.csv .*{message}"):
        read(content)


def test_a_file_that_expands_without_bounds_is_refused(read, monkeypatch):
    monkeypatch.setattr("dask_dml._data.readers.csv_stream._UNLIMITED_BYTES", 0)
    content = gzip.compress(b"a,b\n" + b"1,1\n" * 500_000)
    with pytest.raises(IngestError, match=r"a\.csv\.gz expands to more than"):
        read(content, "a.csv.gz", partition_size="500 kB")


def test_a_header_may_have_megabytes(read):
    names = [f"Q{n} " + "Do you agree? " * 100 + "Why?" for n in range(150)]
    assert list(read(pd.DataFrame(1, range(3), names).to_csv(index=False))) == names


@pytest.mark.parametrize("n_plain_rows", [0, 30_000])
@pytest.mark.parametrize(
    ("towns", "encoding"),
    [
        (["Łódź", "Gdańsk", "Świnoujście"], "cp1250"),
        (["£5", "£6"], "cp1252"),
        (["Москва", "Казань"], "cp1251"),
        (["東京都①", "さいたま"], "cp932"),
    ],
)
def test_a_code_page_is_guessed_with_a_warning(read, towns, encoding, n_plain_rows):
    towns = ["Bonn"] * n_plain_rows + towns * 5
    with pytest.warns(DataWarning, match=f"guessed. Pass encoding='{encoding}'"):
        assert read("\n".join(["town", *towns]).encode(encoding))["town"] == towns


@pytest.mark.parametrize(
    "cell",
    ["3/14/2024, 9:05:00 AM", "3/14/2024, 9:05\u202fAM", "14.03.2024, 09:05", "2024-3-14 9:05"],
)
def test_times_as_browsers_write_them_are_read(read, cell):
    assert read(f"n;time\n1;{cell}\n")["time"] == [pd.Timestamp("2024-03-14 09:05")]
    days = pd.DataFrame({"time": pd.date_range("2024-03-01", periods=40, freq="13h")})
    vectorizer = TableVectorizer(for_trees=True).fit(days)
    expected = vectorizer.transform({"time": pd.Timestamp("2024-03-14 09:05")})
    pd.testing.assert_frame_equal(vectorizer.transform({"time": cell}), expected)


def test_names_may_differ_in_case_and_spaces_at_predict(tmp_path):
    table = pd.DataFrame({"net_amount": CLEAN["amount"], "town": CLEAN["town"]})
    respelled = table.set_axis(["Net Amount", " TOWN"], axis=1)
    respelled.to_csv(tmp_path / "a.csv", index=False)
    respelled.to_parquet(tmp_path / "a.parquet")
    dataset = dml.ingest(table.assign(y=CLEAN["id"]), MemoryStore(), "y")
    for model in (make_pipeline(TableVectorizer(), Ridge()).fit(dataset), Ridge().fit(dataset)):
        for X in (respelled, tmp_path / "a.csv", tmp_path / "a.parquet"):
            np.testing.assert_allclose(np.asarray(model.predict(X)), model.predict(table))
        with pytest.raises(DataError, match="'town'"):
            model.predict(respelled.assign(Town="?"))


def test_a_large_file_is_parsed_once_in_a_fit(tmp_path, monkeypatch):
    monkeypatch.setattr("dask_dml._data.readers.csv.PART_BYTES", 100)
    (tmp_path / "a.csv").write_text(HEADER + ROWS)
    with patch("pyarrow.csv.read_csv", side_effect=pyarrow.csv.read_csv) as parse:
        table = dml.read_frame(tmp_path / "a.csv")
        make_pipeline(TableVectorizer(), Ridge()).fit(table[["id", "town"]], table["amount"])
        assert table.compute().to_dict("list") == CLEAN
    assert parse.call_count == table.npartitions > 1


WORDS = st.text("abcé ,;|\t\"'\n#\\", max_size=8).map("w{}z".format)
CELLS = [st.integers(-99, 9_999), st.integers(0, 9_999).map(lambda n: n / 4 + 0.0625), WORDS]


@st.composite
def tables(draw):
    n_rows = draw(st.integers(1, 8))
    kinds = draw(st.lists(st.sampled_from(CELLS), min_size=1, max_size=4))
    columns = (draw(st.lists(kind, min_size=n_rows, max_size=n_rows)) for kind in kinds)
    return {f"column {j}": values for j, values in enumerate(columns)}


@given(
    table=tables(),
    sep=st.sampled_from(",;\t|"),
    quoting=st.sampled_from([csv.QUOTE_MINIMAL, csv.QUOTE_ALL, csv.QUOTE_NONNUMERIC]),
    line_end=st.sampled_from(["\n", "\r\n"]),
    encoding=st.sampled_from(["utf-8", "utf-8-sig", "utf-16", "cp1252"]),
    suffix=st.sampled_from([".csv", ".csv.gz"]),
)
def test_any_table_comes_back_or_a_message_says_what_to_pass(
    tmp_path_factory, table, sep, quoting, line_end, encoding, suffix
):
    path = tmp_path_factory.mktemp("table") / f"a{suffix}"
    written = {"sep": sep, "quoting": quoting, "lineterminator": line_end, "encoding": encoding}
    pd.DataFrame(table).to_csv(path, index=False, **written)
    try:
        with warnings.catch_warnings():
            warnings.filterwarnings("error", ".*code page is guessed")
            found = dml.read_frame(path)
    except (IngestError, DataWarning) as error:
        assert any(f"{name}=" in str(error) for name in ("sep", "quotechar", "encoding"))  # noqa: PT017
        found = dml.read_frame(path, sep=sep, quotechar='"', encoding=encoding)
    assert found.compute().to_dict("list") == table
