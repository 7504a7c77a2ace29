"""Summarizes a status document's runs and checkpoints in lines of text, for the log and probes."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from paramserver.base.wording import format_age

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
    """Return a line for each active run, queued run and durable table of a status document."""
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
    """Return a line for each table that has a ``checkpoint_age``, the oldest checkpoint first."""
    ages = {name: table.get("checkpoint_age") for name, table in tables.items()}
    durable = sorted(((age, name) for name, age in ages.items() if age is not None), reverse=True)
    lines = [f"table {name}: {describe_checkpoint(age, saved=True)}" for age, name in durable]
    return _limit(lines, "tables")


def _limit(lines: list[str], plural: str) -> list[str]:
    if len(lines) <= MAX_LINES:
        return lines
    return [*lines[: MAX_LINES - 1], f"{len(lines) - MAX_LINES + 1} more {plural}"]
