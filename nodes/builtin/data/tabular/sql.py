"""Runs `data.sql` in a sandbox, with a result that depends on the input data alone."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Callable, Collection, Iterator, Sequence
from functools import cached_property
from typing import Any

import duckdb
import numpy as np
import pyarrow as pa

from nodes.builtin.data.pipeline.inference import infer_formats
from nodes.builtin.data.pipeline.inputs import Input, find_zones, plain_array
from nodes.builtin.data.pipeline.values import ValueCounts
from nodes.builtin.data.readers.tabular import cells, database
from nodes.builtin.data.readers.tabular.columns import common_type, simplify
from nodes.builtin.data.readers.tabular.nested import find_leaves
from nodes.builtin.data.readers.tabular.parsing import ParsedRows
from nodes.builtin.data.readers.tabular.parts import ReadOptions, Reject, unique_names
from nodes.builtin.data.readers.tabular.source import QueryReport, TabularData
from nodes.builtin.data.readers.tabular.spool import Spool
from nodes.errors import DataError
from paramserver.base import echo, pluralize

MAIN_TABLE = "data"
SAMPLE_ROWS = 50_000
_IRREPRODUCIBLE = frozenset(
    {
        *("now", "today", "current_date", "current_time", "current_timestamp", "ago"),
        *("localtime", "localtimestamp", "current_localtime", "current_localtimestamp"),
        *("get_current_time", "get_current_timestamp", "transaction_timestamp"),
        *("uuid", "uuidv4", "uuidv7", "gen_random_uuid"),
    }
)
_LOSSLESS_CASTS = frozenset({"double", "varchar", "text"})
_EVERY_NAME = "*"
_SOURCE_ROW = "paramserver_source_row"
_FILE_ADVICE = f"read the table {MAIN_TABLE}, and other files by name, as in JOIN 'customers.csv'"


class Query:
    """Reads the result of an SQL query as tabular data; implements `Origin` and `PartReader`.

    The query has no access to files or the network. The files that it names are parsed like any other
    tabular data, and then passed to the query as tables. It runs on one thread with a fixed seed,
    because the order of rows and the rounding of sums would otherwise vary.

    Args:
        sql: One SELECT statement, in DuckDB's dialect.
        main: The rows that the query reads under the name ``data``.
        open_file: Opens a file that the query names by a quoted path.
        options: Supplies the directory for temporary files, and the known formats and zones of dates.

    Attributes:
        report: What the query has found out, once it has run.

    Raises:
        DataError: The query is invalid or not reproducible, or names a missing file.
    """

    named = True

    def __init__(
        self,
        sql: str,
        main: TabularData,
        open_file: Callable[[str], TabularData],
        options: ReadOptions,
    ) -> None:
        self.name = f"{main.name} (after data.sql)"
        self._sql = sql
        self.main = main
        self._options = options
        self.report = QueryReport(dict(options.date_formats), dict(options.date_zones))
        self._nodes = _parse(sql)
        self._sources = {MAIN_TABLE: main} | {n: open_file(n) for n in _find_files(self._nodes)}
        self.files = [files for source in self._sources.values() for files in source.files]

    @property
    def parts(self) -> Sequence[Query]:
        """The readers of the data's parts. A query's result has one part, so this is ``[self]``."""
        return [self]

    @property
    def names(self) -> Sequence[str]:
        """The columns of the result. The first use runs the query."""
        return self._result[0]

    @property
    def changed(self) -> set[str]:
        """The result's columns that the query may have redefined under an input column's name."""
        raw = {name.lower() for name in self.main.names}
        defined = _defined_names(self._nodes)
        return {
            name
            for name in self.names
            if (owners := {name.lower(), name.lower().partition(".")[0]}) & raw
            and defined & {*owners, _EVERY_NAME}
        }

    @property
    def categorical(self) -> set[str]:
        """The columns that an input declares as categories, unless the query changes them."""
        declared = {name for source in self._sources.values() for name in source.categorical}
        if not declared:  # `changed` would run the query
            return declared
        return declared - self.changed

    def scan(
        self, columns: Sequence[str], reject: Reject, exact: Collection[str]
    ) -> Iterator[pa.RecordBatch]:
        """Yield the rows of the query's result as Arrow batches."""
        return iter(self._result[1])

    def locate(self, row: int) -> str:
        """Describe where the row with this zero-based index is, for use in error messages."""
        return f"row {row}"

    @cached_property
    def _result(self) -> tuple[tuple[str, ...], Spool]:
        report = self.report
        spool = Spool(self._options.scratch)
        with database.private_database(self._options.scratch) as connection:
            try:
                zoned = []
                for name, source in self._sources.items():
                    days = report.date_formats if name == MAIN_TABLE else {}
                    with source.parse(any_type=True) as data:
                        zoned += _load(connection, name, data, days)
                        if name == MAIN_TABLE:
                            self._check_zones(data)
                            given = data.rows
                connection.execute("SELECT setseed(0)").fetchall()
                connection.execute("SET enable_progress_bar = false")
                connection.execute(
                    "SET enable_external_access = false; SET lock_configuration = true"
                )
                names = columns = unique_names(connection.sql(self._sql).columns)
                ordered = self._in_input_order(connection) if self._options.inference else self._sql
                rows = 0
                for batch in database.stream(connection, ordered or self._sql):
                    rows += len(batch)
                    fields = zip(columns, batch.schema.types, strict=True)
                    leaves = find_leaves(self.name, fields, flatten=True)
                    names = tuple(leaves)
                    values = {n: simplify(f.read(batch[f.indices[0]])) for n, f in leaves.items()}
                    for name in values.keys() & zoned:
                        if values[name].type == cells.TIMESTAMP:
                            values[name] = values[name].cast(cells.INSTANT)
                    spool.append(pa.record_batch(values))
                repeats = self._options.inference and rows == given and self._repeats(connection)
            except duckdb.PermissionException:
                raise DataError(f"data.sql: cannot open files itself: {_FILE_ADVICE}") from None
            except duckdb.Error as error:
                raise DataError(f"data.sql: {database.summarize(error)}") from None
        restored = ordered not in (None, self._sql)
        same_rows = rows == given and not repeats
        report.keeps_rows = same_rows and (restored or not any(map(_may_reorder, self._nodes)))
        if self._options.keep_empty_rows and (not same_rows or ordered is None):  # in prediction
            problem = "an order that only ORDER BY would fix"
            problem = "possibly some rows in place of others" if repeats else problem
            problem = problem if rows == given else f"{pluralize(rows, 'row')} instead of {given:,}"
            report.unusual.append(
                f"the predictions are for the query's result, which has {problem}"
            )
        return names, spool

    def _in_input_order(self, connection: duckdb.DuckDBPyConnection) -> str | None:
        """Return the query with its rows in the order of ``main``, or None if that is impossible.

        A prediction is matched with its row only by position, and a join or a window reorders the
        rows. A query that has its own ORDER BY keeps it.
        """
        [select] = (node["node"] for node in self._nodes[0]["statements"])
        has_order = any(one["type"] == "ORDER_MODIFIER" for one in select["modifiers"])
        if has_order or not any(map(_may_reorder, self._nodes)):
            return self._sql
        return self._ordered_by_rowid(connection)

    def _ordered_by_rowid(self, connection: duckdb.DuckDBPyConnection) -> str | None:
        """Return the query with an ORDER BY on the row numbers of ``main``, if it can have one."""
        [select] = (node["node"] for node in self._nodes[0]["statements"])
        if "rowid" not in map(str.lower, self.main.names):  # such a column hides DuckDB's own
            for node in _nodes(select.get("from_table")):
                if node.get("table_name", "").lower() == MAIN_TABLE:
                    table = database.identifier(node["alias"] or MAIN_TABLE)
                    query = f"{self._sql.rstrip().rstrip(';')}\nORDER BY {table}.rowid"
                    with contextlib.suppress(duckdb.Error):  # as in a subquery or with GROUP BY
                        connection.sql(query)
                        return query
        return None

    def _repeats(self, connection: duckdb.DuckDBPyConnection) -> bool:
        """Return True if a row of the input ``main`` may occur more than once in the query's result.

        The number of rows does not show that. For example, a join that finds no match for the first of
        three rows and two matches for the last returns the rows 1, 2 and 2.
        """
        unnests = any(node.get("function_name") in ("unnest", "unlist") for node in self._nodes)
        if not unnests and all(node.get("type") != "JOIN" for node in self._nodes):
            return False
        ordered = self._ordered_by_rowid(connection)
        if ordered is None:
            return unnests  # the rows cannot be traced, and such a join already counts as reordered
        # Move the input's row id from ORDER BY into the result, and look for duplicates of it.
        tree = _parse(ordered)[0]
        select = tree["statements"][0]["node"]
        [order] = select["modifiers"].pop()["orders"]
        select["select_list"].append({**order["expression"], "alias": _SOURCE_ROW})
        document = database.literal(json.dumps(tree))
        [(query,)] = connection.sql(f"SELECT json_deserialize_sql({document})").fetchall()
        count = f"SELECT count(DISTINCT {_SOURCE_ROW}) < count(*) FROM ({query})"
        return connection.sql(count).fetchall() == [(True,)]

    def _check_zones(self, data: ParsedRows) -> None:
        """Record the time zones of the query's date columns, and note new zones in `report`.

        The pipeline cannot check this later, because an expression such as `hour(time)` drops the
        zone.
        """
        named = {name.lower() for node in self._nodes for name in node.get("column_names", ())}
        formats = self.report.date_formats
        counts = ValueCounts(strict=False)
        for name, kind in zip(data.schema.names, data.schema.types, strict=True):
            if name.lower() in named and (name in formats or pa.types.is_timestamp(kind)):
                known = self.report.date_zones.get(name, ())
                found = set()
                day = formats.get(name, cells.ISO)
                dates = Input(name=name, kind="date", format=day, zones=known)
                for batch in data.batches():
                    present = ~np.isnan(np.asarray(dates.read(batch[name], counts)))
                    found.update(find_zones(batch[name]).filter(present).unique().to_pylist())
                self.report.date_zones[name] = known or tuple(sorted(found))
        self.report.unusual = counts.lines()


