"""Translates a graph of expressions to one SELECT statement.

An expression that is used more than once becomes a column of a common table expression, and all
others are written in place. The first of these *stages* reads the raw columns and renames them, so
no later name can collide with one of the user's.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Collection, Mapping, Sequence
from string import Formatter
from typing import Any, NamedTuple

from dask_dml._tools.export.dialects import WHITESPACE, Dialect, quote_name
from dask_dml._tools.export.expressions import (
    CategoryValue,
    Expression,
    Graph,
    LookupTable,
    Nodes,
    SplitNode,
)
from dask_dml._tools.export.spellings import read_number_value
from dask_dml._utils.batches import iter_batches
from dask_dml._utils.objects import join_reprs
from dask_dml.errors import IncompatibleError

# Databases take minutes and gigabytes to plan a query with more branches than this.
_MAX_BRANCHES = 100_000
# Parsers limit the depth of an expression, SQLite's most of all. An expression becomes a column
# when the cost of its deepest path reaches `_MAX_COST`. Adding to the left of a sum costs only 1.
_MAX_COST = 200
_COST = 25
_WIDE_COST = 100
# Sums and lists of arguments are split into groups of this size.
_GROUP = 50
_FLOAT32_LIMIT = 2.0**128 - 2.0**103  # Larger numbers round to infinity.
_OPERATORS = {"add": "+", "subtract": "-", "multiply": "*", "divide": "/"}
_FUNCTIONS = {"floor": "FLOOR", "absolute": "ABS", "asinh": "ASINH", "log": "LN"}
# The SQL for these operations repeats their operands.
_REPEATING = ("tree", "lookup", "float32", "exp")


def to_sql(graph: Graph, dialect: Dialect, table: Sequence[str], keep: Sequence[str]) -> str:
    """Return a query with the columns ``keep`` of ``table`` and the outputs of the model."""
    writer = _SqlWriter(dialect)
    expressions = graph.topological_order()
    _check_size(expressions)
    roots = [*graph.outputs.predictions, *graph.outputs.probabilities]
    kept = [writer.define(_Sql(_read_column(name))) for name in keep]
    outputs = writer.translate_all(expressions, roots)
    results = kept + outputs

    output_texts = [output.text for output in outputs]
    if graph.outputs.labels is not None:
        labels = graph.outputs.labels.tolist()
        output_texts[0] = _write_label_lookup(output_texts[0], labels, dialect)
    texts = [column.text for column in kept] + output_texts
    names = _name_outputs(graph, keep, dialect)
    _check_input_names(graph)
    selected = ",\n  ".join(
        f"{text} AS {quote_name(name)}" for text, name in zip(texts, names, strict=True)
    )

    stages = writer.write_stages(".".join(map(quote_name, table)), results)
    source = dialect.last_stage.format(f"dml_stage_{len(stages) - 1}")
    return f"WITH {', '.join(stages)}\nSELECT\n  {selected}\nFROM {source}\n"


def _count_uses(
    expressions: Sequence[Expression], roots: Sequence[Expression]
) -> Counter[Expression]:
    """Count the uses of each expression in the SQL. One with several uses gets its own column.

    The ``roots`` always need a column, so they count twice. So do the operands of an operation
    whose SQL repeats them.
    """
    n_uses = Counter([*roots, *roots])
    for expression in expressions:
        n_repeats = 2 if expression.operation in _REPEATING else 1
        n_uses.update(expression.operands * n_repeats)
    return n_uses


def _check_size(expressions: Sequence[Expression]) -> None:
    trees = [expression.parameter for expression in expressions if expression.operation == "tree"]
    n_branches = sum(len(nodes) // 2 for nodes in trees)  # n splits make 2 * n + 1 nodes
    if n_branches > _MAX_BRANCHES:
        raise IncompatibleError(
            f"its trees need {n_branches:,} branches in SQL, and a database can plan about "
            f"{_MAX_BRANCHES:,}: fit fewer trees, lower max_leaf_nodes, or export to ONNX"
        )


def _name_outputs(graph: Graph, keep: Sequence[str], dialect: Dialect) -> list[str]:
    """Return the names of the result's columns, and raise if the database would confuse any."""
    names = list(keep)
    if graph.outputs.is_matrix:
        names += [f"prediction_{k}" for k in range(len(graph.outputs.predictions))]
    else:
        names.append("prediction")
    if graph.outputs.labels is not None and graph.outputs.probabilities:
        names += [f"probability_{label}" for label in graph.outputs.labels.tolist()]
    n_named = Counter(map(dialect.fold_name, names))
    if repeated := [name for name in keep if n_named[dialect.fold_name(name)] > 1]:
        raise IncompatibleError(
            f"the result would have two columns {repeated[0]!r}: remove that name from keep"
        )
    if confused := [name for name in names if n_named[dialect.fold_name(name)] > 1]:
        raise IncompatibleError(
            f"this database cannot tell the columns {join_reprs(confused)} apart: "
            "rename or merge these classes and fit again, or export to ONNX"
        )
    return names


