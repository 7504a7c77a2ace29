"""Generates the tables of the README and of the page on performance from the recorded results.

``results/tables.toml`` lists the rows of each table. In a document, the table NAME stands between the
lines ``<!-- results NAME -->`` and ``<!-- end of results -->``. Unlike the reference tables of
``scripts/docs_tables.py``, these are committed, because the README is read without MkDocs.
"""

from __future__ import annotations

import re
import tomllib
from collections.abc import Mapping, Sequence
from pathlib import Path

from scripts.benchmarks.harness.records import RESULTS, Record, read_records

DOCUMENTS = ("README.md", "docs/concepts/performance.md")
BLOCK = re.compile(r"(<!-- results (\S+) -->\n).*?(<!-- end of results -->)", re.DOTALL)
SUMMARY = "summary"
"""The README's table. It has fewer columns, and only results of `SUMMARY_ROUNDS` rounds or more."""
SUMMARY_ROUNDS = 2

Rows = Mapping[str, Sequence[str]]
"""Maps "SUITE CASE" to the descriptions of the workload and of the baseline."""


def update_documents(root: Path) -> None:
    """Rewrite the tables in the documents of the checkout at ``root``."""
    for name in DOCUMENTS:
        path = root / name
        path.write_text(fill_tables(root, path.read_text(encoding="utf-8")), encoding="utf-8")


def fill_tables(root: Path, markdown: str) -> str:
    """Return a document with its tables generated from the results of the checkout at ``root``."""
    tables = tomllib.loads((root / RESULTS / "tables.toml").read_text(encoding="utf-8"))

    def fill(block: re.Match[str]) -> str:
        start, name, end = block.groups()
        build = _summary_table if name == SUMMARY else _full_table
        header, *rows = build(root, tables[name])
        lines = [f"| {' | '.join(cells)} |\n" for cells in (header, ["---"] * len(header), *rows)]
        return f"{start}\n{''.join(lines)}\n{end}"

    return BLOCK.sub(fill, markdown)


def _summary_table(root: Path, rows: Rows) -> list[list[str]]:
    table = [["Workload", "Baseline", "Ratio", "Measured on"]]
    for key, descriptions in rows.items():
        records = [record for record in _find(root, key) if record.rounds >= SUMMARY_ROUNDS]
        machines = ", ".join(map(_cpu_with_caveats, records))
        table.append([*descriptions, _ratio_range(records), machines])
    return table


def _full_table(root: Path, rows: Rows) -> list[list[str]]:
    table = [["Suite and case", "Workload", "Baseline", "Ratio", "Measurements"]]
    for key, descriptions in rows.items():
        records = _find(root, key)
        measurements = "<br>".join(map(_describe, records))
        table.append([f"`{key}`", *descriptions, _ratio_range(records), measurements])
    return table


def _find(root: Path, key: str) -> list[Record]:
    """Return the results of "SUITE CASE" on all CPUs, from the worst to the best."""
    suite, case = key.split()
    records = [record for record in read_records(root, suite) if record.case == case]
    return sorted(records, key=lambda record: record.ratio)


def _ratio_range(records: Sequence[Record]) -> str:
    """Format the range of the ratios of sorted results, or their one ratio if they agree."""
    if not records:
        return "not recorded"
    low = _format_ratio(records[0].ratio)
    high = _format_ratio(records[-1].ratio)
    return low if low == high else f"{low} to {high}"


def _describe(record: Record) -> str:
    """Format a result with all that is known about its measurement."""
    figure = _format_ratio(record.ratio)
    if record.ours is not None:
        ours = f"{record.ours:,.0f}" if record.ours >= 100 else f"{record.ours:.3g}"
        figure += f" ({ours} {record.unit})"
    details = ["1 round" if record.rounds == 1 else f"{record.rounds} rounds"]
    if record.spread:
        details.append(f"spread {100 * record.spread:.0f} %")
    details += [*record.caveats, record.commit]
    mark = " †" if record.transcribed else ""
    return f"{figure} on {_short_cpu(record)}: {', '.join(details)}{mark}"


def _format_ratio(ratio: float) -> str:
    return f"{ratio:.0f}" if ratio >= 10 else f"{ratio:.2f}"


def _cpu_with_caveats(record: Record) -> str:
    caveats = f" ({', '.join(record.caveats)})" if record.caveats else ""
    return _short_cpu(record) + caveats


def _short_cpu(record: Record) -> str:
    """Name a result's CPU without its vendor, and its cores unless they are the usual two."""
    words = re.sub(r"\((R|TM)\)|\b(Intel|AMD|CPU|Processor)\b|@", "", record.cpu).split()
    if record.cores != 2:
        words.append(f"({record.cores}-core)")
    return " ".join(words)