def _load(
    connection: duckdb.DuckDBPyConnection,
    name: str,
    data: ParsedRows,
    date_formats: dict[str, str],
) -> list[str]:
    """Copy data into the database, which can then plan joins by size and spill to disk.

    A query needs typed columns. Text becomes numbers, booleans or dates if the pipeline takes it for
    such, and if no cell is lost. Otherwise it stays text, which the query can repair with `try_cast`.
    The columns in ``date_formats`` are read in those formats, and the inferred formats are added to it.

    Returns:
        The columns whose times had a time zone. The query sees them in UTC, without one.
    """
    texts = [field.name for field in data.schema if pa.types.is_string(field.type)]
    days: dict[str, str | None] = {n: date_formats[n] for n in texts if n in date_formats}
    with_commas = set()
    sample = data.sample(SAMPLE_ROWS).select(texts)
    for column, inferred in infer_formats(
        sample, set(days), data.batches(), data.categorical
    ).items():
        if inferred.input.kind != "category":
            days[column] = inferred.input.format if inferred.input.kind == "date" else None
        if inferred.input.decimal == ",":  # in which "8.000" is not "8"
            with_commas.add(column)
        if inferred.remark:
            echo(f"{data.name}: column {column!r} {inferred.remark}")
    types = {column: pa.null() for column in days if column not in with_commas}
    for batch in data.batches():
        for column in list(types):
            values = cells.to_native(batch[column], days[column])
            if values is None:
                del types[column]
            else:
                types[column] = common_type(types[column], values.type)
    date_formats |= {one: day for one in types if (day := days[one]) is not None}
    types = {one: pa.float64() if t == pa.null() else t for one, t in types.items()}
    zoned = [field.name for field in data.schema if field.type == cells.INSTANT]
    zoned += [
        column
        for column in types
        if days[column] is not None
        and any(find_zones(plain_array(sample[column])).unique().to_pylist())
    ]
    stored = {field.name: field.type for field in data.schema}
    schema = pa.schema(stored | types | dict.fromkeys(zoned, cells.TIMESTAMP))

    def convert(column: str, values: pa.Array) -> pa.Array:
        if column in types:
            native: Any = cells.to_native(values, days[column])
            return native.cast(types[column], safe=False)
        if column in zoned:
            return values.cast(cells.TIMESTAMP)
        is_text = pa.types.is_string(values.type) and column not in with_commas
        return cells.to_text(values) if is_text else values

    batches = (
        pa.record_batch(list(map(convert, schema.names, batch.columns, strict=True)), schema=schema)
        for batch in data.batches()
    )
    reader = pa.RecordBatchReader.from_batches(schema, batches)
    connection.from_arrow(reader).create(database.identifier(name))
    return zoned


