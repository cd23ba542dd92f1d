"""Translates a graph of expressions to one SELECT statement.

An expression that is used more than once becomes a column of a common table expression, and all
others are written in place. The first of these *stages* reads the raw columns and renames them, so
no later name can collide with one of the user's.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy as np

from dask_dml._export.expressions import Expression, Graph, InputKind, LookupTable, Nodes, Split
from dask_dml.errors import IncompatibleError


@dataclass(frozen=True)
class Dialect:
    """What differs between databases. In the templates, ``{0}`` is the value or column."""

    inputs: Mapping[InputKind, str]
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


# SQLite has no type for times, so a column holds ISO 8601 text or seconds since 1970. Its functions
# round to milliseconds, so we parse the fraction of the second separately.
_SQLITE_TIME = (
    "CASE WHEN TYPEOF({0}) <> 'text' THEN CAST({0} AS REAL) WHEN SUBSTR({0}, 20, 1) = '.' THEN "
    "STRFTIME('%s', SUBSTR({0}, 1, 19) || LTRIM(SUBSTR({0}, 20), '.0123456789')) + "
    "CAST(SUBSTR({0}, 20) AS REAL) ELSE CAST(STRFTIME('%s', {0}) AS REAL) END"
)
# PostgreSQL cannot cast a boolean to a float, and we do not know which columns are boolean. Every
# type can be cast to text, which is exact for floats if they are read back with the same precision.
_POSTGRESQL_NUMBER = (
    "NULLIF(CASE PG_TYPEOF({0}) WHEN 'boolean'::regtype THEN {0}::text::boolean::int WHEN "
    "'real'::regtype THEN {0}::text::real::float8 ELSE {0}::text::float8 END, 'NaN')"
)
DIALECTS = {
    "duckdb": Dialect(
        {
            "number": "NULLIF(CAST({0} AS DOUBLE), 'NaN')",
            "text": "CAST({0} AS TEXT)",
            "time": "EPOCH(CAST({0} AS TIMESTAMP))",
            "instant": "EPOCH_US(CAST({0} AS TIMESTAMPTZ)) / 1e6",
            "duration": "EPOCH({0})",
        },
        double="{0}",
        infinity="'inf'::DOUBLE",
        greatest="GREATEST",
        # DuckDB would plan a join for each IN, and its lists are three times slower than text.
        is_member="CONTAINS(',{1},', {0})",
        member="CONCAT(',', CAST({0} AS INTEGER), ',')",
        fence=" OFFSET 0",
        max_columns=math.inf,
    ),
    "postgresql": Dialect(
        {
            "number": _POSTGRESQL_NUMBER,
            "text": "{0}::text",
            "time": "DATE_PART('epoch', {0}::timestamp)",
            "instant": "DATE_PART('epoch', {0}::timestamptz)",
            "duration": "DATE_PART('epoch', {0})",
        },
        double="{0}::float8",
        infinity="'Infinity'::float8",
        greatest="GREATEST",
        is_member="{0} IN ({1})",
        member="{0}",
        fence=" OFFSET 0",
        max_columns=1_664,
        # PostgreSQL compiles a query whose estimated cost is high. For ours that can take minutes,
        # and pays off only at a thousand times more rows than it thinks. So we divide its estimate
        # of the rows by 1,000, with three limits that it cannot foresee, and restore it at the end
        # with one row that it takes for 1,000.
        first_stage="SELECT * FROM (" * 3 + "{0}" + ") AS t LIMIT (SELECT NULL::bigint)" * 3,
        last_stage="{0}, GENERATE_SERIES(1, (SELECT 1))",
    ),
    "sqlite": Dialect(
        {
            "number": "CAST({0} AS REAL)",
            "text": "CAST({0} AS TEXT)",
            "time": _SQLITE_TIME,
            "instant": _SQLITE_TIME,
            "duration": "CAST({0} AS REAL)",
        },
        double="{0}",
        infinity="9e999",
        greatest="MAX",
        is_member="{0} IN ({1})",
        member="{0}",
        fence=" LIMIT -1 OFFSET 0",
        max_columns=2_000,
    ),
}

# Databases take minutes and gigabytes to plan a query with more branches than this.
_MAX_BRANCHES = 100_000
# Parsers limit the depth of an expression, SQLite's most of all. An expression becomes a column
# when the cost of its deepest path reaches `_MAX_COST`. Adding to the left of a sum costs only 1.
_MAX_COST, _COST, _WIDE_COST = 200, 25, 100
# Sums and lists of arguments are split into groups of this size.
_GROUP = 50
_FLOAT32_LIMIT = 2.0**128 - 2.0**103  # Larger numbers round to infinity.
_OPERATORS = {"add": "+", "subtract": "-", "multiply": "*", "divide": "/"}
_FUNCTIONS = {"floor": "FLOOR", "absolute": "ABS", "asinh": "ASINH"}
# The SQL for these operations repeats their operands.
_REPEATING = ("tree", "lookup", "float32", "exp")


def to_sql(graph: Graph, dialect: str, table: Sequence[str], keep: Sequence[str]) -> str:
    """Return a query with the columns ``keep`` of ``table`` and the outputs of the model."""
    writer, expressions = _Writer(DIALECTS[dialect]), graph.topological_order()
    _check_size(expressions)
    roots = [*graph.predictions, *graph.probabilities]
    n_uses = Counter([*roots, *roots])
    for each in expressions:
        n_uses.update(each.operands * (1 + (each.operation in _REPEATING)))
    kept = [writer.define(_Sql(_read_column(name))) for name in keep]
    for each in expressions:
        if n_uses[each]:
            sql = writer.translate(each)
            is_column = n_uses[each] > 1 or sql.cost >= _MAX_COST or each.operation == "input"
            is_column &= each.operation != "constant"
            writer.done[each] = writer.define(sql) if is_column else sql
    results = [*kept, *(writer.done[each] for each in roots)]
    texts = [each.text for each in results]
    if graph.labels is not None:
        labels = enumerate(map(_write_label, graph.labels.tolist()))
        cases = " ".join(f"WHEN {k} THEN {label}" for k, label in labels)
        texts[len(keep)] = f"CASE {texts[len(keep)]} {cases} END"
    names = _name_outputs(graph, keep)
    selected = ",\n  ".join(f"{t} AS {_quote(n)}" for t, n in zip(texts, names, strict=True))
    stages = writer.write_stages(".".join(map(_quote, table)), results)
    source = DIALECTS[dialect].last_stage.format(f"dml_stage_{len(stages) - 1}")
    return f"WITH {', '.join(stages)}\nSELECT\n  {selected}\nFROM {source}\n"


def _check_size(expressions: Sequence[Expression]) -> None:
    n_branches = sum(len(each.parameter) // 2 for each in expressions if each.operation == "tree")
    if n_branches > _MAX_BRANCHES:
        raise IncompatibleError(
            f"its trees need {n_branches:,} branches in SQL, and a database can plan about "
            f"{_MAX_BRANCHES:,}: fit fewer trees, lower max_leaf_nodes, or export to ONNX"
        )


def _name_outputs(graph: Graph, keep: Sequence[str]) -> list[str]:
    names = [*keep, "prediction"]
    if graph.is_matrix:
        names[-1:] = [f"prediction_{k}" for k in range(len(graph.predictions))]
    if graph.labels is not None and graph.probabilities:
        names += [f"probability_{label}" for label in graph.labels.tolist()]
    n_named = Counter(map(str.lower, names))
    if repeated := [name for name in keep if n_named[name.lower()] > 1]:
        raise IncompatibleError(
            f"the result would have two columns {repeated[0]!r}: remove that name from keep"
        )
    read = [each.parameter.name for each in graph.inputs]
    if alike := [name for name, n in Counter(map(str.lower, read)).items() if n > 1]:
        raise IncompatibleError(
            f"the names of several columns differ from {alike[0]!r} only in case, which most "
            "databases ignore: rename them, and fit again"
        )
    return names


def _quote(text: str, mark: str = '"') -> str:
    if "\0" in text:
        raise IncompatibleError(f"SQL cannot hold the NUL character in {text!r}: remove it")
    return mark + text.replace(mark, 2 * mark) + mark


def _read_column(name: str) -> str:
    # Without the table's alias, SQLite would take the name of an absent column for a string.
    return f"raw.{_quote(name)}"


def _write_label(label: Any) -> str:
    return _quote(label, "'") if isinstance(label, str) else str(label).upper()


class _Sql(NamedTuple):
    """SQL for an expression, the first stage that can evaluate it, and the columns it reads."""

    text: str
    stage: int = 0
    columns: frozenset[str] = frozenset()
    cost: int = 0


class _Writer:
    """Collects the columns of the stages."""

    def __init__(self, dialect: Dialect) -> None:
        self.done: dict[Expression, _Sql] = {}
        self._dialect, self._columns = dialect, dict[str, _Sql]()
        self._derived: dict[_Sql, _Sql] = {}

    def define(self, sql: _Sql) -> _Sql:
        """Make an expression a column, and return a reference to that."""
        name = f"v{len(self._columns)}"
        self._columns[name] = sql
        return _Sql(name, sql.stage + 1, frozenset([name]))

    def write_stages(self, table: str, results: Sequence[_Sql]) -> list[str]:
        """Return the stages, each with only the columns that later ones need."""
        needed, stages = {name for each in results for name in each.columns}, list[str]()
        for stage in reversed(range(max(each.stage for each in results))):
            if len(needed) > self._dialect.max_columns:
                raise IncompatibleError(
                    f"it needs {len(needed):,} columns at once, and this database allows "
                    f"{self._dialect.max_columns:,}: use fewer features, DuckDB or ONNX"
                )
            wanted = {name: sql for name, sql in self._columns.items() if name in needed}
            own = {name: sql for name, sql in wanted.items() if sql.stage == stage}
            passed = ", ".join(name for name in wanted if name not in own)
            lines = [passed] * bool(passed) + [f"{sql.text} AS {name}" for name, sql in own.items()]
            source = f"dml_stage_{stage - 1}" if stage else f"{table} AS raw"
            selected = ",\n  ".join(lines)
            query = f"SELECT\n  {selected}\nFROM {source}{self._dialect.fence}"
            query = query if stage else self._dialect.first_stage.format(query)
            stages.append(f"dml_stage_{stage} AS ({query})")
            needed = (needed - own.keys()).union(*(sql.columns for sql in own.values()))
        return stages[::-1]

    def translate(self, expression: Expression) -> _Sql:
        """Return the SQL for an expression whose operands are done."""
        operands, operation = (
            [self.done[each] for each in expression.operands],
            expression.operation,
        )
        parameter = expression.parameter
        if operation == "lookup" and (trimmed := _without_padding(parameter)):
            operands, parameter = [self._derive("TRIM({0})", operands[0])], trimmed
        elif operation == "tree":
            splits = (node for node in parameter if isinstance(node, Split))
            for j in {split.operand for split in splits if isinstance(split.test, tuple)}:
                operands[j] = self._derive(self._dialect.member, operands[j])
        texts = [each.text for each in operands]
        own_cost = _WIDE_COST if operation in ("tree", "dot", "maximum") else _COST
        costs = [each.cost + own_cost for each in operands]
        if operation == "add" and operands[0].cost and expression.operands[0].operation == "add":
            # Sums are evaluated from the left anyway, so these parentheses are not needed.
            texts[0], costs[0] = texts[0][1:-1], operands[0].cost + 1
        return _Sql(
            self._write(operation, texts, parameter),
            max((each.stage for each in operands), default=0),
            frozenset[str]().union(*(each.columns for each in operands)),
            max(costs, default=0),
        )

    def _derive(self, template: str, x: _Sql) -> _Sql:
        """Return a column with a function of x, which many branches can then share."""
        sql = x._replace(text=template.format(x.text))
        if sql not in self._derived:
            self._derived[sql] = x if sql == x else self.define(sql)
        return self._derived[sql]

    def _write(self, operation: str, x: Sequence[str], parameter: Any) -> str:
        match operation:
            case "input":
                return self._dialect.inputs[parameter.kind].format(_read_column(parameter.name))
            case "constant":
                return self._double(parameter)
            case "exp":  # PostgreSQL would raise an error on underflow and overflow.
                limits = (
                    f"WHEN {x[0]} < -700 THEN 0 WHEN {x[0]} > 709.782 THEN {self._dialect.infinity}"
                )
                return f"CASE {limits} ELSE EXP({x[0]}) END"
            case "float32":
                # Veltkamp's splitting rounds to 24 bits. A cast would fail on overflow, and SQLite
                # has no float32.
                shifted = f"{x[0]} * {2**29 + 1}"
                rounded = f"THEN {shifted} - ({shifted} - {x[0]})"
                overflowed = f"ELSE {x[0]} * {self._dialect.infinity}"
                return f"CASE WHEN ABS({x[0]}) < {_FLOAT32_LIMIT} {rounded} {overflowed} END"
            case "if_less":
                return f"CASE WHEN {x[0]} < {x[1]} THEN {x[2]} ELSE {x[3]} END"
            case "if_missing":
                return f"CASE WHEN {x[0]} IS NULL THEN {x[1]} ELSE {x[2]} END"
            case "equals":
                is_equal = f"{x[0]} = {self._literal(parameter)}"
                return f"CASE WHEN {is_equal} THEN 1 ELSE {self._double(0.0)} END"
            case "lookup":
                return self._lookup(x[0], parameter)
            case "tree":
                return self._tree(x, parameter, _count_nesting(parameter), 0)
            case "dot":
                pairs = zip(x, parameter, strict=True)
                terms = [t if w == 1.0 else f"{t} * {self._literal(w)}" for t, w in pairs]
                return _group(terms, "({})", " + ")
            case "maximum":
                return _group(x, f"{self._dialect.greatest}({{}})", ", ")
            case "index_of":
                cases = " ".join(f"WHEN {each} THEN {k}" for k, each in enumerate(x[1:]))
                return f"CASE {x[0]} {cases} END"
            case _ if operation in _FUNCTIONS:
                return f"{_FUNCTIONS[operation]}({x[0]})"
            case _:
                return f"({x[0]} {_OPERATORS[operation]} {x[1]})"

    def _literal(self, value: float | str) -> str:
        if isinstance(value, str):
            return _quote(value, "'")
        if not math.isfinite(value):
            return "NULL" if math.isnan(value) else "-" * (value < 0) + self._dialect.infinity
        # Without an exponent, DuckDB would read a decimal, and SQLite an integer.
        text = repr(float(value)).removesuffix(".0")
        return text if "e" in text else f"{text}e0"

    def _double(self, value: float) -> str:
        """Return a literal that makes the expression around it a float64, even if it is NULL."""
        literal = self._literal(value)
        return literal if math.isinf(value) else self._dialect.double.format(literal)

    def _lookup(self, x: str, table: LookupTable) -> str:
        pairs = [map(self._literal, pair) for pair in table.known.items()]
        cases = "".join(" WHEN {} THEN {}".format(*pair) for pair in pairs)
        known = self._double(table.other)
        known = f"CASE {x}{cases} ELSE {known} END" if cases else known
        if table.missing == table.other:
            return known
        return f"CASE WHEN {x} IS NULL THEN {self._literal(table.missing)} ELSE {known} END"

    def _tree(self, operands: Sequence[str], nodes: Nodes, nesting: Sequence[int], at: int) -> str:
        """Write a subtree. The deeper child continues the same CASE, which limits the nesting."""
        cases = []
        while isinstance(split := nodes[at], Split):
            is_left = nesting[split.left] <= nesting[split.right]
            inner, at = (split.left, split.right) if is_left else (split.right, split.left)
            if isinstance(child := nodes[inner], Split):
                result = self._tree(operands, nodes, nesting, inner)
            else:
                result = self._literal(child)
            cases.append(
                f"WHEN {self._test(operands[split.operand], split, is_left)} THEN {result}"
            )
        last = self._double(split)
        return f"CASE {' '.join(cases)} ELSE {last} END" if cases else last

    def _test(self, x: str, split: Split, is_left: bool) -> str:
        """Return the condition under which a row goes to the left child, or to the right one."""
        if isinstance(split.test, tuple):  # Here x is a bin, which is never missing.
            members = ",".join(map(str, split.test))
            return "NOT " * (not is_left) + self._dialect.is_member.format(x, members)
        test = f"{x} {'<=' if is_left else '>'} {self._literal(split.test)}"
        return f"{test} OR {x} IS NULL" if split.is_missing_left == is_left else test


def _without_padding(table: LookupTable) -> LookupTable | None:
    """If a table of text ignores the spaces around its keys, return it with only the plain keys."""
    known = table.known
    plain = {key: v for key, v in known.items() if isinstance(key, str) and key == key.strip(" ")}
    pairs = [(key, key.strip(" ")) for key in known] if plain else []
    pairs += [(key, f"{key} ") for key in plain]
    values = [[known.get(key, table.other) for key in side] for side in zip(*pairs, strict=True)]
    is_same = bool(pairs) and np.array_equal(values[0], values[1], equal_nan=True)
    return table._replace(known=plain) if is_same else None


def _count_nesting(nodes: Nodes) -> list[int]:
    """For each node, count how deeply its CASEs nest; at most log2 of its number of leaves."""
    nesting = [0] * len(nodes)
    for at, node in reversed([*enumerate(nodes)]):
        if isinstance(node, Split):
            low, high = sorted((nesting[node.left], nesting[node.right]))
            nesting[at] = max(low + 1, high)
    return nesting


def _group(items: Sequence[str], template: str, separator: str) -> str:
    """Join items with an associative operation, at most `_GROUP` at a time."""
    while True:
        groups = (items[first : first + _GROUP] for first in range(0, len(items), _GROUP))
        items = [template.format(separator.join(g)) if len(g) > 1 else f"({g[0]})" for g in groups]
        if len(items) == 1:
            return items[0]
