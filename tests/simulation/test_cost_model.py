"""The cost model in the documentation describes what real peers send."""

from __future__ import annotations

import re

import pytest

from tests.harness.simulation.cost_model import PAGE, Setup, predict, total
from tests.harness.simulation.traffic import LARGE_SETUPS, SMALL_SETUPS, TOLERANCE, compare

EXAMPLE = re.compile(r"^\| [^|]+ \| ([\d.]+ MB \| .+) \|$", re.MULTILINE)
LONG = (pytest.mark.long, pytest.mark.timeout(2400))  # starting 512 peers takes a million frames


@pytest.mark.parametrize(
    "setup",
    [
        *SMALL_SETUPS[:2],
        *(pytest.param(setup, marks=LONG) for setup in (*SMALL_SETUPS[2:], *LARGE_SETUPS)),
    ],
    ids=str,
)
def test_traffic_matches_the_cost_model(setup: Setup) -> None:
    result = compare(setup)
    assert result.measured.keys() <= result.predicted.keys()
    assert result.error <= TOLERANCE, f"\n{result}"
    for term in ("Gradients and weights", "Slice replication"):
        measured = result.measured.get(term, (0, 0))
        assert measured == pytest.approx(result.predicted[term], rel=TOLERANCE), f"\n{result}"


def test_worked_examples_follow_from_the_formulas() -> None:
    rows = [row.split(" | ") for row in EXAMPLE.findall(PAGE.read_text())]
    assert rows
    computed = []
    for size, optimizer, *counts, seconds, _, _ in rows:
        elements = round(float(size.removesuffix(" MB")) * 1e6 / 4)
        setup = Setup(*map(int, counts), elements, optimizer, min_slice_bytes=None)
        cost = total(predict(setup, float(seconds.removesuffix(" s"))))
        computed.append([f"{cost.frames:,.0f}", f"{cost.bytes / 1e6:,.1f} MB"])
    assert [row[-2:] for row in rows] == computed