def _check_input_names(graph: Graph) -> None:
    counts = Counter(name.lower() for name in graph.input_names)
    if alike := [name for name, count in counts.items() if count > 1]:
        raise IncompatibleError(
            f"the names of several columns differ from {alike[0]!r} only in case, which most "
            "databases ignore: rename them, and fit again"
        )


def _read_column(name: str) -> str:
    # Without the table's alias, SQLite would take the name of an absent column for a string.
    return f"raw.{quote_name(name)}"


def _write_label_lookup(index: str, labels: Sequence[object], dialect: Dialect) -> str:
    """Write the SQL for ``labels[index]``."""
    cases = [f"WHEN {k} THEN {_write_label(label, dialect)}" for k, label in enumerate(labels)]
    return f"CASE {index} {' '.join(cases)} END"


def _write_label(label: object, dialect: Dialect) -> str:
    """Write a class label as quoted text, a number, TRUE or FALSE."""
    return dialect.quote_text(label) if isinstance(label, str) else str(label).upper()


class _Sql(NamedTuple):
    """SQL for an expression, the first stage that can evaluate it, and the columns it reads."""

    text: str
    stage: int = 0
    columns: frozenset[str] = frozenset()
    cost: int = 0


def _combine(text: str, parts: Collection[_Sql], cost: int = 0) -> _Sql:
    """Wrap the SQL ``text`` of an expression that is built from the subexpressions ``parts``.

    For example, "(v1 + v2)" has the parts "v1" and "v2". It reads all the columns that they read,
    and can be evaluated only from the stage of the query in which all of them are available.
    """
    stage = max((part.stage for part in parts), default=0)
    columns = frozenset[str]().union(*(part.columns for part in parts))
    return _Sql(text, stage, columns, cost)


