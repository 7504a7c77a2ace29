"""Summarizes a status document's runs, checkpoints and sparse tables in lines, for logs and probes."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from paramserver.base.wording import format_age, format_bytes, pluralize

MAX_LINES = 16
"""Maximum number of lines about runs, and about tables."""


def describe_checkpoint(age: float, *, saved: bool) -> str:
    """Describe a checkpoint that is ``age`` seconds old, or for how long none was ``saved``."""
    return (
        f"last checkpoint {format_age(age)} ago"
        if saved
        else f"no checkpoint for {format_age(age)}"
    )


def summarize(document: Mapping[str, Any]) -> list[str]:
    """Return a line for each run, durable table and sparse table of a status document."""
    checkpoints = (document.get("health") or {}).get("checkpoints") or {}
    runs = []
    for run in document.get("runs") or ():
        parts = [f"waiting for {run['waits_for']}" if run["waits_for"] else "active"]
        if (checkpoint := checkpoints.get(run["name"])) is not None:
            parts.append(describe_checkpoint(checkpoint["age"], saved=checkpoint["saved"]))
        runs.append(f"run {run['name']}: {', '.join(parts)}")
    runs += [
        f"run {run['name']}: queued, waiting for {run['waits_for']}"
        for run in document.get("queue") or ()
    ]
    tables = (document.get("map") or {}).get("tables") or {}
    return [*_limit(runs, "runs"), *summarize_tables(tables)]


def summarize_tables(tables: Mapping[str, Mapping[str, Any]]) -> list[str]:
    """Return a line for each durable table, the oldest checkpoint first, and for each sparse table."""
    ages = {name: table.get("checkpoint_age") for name, table in tables.items()}
    durable = sorted(((age, name) for name, age in ages.items() if age is not None), reverse=True)
    lines = [f"table {name}: {describe_checkpoint(age, saved=True)}" for age, name in durable]
    sparse = [
        f"table {name}{'' if is_only_rows(table) else f', rows {inner}'}: {describe_sparse_table(rows)}"
        for name, table in tables.items()
        for inner, rows in (table.get("rows") or {}).items()
    ]
    return [*_limit(lines, "tables"), *_limit(sparse, "sparse tables")]


def is_only_rows(table: Mapping[str, Any]) -> bool:
    """Return True for a library's sparse table, which has the name of its table."""
    return not table["size"] and len(table["rows"]) == 1


def describe_sparse_table(rows: Mapping[str, Any]) -> str:
    """Describe the size of a `paramserver.cluster.row_usage.SparseTableDocument`."""
    if rows["rows"] is None:
        return f"rows of width {rows['dim']}, not all counted yet"
    size = f"{pluralize(rows['rows'], 'row')} of width {rows['dim']}, {format_bytes(rows['bytes'])}"
    return size if rows["skew"] is None else f"{size}, skew {rows['skew']:.2f}"


def _limit(lines: list[str], plural: str) -> list[str]:
    if len(lines) <= MAX_LINES:
        return lines
    return [*lines[: MAX_LINES - 1], f"{len(lines) - MAX_LINES + 1} more {plural}"]
