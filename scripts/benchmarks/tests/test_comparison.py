"""Baseline tuning and selection, and the statistics in result rows."""

from __future__ import annotations

import asyncio
import io
import json
import sys
from pathlib import Path
from typing import Any

import pytest

from paramserver.errors import NotReady, ParamserverError
from scripts.benchmarks.harness.comparison import Contender, Pairing, compare, compare_pairings
from scripts.benchmarks.harness.frameworks import is_installed, load
from scripts.benchmarks.harness.machine import cpu_name
from scripts.benchmarks.harness.reporter import Reporter
from scripts.benchmarks.harness.results import Case, Measurements, Prepared, build_row
from scripts.benchmarks.harness.timing import Variant, select_fastest, thread_counts


@pytest.mark.parametrize(
    ("cores", "expected"),
    [
        (1, (1,)),
        (2, (1, 2)),
        (4, (1, 2, 3, 4)),
        (8, (1, 2, 4, 8)),
        (12, (1, 2, 4, 6, 8, 12)),
        (96, (1, 2, 4, 8, 16, 32, 48, 64, 96)),
    ],
)
def test_thread_counts(cores: int, expected: tuple[int, ...]) -> None:
    assert thread_counts(cores) == expected


class FakeLoop:
    """A timing loop that returns preset durations, one per round."""

    def __init__(self, *seconds: float) -> None:
        self._seconds = list(seconds)

    def seconds(self) -> float:
        return self._seconds.pop(0)


def test_variant_with_fastest_round_is_selected_and_reapplied() -> None:
    loops = {1: (3.0, 2.5, 3.0), 2: (9.0, 2.0, 9.0), 3: (2.1, 2.1, 2.1)}
    applied: list[int | None] = []

    def build_loop(variant: Variant) -> Any:
        applied.append(variant.threads)
        assert variant.threads is not None
        return FakeLoop(*loops[variant.threads])

    variant, _ = select_fastest([Variant(count) for count in loops], build_loop)
    assert (variant, applied) == (Variant(2), [1, 2, 3, 2])


def test_single_variant_is_not_timed() -> None:
    variant, loop = select_fastest([Variant()], lambda _: FakeLoop())
    assert variant == Variant()
    assert isinstance(loop, FakeLoop)


class FakeContender(Contender):
    """A contender that returns preset durations, one per round."""

    def __init__(self, description: str, prepared: Prepared, *seconds: float) -> None:
        self.description = description
        self._prepared = prepared
        self._seconds = list(seconds)

    async def prepare(self, _: object) -> Prepared:
        return self._prepared

    async def measure(self) -> dict[str, float]:
        return {"seconds": self._seconds.pop(0)}


def run_comparison(*, as_json: bool) -> str:
    """Report two cases: jax is the faster baseline in the first, torch in the second."""
    stream = io.StringIO()
    reporter = Reporter(stream, as_json=as_json)
    ours = FakeContender("a device", Prepared(1.0), *(1.0, 1.0, 1.0), *(1.0, 1.0, 1.0))
    baselines = {
        # In the first case torch has the fastest round, but not the fastest median.
        "torch": FakeContender(
            "torch 1", Prepared(1.0, threads=2), *(0.5, 4.0, 4.0), *(2.0, 2.0, 2.0)
        ),
        "jax": FakeContender(
            "jax 1", Prepared(1.0, variant="NHWC"), *(3.0, 3.0, 3.0), *(4.0, 4.0, 4.0)
        ),
    }
    with reporter.open("made", "up"):
        cases = [Case("a/1", "ms"), Case("b/1", "ms")]
        asyncio.run(compare(reporter, "made", cases, ours, baselines, 3))
    return stream.getvalue()


def test_row_uses_the_baseline_with_the_best_median() -> None:
    first, second, mean = map(json.loads, run_comparison(as_json=True).splitlines())
    assert first.items() >= {"against": "jax", "other": 3000.0, "ratio": 3.0}.items()
    assert first.items() >= {"torch": 4000.0, "jax": 3000.0}.items()
    assert first.items() >= {"ours_info": "a device", "other_info": "jax 1, NHWC"}.items()
    assert "other_threads" not in first, "jax has no thread setting"
    assert second.items() >= {"against": "torch", "other": 2000.0, "ratio": 2.0}.items()
    assert second.items() >= {"other_info": "torch 1", "other_threads": 2}.items()
    assert mean["against"] == "jax, torch"


def test_table_has_a_column_per_baseline_and_names_the_fastest() -> None:
    lines = run_comparison(as_json=False).splitlines()
    header, first, second, mean, worst = (line.split() for line in lines[1:6])
    assert header == ["case", "ours", "torch", "jax", "unit", "ratio", "spread", "against"]
    assert first == ["a/1", "1,000", "4,000", "3,000", "ms", "3.00", "0%", "jax"]
    assert second == ["b/1", "1,000", "2,000", "4,000", "ms", "2.00", "0%", "torch"]
    assert mean[:2] == ["geomean", "2.45"]
    assert worst == ["worst:", "b/1", "2.00"]


