"""CSV files as other programs write them are read without options."""

from __future__ import annotations

import gzip
import logging
from itertools import product
from zipfile import ZipFile

import numpy as np
import pandas as pd
import pyarrow.csv
import pytest
from zarr.storage import MemoryStore

from dask_dml import ingest
from dask_dml._data.readers import csv as csv_files
from dask_dml._data.readers.read_frame import are_table_files, read_frame
from dask_dml.errors import IngestError

NAN = np.nan


def read(path, **options):
    dataset = ingest(path, MemoryStore(), "y", **options)
    return dataset.feature_names, dataset.X.compute(), dataset.y.compute()


@pytest.mark.slow(quick_cases=1)
@pytest.mark.parametrize(
    ("text", "encoding", "expected"),
    [
        ("a;b;y\n1,5;2;0\n0,25;3;1\n", "utf-8", [[1.5, 2], [0.25, 3]]),
        ('a,b,y\n"1,5",2,0\n"0,25",3,1\n', "utf-8", [[1.5, 2], [0.25, 3]]),
        ('a,b,y\n"1,500",2,0\n"2,250,000.5",3,1\n', "utf-8", [[1500, 2], [2250000.5, 3]]),
        ("a;b;y\n1.500,25;2;0\n-2.250.000;3;1\n", "utf-8", [[1500.25, 2], [-2250000, 3]]),
        ("a;b;y\n1 500,25;2;0\n12;3;1\n", "utf-8", [[1500.25, 2], [12, 3]]),
        ("a;b;y\n1'500.25;2;0\n12;3;1\n", "utf-8", [[1500.25, 2], [12, 3]]),
        ("a,b,y\n1.234,2,0\n0.5,3,1\n", "utf-8", [[1.234, 2], [0.5, 3]]),
        ("a,b,y\n?,2,0\n0.5,-,1\n", "utf-8", [[NAN, 2], [0.5, NAN]]),
        ("a|b|y\r\n1|2|0\r\n3|4|1", "utf-8", [[1, 2], [3, 4]]),
        ("a, b, y\n1, 2, 0\n3, 4, 1\n", "utf-8", [[1, 2], [3, 4]]),
        ("a,b,y\n1.5,2,0\n3,4,1\n", "utf-8-sig", [[1.5, 2], [3, 4]]),
        ("a,b,y\n1.5,2,0\n3,4,1\n", "utf-16", [[1.5, 2], [3, 4]]),
    ],
    ids=[
        "semicolons", "quoted decimal commas", "quoted thousands", "points between thousands",
        "blanks between thousands", "Swiss", "three decimals", "marks of missing values",
        "no last line break", "blanks after commas", "byte order mark", "UTF-16",
    ],
)  # fmt: skip
def test_the_format_is_detected_from_the_first_rows(tmp_path, text, encoding, expected):
    (tmp_path / "a.csv").write_bytes(text.encode(encoding))
    names, X, y = read(tmp_path / "a.csv", missing="keep")
    assert names == ["a", "b"]
    np.testing.assert_array_equal(X, expected)
    np.testing.assert_array_equal(y, [0, 1])


def test_the_windows_encoding_is_detected(tmp_path):
    (tmp_path / "a.csv").write_bytes("größe,preis in €,y\n1,2,0\n3,4,1\n".encode("cp1252"))
    with pytest.warns(UserWarning, match="not UTF-8.* encoding='cp1252'"):
        assert read(tmp_path / "a.csv")[0] == ["größe", "preis in €"]
    assert read(tmp_path / "a.csv", encoding="cp1252")[0] == ["größe", "preis in €"]


def test_decimal_commas_in_one_column_settle_the_others(tmp_path):
    (tmp_path / "a.csv").write_text("price;heads;kg\n12,50;850;1,234\n3,10;12.500;2\n")
    table = read_frame(tmp_path).compute()
    assert table.to_dict("list") == {"price": [12.5, 3.1], "heads": [850, 12500], "kg": [1.234, 2]}


