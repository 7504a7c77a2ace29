"""Generates the tables and plots of the README and of the page on performance from recorded results.

``results/tables.toml`` lists the rows of each table. In a document, the table NAME stands between the
lines ``<!-- results NAME -->`` and ``<!-- end of results -->``.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from pathlib import Path

from paramserver.base.wording import pluralize
from scripts.benchmarks import plots
from scripts.benchmarks.harness.records import (
    PLOTS,
    Record,
    Table,
    published_records,
    read_tables,
    series_of,
)

DOCUMENTS = ("README.md", "docs/concepts/performance.md")
BLOCK = re.compile(r"(<!-- results (\S+) -->\n).*?(<!-- end of results -->)", re.DOTALL)
SUMMARY = "summary"
"""The README's table, which has fewer columns."""
CONDITIONS = "conditions"
"""The block that states the processor, the commits and the rounds instead of a table."""
MAX_DIFFERENCE = 0.15
"""If the ratios of two runs differ by more than this fraction, a table shows both."""
HOSTS = (1, 2, 4, 8, 16)
"""The axis of the README's plot. Each line has the points that are published."""


def update_documents(root: Path) -> None:
    """Rewrite the tables and plots of the checkout at ``root``; raises like `published_records`."""
    for name in DOCUMENTS:
        path = root / name
        path.write_text(fill_tables(root, path.read_text(encoding="utf-8")), encoding="utf-8")
    for path, svg in draw_plots(root).items():
        path.write_text(svg, encoding="utf-8")


def draw_plots(root: Path) -> dict[Path, str]:
    """Return the SVG text of each plot, by its path."""
    records = published_records(root)
    by_hosts = {count: records[f"hosts ddp/{count}-hosts/script"] for count in (1, 2, 4, 8)}
    kills = records["torch kills/goodput/torchrun"]
    return {
        root / PLOTS / "gain-by-hosts.svg": plots.gain_by_hosts(_gains(records), HOSTS),
        root / PLOTS / "speed-by-hosts.svg": plots.speed_by_hosts(by_hosts),
        root / PLOTS / "progress-through-failures.svg": plots.progress_through_failures(kills),
    }


def _gains(records: Mapping[str, Record]) -> dict[str, list[plots.Gains]]:
    """Return the lines of the README's plot, by the title of their panel."""

    def ratios(prefix: str) -> dict[int, float]:
        keys = {count: f"{prefix}{count}-hosts/r1/mean" for count in HOSTS}
        return {count: records[key].ratio for count, key in keys.items() if key in records}

    scripts = ratios("paced-scripts ")
    # A row against DDP has the same runs on our side as that against one host.
    ddp = {count: scripts[count] / ratio for count, ratio in ratios("paced-scripts ddp/").items()}
    low_rate = ratios("paced low-rate/")
    return {
        "Built-in models": [
            plots.Gains("at a tenth of the best rate", "^-", plots.LOW_RATE_COLOR, low_rate),
            plots.Gains("at one host's best rate", "o-", plots.OURS_COLOR, ratios("paced ")),
        ],
        "PyTorch scripts, at one host's best rate": [
            plots.Gains("paramserver", "o-", plots.OURS_COLOR, scripts),
            plots.Gains("DDP at its best", "s--", plots.DDP_COLOR, ddp),
        ],
    }


def fill_tables(root: Path, markdown: str) -> str:
    """Return a document with its tables generated from the results of the checkout at ``root``."""
    tables = read_tables(root)
    records = published_records(root)

    def fill(block: re.Match[str]) -> str:
        start, name, end = block.groups()
        if name == CONDITIONS:
            text = _conditions(records)
        elif name == SUMMARY:
            text = _summary_table(tables[name], records)
        else:
            text = _full_table(tables[name], records)
        return f"{start}\n{text}\n\n{end}"

    return BLOCK.sub(fill, markdown)


def _conditions(records: Mapping[str, Record]) -> str:
    """State the machine, the commit and the least number of rounds of each series."""
    by_series: dict[str, list[Record]] = {}
    for key, record in sorted(records.items()):
        by_series.setdefault(series_of(*key.split()), []).append(record)
    groups: dict[str, list[str]] = {}
    for series, results in by_series.items():
        first = results[0]
        cpu = re.sub(r"\((R|TM)\)", "", first.cpu)
        machine = f"{pluralize(first.cores, 'core')} ({cpu})"
        least = min(record.rounds for record in results)
        rounds = f"medians of at least {least} rounds" if least > 1 else "one round"
        conditions = f"commit {first.commit}, {rounds}, on {machine}"
        groups.setdefault(conditions, []).append(f"`{series}`")
    return "\n".join(f"- {', '.join(names)}: {each}." for each, names in groups.items())


def _summary_table(table: Table, records: Mapping[str, Record]) -> str:
    lines = ["| Workload | Baseline | Ratio |", "| --- | --- | ---: |"]
    for key, (workload, baseline) in table.items():
        lines.append(f"| {workload} | {baseline} | {_format_ratio(records[key])} |")
    return "\n".join(lines)


def _full_table(table: Table, records: Mapping[str, Record]) -> str:
    lines = [
        "| Workload | Compared with | Ours | Baseline | Unit | Ratio | Spread |",
        "| --- | --- | ---: | ---: | --- | ---: | ---: |",
    ]
    for key, (workload, baseline) in table.items():
        record = records[key]
        cells = [
            f"{workload}<br>`{key}`",
            baseline,
            _format_median(record.ours),
            _format_median(record.other),
            record.unit,
            _format_ratio(record),
            f"{100 * record.spread:.0f} %" if record.rounds > 1 else "one round",
        ]
        lines.append(f"| {' | '.join(cells)} |")
    return "\n".join(lines)


def _format_median(median: float) -> str:
    return f"{median:,.0f}" if median >= 100 else f"{median:.3g}"


def _format_ratio(record: Record) -> str:
    """Format a result's ratio, or its range if it did not repeat, followed by its caveats."""
    low, high = sorted([record.ratio, record.second_ratio or record.ratio])
    shown = [low, high] if high > low * (1 + MAX_DIFFERENCE) else [record.ratio]
    text = " to ".join(f"{ratio:.1f}" if ratio >= 10 else f"{ratio:.2f}" for ratio in shown)
    if record.caveats:
        text += f" ({', '.join(record.caveats)})"
    return text