class _SqlWriter:
    """Collects the columns of the stages."""

    def __init__(self, dialect: Dialect) -> None:
        self._translated: dict[Expression, _Sql] = {}
        self._dialect = dialect
        self._columns: dict[str, _Sql] = {}  # the definitions of intermediate columns, by name
        self._derived: dict[_Sql, _Sql] = {}  # the results of `_derive` so far

    def define(self, sql: _Sql) -> _Sql:
        """Make an expression a column, and return a reference to that."""
        name = f"v{len(self._columns)}"
        self._columns[name] = sql
        return _Sql(name, sql.stage + 1, frozenset([name]))

    def write_stages(self, table: str, results: Sequence[_Sql]) -> list[str]:
        """Return the stages, each with only the columns that later ones need."""
        needed_names = {name for result in results for name in result.columns}
        stages: list[str] = []
        for stage in reversed(range(max(result.stage for result in results))):
            if len(needed_names) > self._dialect.max_columns:
                raise IncompatibleError(
                    f"it needs {len(needed_names):,} columns at once, and this database allows "
                    f"{self._dialect.max_columns:,}: use fewer features, DuckDB or ONNX"
                )
            selected = {name: sql for name, sql in self._columns.items() if name in needed_names}
            computed = {name: sql for name, sql in selected.items() if sql.stage == stage}
            passed_on = [name for name in selected if name not in computed]
            stages.append(self._write_stage(stage, table, passed_on, computed))

            # The stage before this one must provide what it passes on, and what it reads.
            needed_names = set(passed_on)
            for sql in computed.values():
                needed_names |= sql.columns
        return stages[::-1]

    def _write_stage(
        self, stage: int, table: str, passed_on: Sequence[str], computed: Mapping[str, _Sql]
    ) -> str:
        """Write one query of the WITH clause, which reads the previous stage or else ``table``.

        It copies the columns ``passed_on``, and adds the ``computed`` ones.
        """
        lines = [", ".join(passed_on)] if passed_on else []
        lines += [f"{sql.text} AS {name}" for name, sql in computed.items()]
        selected = ",\n  ".join(lines)
        source = f"{table} AS raw" if stage == 0 else f"dml_stage_{stage - 1}"
        query = f"SELECT\n  {selected}\nFROM {source}{self._dialect.fence}"
        if stage == 0:
            query = self._dialect.first_stage.format(query)
        return f"dml_stage_{stage} AS ({query})"

    def translate_all(
        self, expressions: Sequence[Expression], roots: Sequence[Expression]
    ) -> list[_Sql]:
        """Translate expressions that are in topological order, and return the SQL of the roots."""
        n_uses = _count_uses(expressions, roots)
        for expression in expressions:
            if not n_uses[expression]:
                continue  # This is an input on which no output depends.
            sql = self._translate(expression)
            # What is used repeatedly or nested too deeply becomes a column. The rest is inlined.
            is_trivial = expression.operation in ("constant", "input")
            if not is_trivial and (n_uses[expression] > 1 or sql.cost >= _MAX_COST):
                sql = self.define(sql)
            self._translated[expression] = sql
        return [self._translated[root] for root in roots]

    def _translate(self, expression: Expression) -> _Sql:
        """Return the SQL for an expression whose operands are done.

        Its cost measures how deeply it is nested, and is 0 for a reference to a column.
        """
        operation = expression.operation
        parameter = expression.parameter
        if operation == "input":
            return self._read(parameter.name, parameter.kind)
        if operation == "has_zone":
            return self._read(expression.operands[0].parameter.name, "has_zone")
        if operation == "lookup" and expression.operands[0].is_text:
            return self._look_up_category(expression.operands[0].parameter.name, parameter)
        return self._translate_from_operands(expression)

    def _translate_from_operands(self, expression: Expression) -> _Sql:
        """Translate an expression that reads no raw column itself."""
        operation = expression.operation
        parameter = expression.parameter
        operands = [self._translated[operand] for operand in expression.operands]
        if operation == "tree":
            # Bins are converted once to the form that the dialect's membership test needs.
            for j in _list_categorical_operands(parameter):
                as_member = self._dialect.member.format(operands[j].text)
                operands[j] = self._derive(as_member, [operands[j]])
        texts = [operand.text for operand in operands]
        added_cost = _WIDE_COST if operation in ("tree", "dot", "maximum") else _COST
        costs = [operand.cost + added_cost for operand in operands]

        continues_sum = operation == "add" and expression.operands[0].operation == "add"
        if continues_sum and operands[0].cost > 0:  # The inner sum is inline, not a column.
            # Sums are evaluated from the left anyway, so the inner parentheses are not needed.
            texts[0] = texts[0][1:-1]
            costs[0] = operands[0].cost + 1
        return _combine(self._write(operation, texts, parameter), operands, max(costs, default=0))

    def _derive(self, text: str, parts: Collection[_Sql]) -> _Sql:
        """Return a reference to a column that computes ``text``, and define it on first use.

        ``parts`` are the expressions in ``text``. If it is just one of them, no column is added.
        """
        sql = _combine(text, parts)
        if sql not in self._derived:
            self._derived[sql] = sql if sql in parts else self.define(sql)
        return self._derived[sql]

    def _read(self, column: str, reading: str) -> _Sql:
        """Return the SQL that reads a raw column in some way, such as "number" or "trimmed".

        The dialect has a template for each such *reading*. Its placeholders are ``{raw}`` or other
        readings of the same column, which are written recursively.
        """
        if reading == "raw":
            return _Sql(_read_column(column))
        template = self._dialect.readings[reading]
        placeholders = dict.fromkeys(name for _, name, _, _ in Formatter().parse(template) if name)
        parts = {name: self._read(column, name) for name in placeholders}
        text = template.format_map({name: part.text for name, part in parts.items()})
        return self._derive(text, parts.values())

    def _look_up_category(self, column: str, table: LookupTable) -> _Sql:
        """Look up a raw column by its text, and failing that by its value."""
        otherwise, used_readings = self._look_up_by_value(column, table)
        by_text = {
            key: result for key, result in table.known.items() if not isinstance(key, CategoryValue)
        }
        if _ignores_padding(by_text, table.other):
            reading = self._read(column, "trimmed")
            by_text = {key: by_text[key] for key in by_text if key == key.strip(WHITESPACE)}
        else:
            reading = self._read(column, "text")
        # A text such as "1.5" is left out if the lookup by value gives the same result.
        needed = {key: by_text[key] for key in by_text if not _follows_from_value(key, table)}
        sql = self._switch(self._dialect.bytewise.format(reading.text), needed, otherwise)
        used_readings.append(reading)
        return _combine(
            self._unless_missing(reading.text, table, sql),
            used_readings,
            _COST * len(used_readings),
        )

    def _look_up_by_value(self, column: str, table: LookupTable) -> tuple[str, list[_Sql]]:
        """Return the SQL for the keys that are a `CategoryValue`, and the readings that it uses."""
        results_by_kind = defaultdict[str, dict[float, float]](dict)
        for key, result in table.known.items():
            if isinstance(key, CategoryValue) and not _is_same(result, table.other):
                results_by_kind[key.kind][key.value] = result
        readings = []
        sql = self._double(table.other)
        for kind, results in results_by_kind.items():
            reading = self._read(column, f"{kind}_category")
            readings.append(reading)
            sql = self._switch(reading.text, results, otherwise=sql)
        return sql, readings

    def _write(self, operation: str, x: Sequence[str], parameter: Any) -> str:
        """Write an operation, given the SQL of its operands in ``x``."""
        match operation:
            case "constant":
                return self._double(parameter)
            case "exp":  # PostgreSQL would raise an error on underflow and overflow.
                underflow = f"WHEN {x[0]} < -700 THEN 0"
                overflow = f"WHEN {x[0]} > 709.782 THEN {self._dialect.infinity}"
                return f"CASE {underflow} {overflow} ELSE EXP({x[0]}) END"
            case "float32":
                # Veltkamp's splitting drops 29 of the 53 bits, which leaves the 24 of float32. A
                # cast would fail on overflow, and SQLite has no float32.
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
                switch = self._switch(x[0], parameter.known, self._double(parameter.other))
                return self._unless_missing(x[0], parameter, switch)
            case "tree":
                return self._tree(x, parameter, _count_nesting(parameter), root=0)
            case "dot":
                pairs = zip(x, parameter, strict=True)
                terms = [
                    term if weight == 1.0 else f"{term} * {self._literal(weight)}"
                    for term, weight in pairs
                ]
                return _group(terms, "({})", " + ")
            case "maximum":
                return _group(x, f"{self._dialect.greatest}({{}})", ", ")
            case "index_of":
                cases = " ".join(f"WHEN {value} THEN {k}" for k, value in enumerate(x[1:]))
                return f"CASE {x[0]} {cases} END"
            case _ if operation in _FUNCTIONS:
                return f"{_FUNCTIONS[operation]}({x[0]})"
            case _:
                return f"({x[0]} {_OPERATORS[operation]} {x[1]})"

    def _literal(self, value: float | str) -> str:
        if isinstance(value, str):
            return self._dialect.quote_text(value)
        if math.isnan(value):
            return "NULL"
        if math.isinf(value):
            sign = "-" if value < 0 else ""
            return sign + self._dialect.infinity
        # Without an exponent, DuckDB would read a decimal, and SQLite an integer.
        text = self._dialect.write_float(float(value)).removesuffix(".0")
        return text if "e" in text else f"{text}e0"

    def _double(self, value: float) -> str:
        """Return a literal that makes the expression around it a float64, even if it is NULL."""
        literal = self._literal(value)
        return literal if math.isinf(value) else self._dialect.double.format(literal)

    def _switch(self, x: str, results: Mapping[Any, float], otherwise: str) -> str:
        cases = [f"WHEN {self._literal(key)} THEN {self._literal(results[key])}" for key in results]
        return f"CASE {x} {' '.join(cases)} ELSE {otherwise} END" if cases else otherwise

    def _unless_missing(self, x: str, table: LookupTable, switch: str) -> str:
        """Extend the SQL ``switch`` so that it gives the table's ``missing`` where x is NULL."""
        if table.missing == table.other:
            return switch
        return f"CASE WHEN {x} IS NULL THEN {self._literal(table.missing)} ELSE {switch} END"

    def _tree(
        self, operands: Sequence[str], nodes: Nodes, nesting: Sequence[int], root: int
    ) -> str:
        """Write the subtree at node ``root`` as a CASE.

        ``nesting`` says how deeply the CASEs of each subtree nest. At each split, the shallower
        child is nested in a THEN. The deeper one continues the same CASE with further WHENs, which
        keeps the nesting low.
        """
        cases = []
        node = nodes[root]
        while isinstance(node, SplitNode):
            nests_left = nesting[node.left] <= nesting[node.right]
            nested_index = node.left if nests_left else node.right
            child = nodes[nested_index]
            if isinstance(child, SplitNode):
                result = self._tree(operands, nodes, nesting, root=nested_index)
            else:
                result = self._literal(child)
            condition = self._test(operands[node.operand], node, is_left=nests_left)
            cases.append(f"WHEN {condition} THEN {result}")
            node = nodes[node.right if nests_left else node.left]
        last_leaf = self._double(node)
        return f"CASE {' '.join(cases)} ELSE {last_leaf} END" if cases else last_leaf

    def _test(self, x: str, split: SplitNode, is_left: bool) -> str:
        """Return the condition under which a row goes to the left child, or to the right one."""
        if isinstance(split.test, tuple):  # Here x is a bin, which is never missing.
            members = ",".join(map(str, split.test))
            is_member = self._dialect.is_member.format(x, members)
            return is_member if is_left else f"NOT {is_member}"
        comparison = f"{x} {'<=' if is_left else '>'} {self._literal(split.test)}"
        includes_missing = split.is_missing_left == is_left
        return f"{comparison} OR {x} IS NULL" if includes_missing else comparison


