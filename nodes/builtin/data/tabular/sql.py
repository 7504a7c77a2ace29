"""Runs `data.sql` in a sandbox, with a result that depends on the input data alone."""

from __future__ import annotations

import json
from collections.abc import Callable, Collection, Iterator, Sequence
from functools import cached_property
from typing import Any

import duckdb
import pyarrow as pa

from nodes.builtin.data.pipeline.inference import infer_formats
from nodes.builtin.data.readers.tabular import cells, database
from nodes.builtin.data.readers.tabular.columns import common_type, simplify
from nodes.builtin.data.readers.tabular.nested import find_leaves
from nodes.builtin.data.readers.tabular.parts import ReadOptions, Reject, unique_names
from nodes.builtin.data.readers.tabular.source import TabularData
from nodes.builtin.data.readers.tabular.spool import Spool
from nodes.errors import DataError
from paramserver.base import echo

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
        options: Supplies the directory for temporary files.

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
        self._scratch = options.scratch
        self._sources = {MAIN_TABLE: main} | {name: open_file(name) for name in _find_files(sql)}
        self.files = [files for source in self._sources.values() for files in source.files]

    @property
    def parts(self) -> Sequence[Query]:
        """The readers of the data's parts. A query's result has one part, so this is ``[self]``."""
        return [self]

    @property
    def names(self) -> Sequence[str]:
        """The columns of the result. The first use runs the query."""
        return self._result[0]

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
        spool = Spool(self._scratch)
        with database.private_database(self._scratch) as connection:
            try:
                for name, source in self._sources.items():
                    _load(connection, name, source)
                connection.execute("SELECT setseed(0)").fetchall()
                connection.execute("SET enable_progress_bar = false")
                connection.execute(
                    "SET enable_external_access = false; SET lock_configuration = true"
                )
                names = columns = unique_names(connection.sql(self._sql).columns)
                for batch in database.stream(connection, self._sql):
                    fields = zip(columns, batch.schema.types, strict=True)
                    leaves = find_leaves(self.name, fields, flatten=True)
                    names = tuple(leaves)
                    values = [leaf.read(batch[leaf.indices[0]]) for leaf in leaves.values()]
                    spool.append(pa.record_batch(list(map(simplify, values)), names))
            except duckdb.PermissionException:
                raise DataError(f"data.sql: cannot open files itself: {_FILE_ADVICE}") from None
            except duckdb.Error as error:
                raise DataError(f"data.sql: {database.summarize(error)}") from None
        return names, spool


def _load(connection: duckdb.DuckDBPyConnection, name: str, source: TabularData) -> None:
    """Copy data into the database, which can then plan joins by size and spill to disk.

    A query needs typed columns. Text becomes numbers, booleans or dates if the pipeline takes it for
    such, and if no cell is lost. Otherwise it stays text, which the query can repair with `try_cast`.
    """
    with source.parse(any_type=True) as data:
        texts = [field.name for field in data.schema if pa.types.is_string(field.type)]
        days = {}
        sample = data.sample(SAMPLE_ROWS).select(texts)
        for column, inferred in infer_formats(sample, (), data.batches()).items():
            if inferred.input.kind != "category":
                days[column] = inferred.input.format if inferred.input.kind == "date" else None
            if inferred.remark:
                echo(f"{data.name}: column {column!r} {inferred.remark}")
        types = dict.fromkeys(days, pa.null())
        for batch in data.batches():
            for column in list(types):
                if (values := cells.to_native(batch[column], days[column])) is None:
                    del types[column]
                else:
                    types[column] = common_type(types[column], values.type)
        types = {one: pa.float64() if t == pa.null() else t for one, t in types.items()}
        schema = pa.schema({field.name: types.get(field.name, field.type) for field in data.schema})

        def convert(column: str, values: pa.Array) -> pa.Array:
            if column in types:
                native: Any = cells.to_native(values, days[column])
                return native.cast(types[column], safe=False)
            return cells.to_text(values) if pa.types.is_string(values.type) else values

        batches = (
            pa.record_batch(list(map(convert, schema.names, batch.columns)), schema=schema)
            for batch in data.batches()
        )
        reader = pa.RecordBatchReader.from_batches(schema, batches)
        connection.from_arrow(reader).create(database.identifier(name))


def _find_files(sql: str) -> list[str]:
    """Check a query without running it, and return the paths that it uses as tables."""
    with database.connect() as connection:
        [(text,)] = connection.sql(f"SELECT json_serialize_sql({database.literal(sql)})").fetchall()
    tree = json.loads(text)
    if tree["error"] and tree.get("error_type") == "parser":
        raise DataError(f"data.sql: {' '.join(tree['error_message'].split())}")
    if tree["error"] or len(tree["statements"]) != 1:
        raise DataError("data.sql: must be one SELECT statement (PIVOT needs an IN list)")
    files = set()
    for node in _nodes(tree):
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


def _nodes(tree: Any) -> Iterator[dict[str, Any]]:
    if isinstance(tree, dict):
        yield tree
        tree = list(tree.values())
    for child in tree if isinstance(tree, list) else ():
        yield from _nodes(child)