def _parse(sql: str) -> list[dict[str, Any]]:
    """Return the nodes of a query's syntax tree."""
    with database.connect() as connection:
        [(text,)] = connection.sql(f"SELECT json_serialize_sql({database.literal(sql)})").fetchall()
    tree = json.loads(text)
    if tree["error"] and tree.get("error_type") == "parser":
        raise DataError(f"data.sql: {' '.join(tree['error_message'].split())}")
    if tree["error"] or len(tree["statements"]) != 1:
        raise DataError("data.sql: must be one SELECT statement (PIVOT needs an IN list)")
    return list(_nodes(tree))


def _find_files(nodes: list[dict[str, Any]]) -> list[str]:
    """Check a query without running it, and return the paths that it uses as tables."""
    files = set()
    for node in nodes:
        if {".", "/"} & set(table := node.get("table_name", "")):
            files.add(table)
        if "sample_size" in node and node.get("seed", -1) < 0:
            raise DataError(
                "data.sql: a sample needs a seed, as in USING SAMPLE 10% (bernoulli, 1)"
            )
        for name in (node.get("function_name", ""), *node.get("column_names", ())):
            is_keyword = "function_name" in node or name.lower().startswith(("current_", "local"))
            if name.lower() in _IRREPRODUCIBLE and is_keyword:
                raise DataError(
                    f"data.sql: {name} differs from run to run, so the data could not be "
                    "reproduced: use a constant, such as DATE '2024-01-31'"
                )
    return sorted(files)