def test_na_values_adds_missing_value_markers(tmp_path):
    (tmp_path / "a.csv").write_text("a,y\nunknown,0\n2,1\n")
    table = ingest(tmp_path / "a.csv", MemoryStore(), "y").to_frame().compute()
    assert table["a"].tolist() == ["unknown", "2"]
    X = read(tmp_path / "a.csv", missing="keep", na_values=["unknown"])[1]
    np.testing.assert_array_equal(X, [[NAN], [2]])


def test_files_of_a_folder_may_differ_in_form_order_and_types(tmp_path):
    (tmp_path / "1.csv").write_text("a,b,y\n1,2,0\n3,4,1\n")
    (tmp_path / "2.csv").write_text("y;b;a\n1;6;5,5\n0;1.008,5;7\n")
    names, X, y = read(tmp_path)
    assert names == ["a", "b"]
    np.testing.assert_array_equal(X, [[1, 2], [3, 4], [5.5, 6], [7, 1008.5]])
    np.testing.assert_array_equal(y, [0, 1, 1, 0])


def test_categories_are_spelled_as_they_are_written(tmp_path):
    (tmp_path / "a.csv").write_text("size;y\n1,5;0\nlarge ;1\n1.000,5;1\n")
    names, X, _ = read(tmp_path / "a.csv", categorical=["size"])
    assert names == ["size=1,5", "size=1.000,5", "size=large"]
    np.testing.assert_array_equal(X, np.eye(3)[[0, 2, 1]])


def test_dropped_rows_are_counted_by_column(tmp_path, caplog):
    (tmp_path / "a.csv").write_text("a,b,y\n,2,0\n1,2,1\n1,3,\n1,1,0\n")
    with caplog.at_level(logging.WARNING):
        assert len(read(tmp_path / "a.csv", missing="drop")[1]) == 2
    assert "2 of 4 rows are left out, since values are missing: a (1), y (1)" in caplog.text


@pytest.mark.parametrize(
    ("amount", "expected"), [("1250,5", 1250.5), ("1.250,5", 1250.5), ("?", NAN)]
)
def test_dates_stay_dates_whatever_other_columns_have(tmp_path, amount, expected):
    (tmp_path / "1.csv").write_text("day;amount\n01.02.2023;12,5\n")
    (tmp_path / "2.csv").write_text(f"day;amount\n31.12.2024;{amount}\n")
    frame = read_frame(tmp_path).compute()
    assert frame["day"].dt.strftime("%Y-%m-%d").tolist() == ["2023-02-01", "2024-12-31"]
    np.testing.assert_array_equal(frame["amount"], [12.5, expected])


def test_text_stays_as_it_is_written_unless_all_of_it_is_numbers(tmp_path):
    rows = ["1.234,5;48.137;1.200", "2,5;48.1371;1.200-B", "7.000;48.22;x"]
    (tmp_path / "a.csv").write_text("\n".join(["price;latitude;article", *rows]))
    frame = read_frame(tmp_path / "a.csv").compute()
    assert frame["price"].tolist() == [1234.5, 2.5, 7000.0]
    assert frame["latitude"].tolist() == [48.137, 48.1371, 48.22]
    assert frame["article"].tolist() == ["1.200", "1.200-B", "x"]


def test_hours_with_a_leading_zero_are_numbers(tmp_path):
    (tmp_path / "a.csv").write_text("hour,n\n00,1\n07,2\n23,00\n")
    assert read_frame(tmp_path / "a.csv").compute().sum().tolist() == [30, 3]


def test_rows_with_too_many_fields_are_refused_also_for_one_column(tmp_path):
    (tmp_path / "a.csv").write_text("a,b\n" + "1,x\n" * 2_000 + "2,3,y\n")
    with pytest.raises(ValueError, match="Expected 2 columns"):
        read_frame(tmp_path / "a.csv")["a"].compute()


def test_only_the_columns_that_are_wanted_are_converted(tmp_path, monkeypatch):
    (tmp_path / "a.csv").write_text("a,b,c\nx,y,z\n")
    frame = read_frame(tmp_path / "a.csv")[["b"]]
    converted = []
    convert = csv_files.convert_column
    monkeypatch.setattr(
        csv_files,
        "convert_column",
        lambda column, wanted, label: converted.append(label) or convert(column, wanted, label),
    )
    assert frame.compute()["b"].tolist() == ["y"]
    assert converted == [f"column 'b' of {tmp_path / 'a.csv'}"]


