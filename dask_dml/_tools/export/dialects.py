"""What differs between databases, above all how they read a raw column.

A query knows neither the types of its columns nor the settings of the session that runs it, and
its results must depend on neither. So it never leaves time zones, date formats or collations to the
database.

A *reading* is a template for something that is derived from one column. It refers either to the
column as ``{raw}``, or to other readings by their names. The translation asks for these:

- ``number``, ``text``, ``time``, ``instant``, ``duration``: the value of each `InputKind`.
- ``has_zone``: 1 if a time is absolute, and 0 if it is a local time.
- ``trimmed``: the text without `WHITESPACE` around it.
- ``number_category``, ``time_category``, ``duration_category``: the `CategoryValue` of each kind,
  or NULL if the column holds something else.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass

from dask_dml.errors import IncompatibleError

WHITESPACE = " \t\n\r\N{NO-BREAK SPACE}"


@dataclass(frozen=True, kw_only=True)
class Dialect:
    """The SQL of one database. In all templates but the readings, ``{0}`` is a value or column."""

    readings: Mapping[str, str]
    quote_text: Callable[[str], str]
    write_float: Callable[[float], str] = repr
    fold_name: Callable[[str], object]  # gives equal results for names that the database confuses
    bytewise: str  # makes a comparison of text ignore all collations
    double: str  # gives a literal the type float64
    infinity: str
    greatest: str
    # How a split tests whether a bin is in the list ``{1}``, and the form that the bin needs.
    is_member: str
    member: str
    fence: str  # keeps the planner from copying a stage's expressions to each of their uses
    max_columns: float
    first_stage: str = "{0}"  # wraps the query of the first stage
    last_stage: str = "{0}"  # wraps the name of the last stage


def quote_name(name: str) -> str:
    """Return the SQL for the name of a table or column."""
    return _quote(name, '"')


def _quote_text(text: str) -> str:
    return _quote(text, "'")


def _quote(text: str, mark: str) -> str:
    if "\0" in text:
        raise IncompatibleError(f"SQL cannot hold the NUL character in {text!r}: remove it")
    return mark + text.replace(mark, 2 * mark) + mark


# -- readings that all databases share ------------------------------------------------------------


def _iso_field(start: int, length: int) -> str:
    return f"CAST(SUBSTR({{iso}}, {start}, {length}) AS INTEGER)"


# Databases accept different parts of ISO 8601, and raise errors or guess at the rest. So text is
# padded to the form "2024-03-05T10:15:00.000000+0200", whose fields have fixed positions.
_ISO_PATTERN = "9999-99-99[T ]99:[0-5]9:[0-5]9.999999[-+]99[0-5]9".replace("9", "[0-9]")
_YEAR = _iso_field(1, 4)
_MONTH = _iso_field(6, 2)
_DAY = _iso_field(9, 2)
_HOUR = _iso_field(12, 2)
_CLOCK_S = f"{_HOUR} * 3600 + {_iso_field(15, 2)} * 60 + {_iso_field(18, 2)}"
_FRACTION_S = f"{_iso_field(21, 6)} / 1e6"
_OFFSET_HOURS = _iso_field(28, 2)
_OFFSET_S = (
    f"({_OFFSET_HOURS} * 3600 + {_iso_field(30, 2)} * 60) * "
    "CASE SUBSTR({iso}, 27, 1) WHEN '-' THEN -1 ELSE 1 END"
)
_LOCAL_LENGTH = "LENGTH({time_text}) - LENGTH({zone_text})"
# A dialect adds ``typed_time`` and ``is_typed_instant`` for columns with a type for times, and
# ``time_text`` for all others. ``iso`` is ``padded_iso`` if that matches the pattern, and
# ``midnight`` is the start of its day, or NULL if there is no such day.
_SHARED_READINGS = {
    "zone_text": "LTRIM(SUBSTR({time_text}, 12), '0123456789:.')",
    "padded_iso": (
        f"SUBSTR(SUBSTR({{time_text}}, 1, {_LOCAL_LENGTH}) || "
        f"SUBSTR('YYYY-MM-DDT00:00:00.000000', {_LOCAL_LENGTH} + 1), 1, 26) || "
        "CASE WHEN LTRIM({zone_text}) IN ('', 'Z', 'UTC') THEN '+0000' "
        "WHEN LENGTH(LTRIM({zone_text})) = 3 THEN LTRIM({zone_text}) || '00' "
        "ELSE REPLACE(LTRIM({zone_text}), ':', '') END"
    ),
    "time": (
        f"CASE WHEN {_HOUR} < 24 AND {_OFFSET_HOURS} < 24 "
        f"THEN {{midnight}} + {_CLOCK_S} - {_OFFSET_S} + {_FRACTION_S} ELSE {{typed_time}} END"
    ),
    "instant": "{time}",
    "has_zone": "CASE WHEN {is_typed_instant} OR {zone_text} <> '' THEN 1 ELSE 0 END",
    "time_category": "FLOOR({time} * 1e6 + 0.5)",
}
_WHITESPACE_SQL = " || ".join(f"CHR({ord(character)})" for character in WHITESPACE)
# This is what `plain_name` takes for a number, but too short to overflow.
_NUMBER_PATTERN = (
    "^[-+]?([0-9]{{1,99}}([.][0-9]{{0,99}})?|[.][0-9]{{1,99}})([eE][-+]?[0-9][0-9]?)?$"
)


# -- DuckDB ---------------------------------------------------------------------------------------

# Nanoseconds are read as text, because a cast would round them where Python truncates.
_DUCKDB_HAS_TEXT = "TYPEOF({raw}) SIMILAR TO '(?s)(VARCHAR|ENUM|TIMESTAMP_NS).*'"
_DUCKDB_HAS_ZONE = "TYPEOF({raw}) SIMILAR TO 'TIMESTAMP(TZ.*| WITH TIME ZONE)'"
_DUCKDB_READINGS = {
    "number": (
        "CASE WHEN TYPEOF({raw}) NOT LIKE 'VARCHAR%' OR CAST({raw} AS TEXT) <> '' "
        "THEN NULLIF(CAST({raw} AS DOUBLE), 'NaN') END"
    ),
    "text": (
        "CASE WHEN TYPEOF({raw}) NOT IN ('FLOAT', 'DOUBLE') OR NOT ISNAN(TRY_CAST({raw} AS DOUBLE))"
        " THEN CAST({raw} AS TEXT) END"
    ),
    "duration": "EPOCH({raw})",
    "trimmed": f"TRIM({{text}}, {_WHITESPACE_SQL})",
    "is_typed_instant": _DUCKDB_HAS_ZONE,
    "typed_time": (
        f"CASE WHEN {_DUCKDB_HAS_ZONE} THEN EPOCH_US(CAST({{raw}} AS TIMESTAMPTZ)) / 1e6 "
        f"WHEN NOT {_DUCKDB_HAS_TEXT} THEN EPOCH_US(CAST({{raw}} AS TIMESTAMP)) / 1e6 END"
    ),
    "time_text": (
        f"CASE WHEN {_DUCKDB_HAS_TEXT} THEN TRIM(CAST({{raw}} AS TEXT), {_WHITESPACE_SQL}) END"
    ),
    "iso": f"CASE WHEN {{padded_iso}} SIMILAR TO '{_ISO_PATTERN}' THEN {{padded_iso}} END",
    "midnight": "EPOCH(TRY_CAST(SUBSTR({iso}, 1, 10) AS DATE))",
    "number_category": (
        f"CASE WHEN REGEXP_MATCHES({{trimmed}}, '{_NUMBER_PATTERN}') "
        "THEN TRY_CAST({trimmed} AS DOUBLE) END"
    ),
    "duration_category": (
        "CASE WHEN TYPEOF({raw}) = 'INTERVAL' THEN EPOCH_US(TRY_CAST({raw} AS INTERVAL)) END"
    ),
}
_DUCKDB = Dialect(
    readings=_SHARED_READINGS | _DUCKDB_READINGS,
    quote_text=_quote_text,
    fold_name=str.lower,
    bytewise="{0} COLLATE C",
    double="{0}",
    infinity="'inf'::DOUBLE",
    greatest="GREATEST",
    # DuckDB would plan a join for each IN, and its lists are three times slower than text.
    is_member="CONTAINS(',{1},', {0})",
    member="CONCAT(',', CAST({0} AS INTEGER), ',')",
    fence=" OFFSET 0",
    max_columns=math.inf,
)


# -- PostgreSQL -----------------------------------------------------------------------------------

_POSTGRESQL_NAME_BYTES = 63
_POSTGRESQL_TYPE = "PG_TYPEOF(COALESCE({raw}, NULL))"  # COALESCE turns a domain into its base type.
_POSTGRESQL_HAS_ZONE = f"{_POSTGRESQL_TYPE} = 'timestamptz'::regtype"
_POSTGRESQL_IS_LOCAL = f"{_POSTGRESQL_TYPE} IN ('timestamp'::regtype, 'date'::regtype)"
_POSTGRESQL_IS_NAN = (
    f"{_POSTGRESQL_TYPE} IN ('real'::regtype, 'float8'::regtype, 'numeric'::regtype) "
    "AND {raw}::text = 'NaN'"
)
# Unlike a cast, this raises no error for 30 February.
_POSTGRESQL_DATE = f"DATE '0001-01-01' + MAKE_INTERVAL({_YEAR} - 1, {_MONTH} - 1, 0, {_DAY} - 1)"
_POSTGRESQL_READINGS = {
    # A boolean cannot be cast to a float, and we do not know which columns are boolean. Every type
    # can be cast to text, which is exact for floats if they are read back with the same precision.
    "number": (
        f"NULLIF(CASE {_POSTGRESQL_TYPE} WHEN 'boolean'::regtype THEN {{raw}}::text::boolean::int "
        "WHEN 'real'::regtype THEN {raw}::text::real::float8 "
        "ELSE NULLIF({raw}::text, '')::float8 END, 'NaN')"
    ),
    # CONCAT gives what a client reads, whereas a cast would strip the padding of a char(n).
    "text": (
        f"CASE WHEN {{raw}} IS NULL OR {_POSTGRESQL_IS_NAN} THEN NULL "
        f"WHEN {_POSTGRESQL_TYPE} = 'boolean'::regtype THEN {{raw}}::text "
        'ELSE CONCAT({raw}) END COLLATE "C"'
    ),
    "duration": "DATE_PART('epoch', {raw})",
    "trimmed": f"BTRIM({{text}}, {_WHITESPACE_SQL})",
    "is_typed_instant": _POSTGRESQL_HAS_ZONE,
    "typed_time": (
        f"CASE WHEN {_POSTGRESQL_HAS_ZONE} THEN DATE_PART('epoch', {{raw}}::timestamptz) "
        f"WHEN {_POSTGRESQL_IS_LOCAL} THEN DATE_PART('epoch', {{raw}}::timestamp) END"
    ),
    "time_text": (
        f"CASE WHEN NOT ({_POSTGRESQL_HAS_ZONE} OR {_POSTGRESQL_IS_LOCAL}) "
        f'THEN BTRIM({{raw}}::text, {_WHITESPACE_SQL}) END COLLATE "C"'
    ),
    "iso": f"CASE WHEN {{padded_iso}} SIMILAR TO '{_ISO_PATTERN}' THEN {{padded_iso}} END",
    "midnight": (
        f"CASE WHEN DATE_PART('month', {_POSTGRESQL_DATE}) = {_MONTH} "
        f"THEN DATE_PART('epoch', {_POSTGRESQL_DATE}) END"
    ),
    "number_category": f"CASE WHEN {{trimmed}} ~ '{_NUMBER_PATTERN}' THEN {{trimmed}}::float8 END",
    "duration_category": (
        f"CASE WHEN {_POSTGRESQL_TYPE} = 'interval'::regtype "
        "THEN ROUND(DATE_PART('epoch', {raw}::text::interval) * 1e6) END"
    ),
}
# Some servers round floats when they become text. This restores the default for one transaction.
_WITH_EXACT_FLOATS = (
    "WHERE (SELECT CASE WHEN CURRENT_SETTING('extra_float_digits')::int > 0 THEN TRUE "
    "ELSE SET_CONFIG('extra_float_digits', '1', TRUE) = '1' END)"
)


def _quote_postgresql_text(text: str) -> str:
    """Quote text so that `standard_conforming_strings` does not matter."""
    quoted = _quote_text(text)
    return "E" + quoted.replace("\\", "\\\\") if "\\" in text else quoted


_POSTGRESQL = Dialect(
    readings=_SHARED_READINGS | _POSTGRESQL_READINGS,
    quote_text=_quote_postgresql_text,
    fold_name=lambda name: name.encode()[:_POSTGRESQL_NAME_BYTES].decode(errors="ignore"),
    bytewise="{0}",  # The readings have set the collation, since regular expressions need it too.
    double="{0}::float8",
    infinity="'Infinity'::float8",
    greatest="GREATEST",
    is_member="{0} IN ({1})",
    member="{0}",
    fence=" OFFSET 0",
    max_columns=1_664,
    # PostgreSQL compiles a query whose estimated cost is high. For ours that can take minutes, and
    # pays off only at a thousand times more rows than it thinks. So we divide its estimate of the
    # rows by 1,000, with three limits that it cannot foresee, and restore it at the end with one
    # row that it takes for 1,000.
    first_stage="SELECT * FROM (" * 3 + "{0}" + ") AS t LIMIT (SELECT NULL::bigint)" * 3,
    last_stage=f"{{0}}, GENERATE_SERIES(1, (SELECT 1))\n{_WITH_EXACT_FLOATS}",
)


# -- SQLite ---------------------------------------------------------------------------------------

_SQLITE_WHITESPACE = _WHITESPACE_SQL.replace("CHR", "CHAR")
# Any column may hold text, and a cast alone would read "" or "NA" as 0.
_SQLITE_NUMBER = "CASE WHEN CAST({raw} AS NUMERIC) = {raw} THEN CAST({raw} AS REAL) END"
_SQLITE_READINGS = {
    "number": (
        f"COALESCE({_SQLITE_NUMBER}, CASE LOWER({{raw}}) WHEN 'true' THEN 1e0 WHEN 'false' THEN 0e0"
        " END)"
    ),
    "text": "CAST({raw} AS TEXT)",
    "duration": _SQLITE_NUMBER,
    "trimmed": f"TRIM({{text}}, {_SQLITE_WHITESPACE})",
    # There is no type for times, so numbers stand in for one, as seconds since 1970.
    "is_typed_instant": "TYPEOF({raw}) <> 'text'",
    "typed_time": "CASE WHEN TYPEOF({raw}) <> 'text' THEN CAST({raw} AS REAL) END",
    "time_text": f"CASE WHEN TYPEOF({{raw}}) = 'text' THEN TRIM({{raw}}, {_SQLITE_WHITESPACE}) END",
    "iso": f"CASE WHEN {{padded_iso}} GLOB '{_ISO_PATTERN}' THEN {{padded_iso}} END",
    "midnight": (
        "CASE WHEN DATE(SUBSTR({iso}, 1, 10), '+0 days') = SUBSTR({iso}, 1, 10) "
        "THEN CAST(STRFTIME('%s', SUBSTR({iso}, 1, 10)) AS REAL) END"
    ),
    "number_category": _SQLITE_NUMBER,
    "duration_category": "ROUND({duration} * 1e6)",
}
_SQLITE = Dialect(
    readings=_SHARED_READINGS | _SQLITE_READINGS,
    quote_text=_quote_text,
    write_float="{:.17g}".format,  # With fewer digits, SQLite sometimes gets the last bit wrong.
    fold_name=str.lower,
    bytewise="{0} COLLATE BINARY",
    double="{0}",
    infinity="9e999",
    greatest="MAX",
    is_member="{0} IN ({1})",
    member="{0}",
    fence=" LIMIT -1 OFFSET 0",
    max_columns=2_000,
)

DIALECTS = {"duckdb": _DUCKDB, "postgresql": _POSTGRESQL, "sqlite": _SQLITE}