def _may_reorder(node: dict[str, Any]) -> bool:
    """Return True if a node of a query's syntax tree may change the order of rows."""
    return bool(
        node.get("type") in ("JOIN", "DISTINCT_MODIFIER", "SET_OPERATION_NODE")
        or node.get("class") in ("WINDOW", "SUBQUERY")
        or node.get("orders")
        or node.get("group_expressions")
        or node.get("aggregate_handling") == "FORCE_AGGREGATES"  # GROUP BY ALL
    )


def _defined_names(nodes: list[dict[str, Any]]) -> set[str]:
    """Return the lowercase names of the columns that a query computes or renames.

    The syntax decides, not the values: `1 - flag AS flag` has the same values as the raw column.
    """
    joined = {n.get("alias") for n in nodes if {".", "/"} & set(n.get("table_name", ""))}
    names: list[str] = []
    for node in nodes:
        names += [*node.get("column_name_alias", ()), *node.get("aliases", ())]
        names += [one["value"] for one in node.get("rename_list", ())]
        items = [(one["key"], one["value"]) for one in node.get("replace_list", ())]
        for name, item in items + [(one.get("alias"), one) for one in node.get("select_list", ())]:
            # The pipeline reads a raw value like the result of such a cast, or refuses it.
            while item.get("type_expr", {}).get("type_name", "").lower() in _LOSSLESS_CASTS:
                item = item["child"]
            *table, column = item.get("column_names") or [""]
            if name or column:
                is_raw = (name or column).lower() == column.lower() and joined.isdisjoint(table)
                names += [] if is_raw else [name or column]
            if item["class"] != "STAR" and any(one.get("columns") is True for one in _nodes(item)):
                names.append(_EVERY_NAME)  # as in COLUMNS(*) * 2, which keeps the names
    return {name.lower() for name in names}


def _nodes(tree: Any) -> Iterator[dict[str, Any]]:
    if isinstance(tree, dict):
        yield tree
        tree = list(tree.values())
    if isinstance(tree, list):
        for child in tree:
            yield from _nodes(child)