def test_a_file_is_parsed_once_for_its_types_and_once_for_each_read(tmp_path, monkeypatch):
    n_parsed_rows = []
    parse = pyarrow.csv.read_csv

    def parse_and_count(*arguments):
        table = parse(*arguments)
        n_parsed_rows.append(len(table))
        return table

    monkeypatch.setattr(pyarrow.csv, "read_csv", parse_and_count)
    (tmp_path / "a.csv").write_text("a,b\n" + "1,x\n" * 1_000)
    frame = read_frame(tmp_path, partition_size="4 kB")
    assert sum(n_parsed_rows) == 1_000
    frame.compute()
    assert sum(n_parsed_rows) == 2_000
    read_frame(tmp_path, dtype={"a": int, "b": str}).compute()
    assert sum(n_parsed_rows) == 3_000


@pytest.mark.parametrize("are_words_first", [False, True])
def test_words_are_found_and_counted_wherever_they_are(tmp_path, are_words_first):
    words = ["closed"] * 5 + [f"closed {a}{b}" for a, b in product("abcdefghij", repeat=2)]
    numbers = [str(number) for number in range(1_000)]
    cells = words + numbers if are_words_first else numbers + words
    with pytest.warns(UserWarning, match="105 of 1,105 values are not numbers.* such as 'closed':"):
        assert read_column(tmp_path, cells).tolist() == cells


@pytest.mark.parametrize("cell", ["x", "x" * 200, "a\r\nb", "\N{NO-BREAK SPACE}x", "x "])
def test_the_blocks_of_the_parser_change_no_value(tmp_path, cell, monkeypatch):
    monkeypatch.setattr(csv_files, "_BLOCK_BYTES", 64)
    table = pd.DataFrame({"a": range(300), "b": cell})
    table.to_csv(tmp_path / "a.csv", index=False)
    assert read_frame(tmp_path).compute()["b"].tolist() == [cell.strip()] * 300


def test_the_name_of_a_folder_may_give_a_column(tmp_path):
    for year in (2023, 2024):
        folder = tmp_path / "orders" / f"year={year}"
        folder.mkdir(parents=True)
        (folder / "a.csv").write_text("amount,country\n1.5,NL\n2.5,DE\n")
    frame = read_frame(tmp_path / "orders").compute()
    assert frame["year"].astype(int).tolist() == [2023, 2023, 2024, 2024]
    assert frame["amount"].tolist() == [1.5, 2.5] * 2


def test_a_column_of_the_file_comes_before_that_of_its_folder(tmp_path):
    (tmp_path / "year=2023").mkdir()
    (tmp_path / "year=2023" / "a.csv").write_text("amount,year\n1.5,7\n")
    assert read_frame(tmp_path).compute().to_dict("list") == {"amount": [1.5], "year": [7]}


def read_column(folder, cells, **options):
    """Read a column of these cells, whose file has semicolons, beside a column of numbers."""
    (folder / "a.csv").write_text("\n".join(["x;n", *(f"{cell};1" for cell in cells)]) + "\n")
    return read_frame(folder / "a.csv", **options).compute()["x"]


@pytest.mark.slow(quick_cases=8)
@pytest.mark.parametrize(
    ("cells", "dtype", "values"),
    [
        (["1’234.5", "−2", "inf"], "float64", [1234.5, -2, np.inf]),
        (["1\u202f234,5", "7"], "float64", [1234.5, 7]),
        (["1.234.567", "5"], "int64", [1234567, 5]),
        (["12345678901234567", "", "2"], "Int64", [12345678901234567, pd.NA, 2]),
        (["TRUE", "False", "NA"], "boolean", [True, False, pd.NA]),
        (["5 Jan 2024", "31 Dec 2024"], "datetime64[us]", ["2024-01-05", "2024-12-31"]),
        (["Jan 5, 2024", ""], "datetime64[us]", ["2024-01-05", pd.NaT]),
        (["8/13/2024 2:05 PM", "?"], "datetime64[us]", ["2024-08-13 14:05", pd.NaT]),
        (["01067", "10115"], "str", ["01067", "10115"]),
        (["1e5", "1.10", "NA", "x", "y", "A"], "str", ["1e5", "1.10", "NA", "x", "y", "A"]),
        (["5 €", "1.234,50 €"], "str", ["5 €", "1.234,50 €"]),
        (["yes", "no"], "str", ["yes", "no"]),
    ],
)
def test_a_column_has_the_type_that_all_of_its_values_fit(tmp_path, cells, dtype, values):
    found = read_column(tmp_path, cells)
    expected = pd.Series(values, name="x", dtype=dtype)
    pd.testing.assert_series_equal(found, expected, check_dtype=dtype != "str")