async def test_ratio_uses_medians_and_spread_uses_rounds() -> None:
    stream = io.StringIO()
    reporter = Reporter(stream, as_json=True)
    cases = [Case("a/1", "GB/s", 6.0)]
    ours = FakeContender("", Prepared(1.0), 1.0, 2.0, 4.0)
    baseline = FakeContender("", Prepared(1.001), 2.0, 6.0, 16.0)
    await compare(reporter, "made", cases, ours, {"them": baseline}, 3)
    row = json.loads(stream.getvalue())
    assert row.pop("spread") == pytest.approx(1 / 3, rel=1e-4)  # the rounds' ratios are 2, 3 and 4
    labels = {"suite": "made", "case": "a/1", "against": "them", "unit": "GB/s"}
    assert row == {**labels, "ours": 3.0, "other": 1.0, "ratio": 3.0}


def test_table_names_the_baseline_of_each_row() -> None:
    stream = io.StringIO()
    reporter = Reporter(stream, as_json=False)
    ours = Measurements([{"seconds": 1.0}])
    with reporter.open("made", "up"):
        for name, seconds in (("them", 2.0), ("us before", 3.0)):
            baselines = {name: Measurements([{"seconds": seconds}])}
            reporter.add(build_row("made", Case(name, "GB/s", 6.0), ours, baselines))
    _, header, *rows = stream.getvalue().splitlines()
    assert header.split() == ["case", "ours", "other", "unit", "ratio", "spread", "against"]
    assert [row.split()[-1] for row in rows[:2]] == ["them", "before"]


def test_every_baseline_must_match_our_result() -> None:
    reporter = Reporter(io.StringIO(), as_json=True)
    baselines = {
        "torch": FakeContender("", Prepared(1.0), 1.0),
        "jax": FakeContender("", Prepared(1.1), 1.0),
    }
    with pytest.raises(ParamserverError, match=r"made a: result mismatch \(ours 1, jax 1\.1\)"):
        asyncio.run(
            compare(
                reporter,
                "made",
                [Case("a", "ms")],
                FakeContender("", Prepared(1.0), 1.0),
                baselines,
                1,
            )
        )


def test_missing_framework_is_skipped_and_reported(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setitem(sys.modules, "jax", None)
    assert not is_installed("jax", Reporter(sys.stdout, as_json=True))
    stderr = capsys.readouterr().err
    assert stderr.startswith("bench: JAX is not installed and is skipped")
    assert stderr.endswith("-m pip install jax\n")


def test_framework_import_error_becomes_not_ready(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "broken.py").write_text("raise OSError('libbroken.so: no such file')")
    monkeypatch.syspath_prepend(str(tmp_path))
    with pytest.raises(NotReady, match="cannot import broken: OSError: libbroken.so: no such file"):
        load("broken")


def test_cpu_name(tmp_path: Path) -> None:
    cpuinfo = tmp_path / "cpuinfo"
    assert cpu_name(cpuinfo) == "unknown"
    cpuinfo.write_text("processor\t: 0\nmodel name\t: Some CPU: 3 GHz\n\nmodel name\t: Other\n")
    assert cpu_name(cpuinfo) == "Some CPU: 3 GHz"
    for model, generation in [(1, "Zen 3"), (17, "Zen 4"), (99, "family 25 model 99")]:
        cpuinfo.write_text(f"cpu family\t: 25\nmodel\t\t: {model}\nmodel name\t: AMD EPYC\n")
        assert cpu_name(cpuinfo) == f"AMD EPYC {generation}"


def run_pairings(*patterns: str, as_json: bool) -> list[str]:
    """Report three cases of two rounds; a contender that is measured too often runs out of times."""
    stream = io.StringIO()
    reporter = Reporter(stream, as_json=as_json, patterns=patterns)
    fast, slow, shared = (FakeContender("", Prepared(), time, time) for time in (1.0, 4.0, 2.0))
    pairings = [
        Pairing(Case("a/fast", "s", target=1.5), fast, "them", shared),
        Pairing(Case("a/slow", "s", target=1.5), slow, "them", shared),
        Pairing(Case("b/free", "s"), fast, "them", slow),
    ]
    with reporter.open("made", "up"):
        asyncio.run(compare_pairings(reporter, "made", pairings, 2))
    return stream.getvalue().splitlines()


def test_shared_contender_is_measured_once_per_round_and_rows_carry_targets() -> None:
    *rows, _ = map(json.loads, run_pairings(as_json=True))
    assert [(row["ratio"], row.get("target")) for row in rows] == [(2, 1.5), (0.5, 1.5), (4, None)]


def test_table_marks_a_missed_target() -> None:
    _, header, fast, slow, free, *_ = (line.split() for line in run_pairings(as_json=False))
    assert header[-2:] == ["spread", "target"]
    assert (fast[-2:], slow[-2:], free[-1]) == (["0%", "1.50"], ["missed", "1.50"], "0%")


def test_patterns_select_cases() -> None:
    *rows, _ = map(json.loads, run_pairings("*/slow", "b/*", as_json=True))
    assert [row["case"] for row in rows] == ["a/slow", "b/free"]
    assert run_pairings("c/*", as_json=False)[1:] == ["  no case matches c/*"]