def _list_categorical_operands(nodes: Nodes) -> set[int]:
    splits = (node for node in nodes if isinstance(node, SplitNode))
    return {split.operand for split in splits if isinstance(split.test, tuple)}


def _is_same(first: float, second: float) -> bool:
    return first == second or (math.isnan(first) and math.isnan(second))


def _ignores_padding(results: Mapping[str, float], other: float) -> bool:
    """Whether a lookup gives the same result for each key with and without whitespace around it.

    ``other`` is the result for any text that is not in ``results``.
    """
    for key, result in results.items():
        trimmed = key.strip(WHITESPACE)
        counterpart = f"{key} " if key == trimmed else trimmed
        if not _is_same(result, results.get(counterpart, other)):
            return False
    return True


def _follows_from_value(text: str, table: LookupTable) -> bool:
    """Whether a key can be left out, since the number that it spells has the same result."""
    number = read_number_value(text)
    return number in table.known and _is_same(table.known[number], table.known[text])


def _count_nesting(nodes: Nodes) -> list[int]:
    """Count how deeply the SQL CASEs nest in the subtree of each node.

    Only the shallower child gets a nested CASE, and the deeper one continues its parent's. So the
    depth is at most log2 of the number of leaves.
    """
    nesting = [0] * len(nodes)
    # Children come after their parent, so they are counted first.
    for index, node in reversed(list(enumerate(nodes))):
        if isinstance(node, SplitNode):
            shallower, deeper = sorted((nesting[node.left], nesting[node.right]))
            nesting[index] = max(shallower + 1, deeper)
    return nesting


def _group(items: Sequence[str], template: str, separator: str) -> str:
    """Join SQL terms with an associative operation, in nested groups of at most `_GROUP`.

    In groups of two, the template "MAX({})" and the separator ", " would give ``MAX(MAX(a, b),
    MAX(c, d))``.
    """
    joined = [
        template.format(separator.join(group)) if len(group) > 1 else f"({group[0]})"
        for group in iter_batches(items, _GROUP)
    ]
    return joined[0] if len(joined) == 1 else _group(joined, template, separator)