@pytest.mark.slow(quick_cases=4)
@pytest.mark.parametrize(
    ("cells", "reason"),
    [
        (["1.5", "2", "closed"], r"1 of 3 values .* such as 'closed': pass na_values=\['closed'\]"),
        (["1,234", "5,678"], "comma in '1,234' may be .* pass decimal=',' or thousands=','"),
        (["1.5", "2,5", "3"], "some numbers are like '1.5' and others like '2,5'"),
        (["2024-03-01", "14.03.2024"], "some dates are like '2024-03-01' and others like '14.03"),
        (["14/03/2024", "03/14/2024"], "some dates are like '14/03/2024' and others like '03/14"),
        (["2024-03-01", "2024-03-02", "2024-02-30"], "1 of 3 dates do not exist"),
        (["2024-02-30", "2024-03-02", "2024-03-01"], "1 of 3 dates do not exist"),
        (["03/04/2024", "05/06/2024"], "day and month may be either way round.*to_datetime"),
        (["12345678901234567890", "1"], "20 digits"),
    ],
)
def test_text_that_is_nearly_numbers_or_dates_is_named_once(tmp_path, cells, reason):
    with pytest.warns(UserWarning, match=f"(?s)some columns stay text.*'x': .*{reason}") as caught:
        assert read_column(tmp_path, cells).tolist() == cells
    assert len(caught) == 1
    assert read_column(tmp_path, cells, dtype={"x": str}).tolist() == cells


@pytest.mark.slow(quick_cases=9)
@pytest.mark.parametrize(
    "content",
    [
        b"sep=;\r\na;b\r\n1;x\r\n2;y\r\n",
        b"a;b\r1;x\r2;y\r",
        "a;b\r1;x\r2;y\r".encode("utf-16"),
        "a;b\n1;x\n2;y\n".encode("utf-32"),
        b'\xef\xbb\xbf"a"\t"b"\n"1"\t"x"\n"2"\t"y"',
        b"\n\na|b|\n1|x|\n2|y|\n\n",
    ],
    ids=["line for Excel", "old Mac", "UTF-16 of a Mac", "UTF-32", "mark and quotes", "bars"],
)
@pytest.mark.parametrize("is_packed", [False, True])
@pytest.mark.parametrize("dtype", [None, str])
def test_files_of_other_programs_are_read_completely(tmp_path, content, is_packed, dtype):
    path = tmp_path / ("a.csv.gz" if is_packed else "a.csv")
    path.write_bytes(gzip.compress(content) if is_packed else content)
    found = read_frame(path, dtype=dtype).compute()
    assert found.astype({"a": int}).to_dict("list") == {"a": [1, 2], "b": ["x", "y"]}


@pytest.mark.parametrize("notes", ["Sales\n\n", "Sales;;\n;;\n", "# by Ann\n# for Bob\n"])
def test_lines_before_the_header_are_skipped_with_a_warning(tmp_path, notes):
    (tmp_path / "a.csv").write_text(f"{notes}city;2023;2024\nRome;1,5;2\nParis;3;4\n")
    with pytest.warns(UserWarning, match="lines before the names are left out: '(Sales|# by Ann)"):
        found = read_frame(tmp_path / "a.csv").compute()
    assert found.to_dict("list") == {"city": ["Rome", "Paris"], "2023": [1.5, 3], "2024": [2, 4]}


@pytest.mark.parametrize(
    "text", [",name,city\nr1,Ann,Rome\n", "name,city,\nAnn,Rome,x\n", "k;x\n1;Jan 5, 2024\n"]
)
def test_a_header_with_empty_names_is_not_taken_for_a_preamble(tmp_path, text):
    (tmp_path / "a.csv").write_text(text)
    assert len(read_frame(tmp_path / "a.csv")) == 1


def test_rows_that_would_be_lost_are_refused(tmp_path):
    (tmp_path / "a.csv").write_text('a,b\n1,"x\n2,y\n3,z\n')
    with pytest.raises(IngestError, match="quotation mark that nothing closes"):
        read_frame(tmp_path / "a.csv")
    with ZipFile(tmp_path / "b.csv.zip", "w") as archive:
        archive.writestr("1.csv", "a\n1\n")
        archive.writestr("2.csv", "a\n2\n")
    with pytest.raises(IngestError, match="has 2 files"):
        read_frame(tmp_path / "b.csv.zip")


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"sep": "::"}, "sep must be one character"),
        ({"decimal": "x"}, "decimal must be one of"),
        ({"decimal": ",", "thousands": ","}, "must differ"),
        ({"encoding": "utf-9"}, "unknown encoding"),
        ({"na_values": {"x": ["?"]}}, "na_values must be a list"),
        ({"dtype": {"x": "int8"}}, "'x' of .* cannot be int8: .*300"),
        ({"dtype": {"x": int}, "na_values": ["300"]}, "missing values, which int64 cannot hold"),
        ({"dtype": {"n": bool}}, "cannot be bool, since it has '1'"),
    ],
)
def test_options_that_do_not_fit_are_refused(tmp_path, options, message):
    with pytest.raises(IngestError, match=message):
        read_column(tmp_path, ["300", "1"], **options)


@pytest.mark.parametrize("marks", [["-1"], [-1], [-1.0]])
def test_numbers_may_stand_for_missing_values(tmp_path, marks):
    cells = ["-1" if isinstance(marks[0], int | str) else "-1.0", "2", "-3"]
    np.testing.assert_array_equal(read_column(tmp_path, cells, na_values=marks), [NAN, 2, -3])


def test_given_types_keep_all_digits_of_integers(tmp_path):
    cells = ["12345678901234567", "+5"]
    assert read_column(tmp_path, cells[:1], dtype=int).tolist() == [12345678901234567]
    assert read_column(tmp_path, cells[1:], dtype=int).tolist() == [5]


def test_the_months_of_a_year_have_one_schema(tmp_path):
    months = ["1;5;true;3.2.2024", "2;5,5;;14.2.2024", "A3;1.234,5;false;?"]
    for number, row in enumerate(months):
        (tmp_path / f"{number:02}").mkdir()
        (tmp_path / f"{number:02}" / "a.csv").write_text(f"id;amount;is_new;day\n{row}\n")
    found = read_frame(f"{tmp_path}/*/*.csv").compute()
    assert found["id"].tolist() == ["1", "2", "A3"]
    assert found["amount"].tolist() == [5, 5.5, 1234.5]
    assert found["is_new"].tolist() == [True, pd.NA, False]
    assert found["day"].dt.day.tolist()[:2] == [3, 14]


@pytest.mark.parametrize("name", ["B.CSV", "B.Csv.GZ", "b.csv.ZIP", "B.PARQUET"])
def test_suffixes_may_be_in_upper_case(tmp_path, name):
    table = pd.DataFrame({"x": [1, 2, 3]})
    write = table.to_parquet if name == "B.PARQUET" else table.to_csv
    for each in (name, f"a{name.lower()}"):
        write(tmp_path / each, index=False)
    assert read_frame(tmp_path)["x"].compute().tolist() == [1, 2, 3] * 2
    assert are_table_files(tmp_path / name)


@pytest.mark.parametrize("name", ["march.txt", "march.csv.1", "part-3", "day-2.xlsx"])
def test_files_of_a_folder_that_resemble_its_tables_are_not_left_out(tmp_path, name):
    for each in ("day-1.csv", "README.txt", "_SUCCESS", ".day-1.csv.crc", "plot.png"):
        (tmp_path / each).write_text("x,y\n1,2\n")
    (tmp_path / name).write_text("PK" if name.endswith("xlsx") else "x,y\n3,4\n")
    with pytest.raises(IngestError, match=f"left out, in {name}: ") as caught:
        read_frame(tmp_path)
    pattern = str(caught.value).split("'")[-2]
    assert read_frame(pattern)["x"].compute().tolist() == [1]
    (tmp_path / name).unlink()
    (tmp_path / "day-2.csv").write_text("x,y\n3,4\n")
    assert read_frame(tmp_path)["x"].compute().tolist() == [1, 3]


@pytest.mark.parametrize(
    "name", ["codebook.txt", "codebook.xlsx", "april.csv.bak", "_march.csv", "may.csv.tmp"]
)
def test_a_warning_names_other_files_of_a_folder_that_may_hold_rows(tmp_path, name):
    (tmp_path / "april.csv").write_text("x,y\n1,2\n")
    (tmp_path / name).write_text("x,y\n1,2\n" if ".csv" in name else "x is the width\n")
    with pytest.warns(UserWarning, match=f"not read: {name}. The"):
        assert len(read_frame(tmp_path)) == 1


def test_ranges_among_numbers_are_not_taken_for_missing_values(tmp_path):
    (tmp_path / "a.csv").write_text("x\n" + "1\n1\n2-10\n" * 20)
    assert read_frame(tmp_path / "a.csv")["x"].dtype == "string"
    (tmp_path / "a.csv").write_text("x\n" + "1\n" * 50 + "100+\n")
    with pytest.warns(UserWarning, match="write them as numbers"):
        read_frame(tmp_path / "a.csv")


def test_hexadecimal_ids_are_not_numbers_with_an_exponent(tmp_path):
    path = tmp_path / "ids.csv"
    path.write_text("id,x\n12e45678,1e5\n1234e567,1.23456e7\n123456e7,123456e-2\n")
    table = read_frame(path).compute()
    assert table["id"].tolist() == ["12e45678", "1234e567", "123456e7"]
    assert table["x"].tolist() == [1e5, 1.23456e7, 1234.56]


@pytest.mark.parametrize(("dtype", "largest"), [("uint8", 255), ("UInt64", 2**64 - 1)])
def test_columns_can_be_read_as_unsigned_integers(tmp_path, dtype, largest):
    path = tmp_path / "a.csv"
    path.write_text(f"id,change\n1,2\n{largest},-1\n")
    ids = read_frame(path, dtype={"id": dtype}).compute()["id"]
    assert ids.dtype == dtype
    assert ids.tolist() == [1, largest]
    with pytest.raises(IngestError, match=f"column 'change' of .* cannot be {dtype}"):
        read_frame(path, dtype={"id": dtype, "change": dtype}).compute()


@pytest.mark.parametrize(("dtype", "long_id"), [("int64", 2**53 + 1), ("uint64", 2**63 + 1)])
def test_long_integers_are_never_rounded(tmp_path, dtype, long_id):
    path = tmp_path / "a.csv"
    path.write_text(f"id\n+1\n{long_id}\n")
    assert read_frame(path, dtype=dtype).compute()["id"].tolist() == [1, long_id]
    path.write_text(f"id\n1.0\n{long_id}\n")
    with pytest.raises(IngestError, match=f"cannot be {dtype}, since it has '{long_id}'"):
        read_frame(path, dtype=dtype).compute()


def test_a_file_may_begin_and_end_with_a_quote(tmp_path):
    path = tmp_path / "a.csv"
    path.write_text('"item\nname",size\nbolt,12" x\nnut,"small"')
    assert read_frame(path).compute().to_numpy().tolist() == pd.read_csv(path).to_numpy().tolist()


@pytest.mark.parametrize("header", ["a,b,a,a", "a,a,a.1,b", "a.1,a,a,a"])
def test_repeated_names_are_numbered_as_by_pandas(tmp_path, header):
    path = tmp_path / "join.csv"
    path.write_text(f"{header}\n1,2,3,4\n5,6,7,8\n")
    assert read_frame(path).compute().to_dict() == pd.read_csv(path).to_dict()
