"""The cost model describes what real peers send, and the documentation has its results."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from paramserver.shard.replication.messages import STEP_LANES
from tests.harness.simulation.cost_model import Setup
from tests.harness.simulation.formulas import total
from tests.harness.simulation.traffic import LARGE_SETUPS, SMALL_SETUPS, TOLERANCE, compare

PAGE = Path(__file__).resolve().parents[3] / "docs/concepts/scaling.md"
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
    for component in ("Gradients and weights", "Slice replication"):
        frames, size = result.measured.get(component, (0, 0))
        model = result.predicted[component]
        assert size == pytest.approx(model.bytes, rel=TOLERANCE), f"\n{result}"
        fewest = (1 - TOLERANCE) * model.frames
        most = (1 + TOLERANCE) * model.frames
        if component == "Slice replication":
            fewest = 2 * setup.exchange.links  # slices that close together share a message
            # With many workers, they close so far apart that each lane may send a second message.
            most = model.frames * 2 * STEP_LANES / (STEP_LANES + 1)
        assert fewest <= frames <= most, f"\n{result}"


@pytest.mark.parametrize("peers", [2, 3, 4, 8, 16])
@pytest.mark.parametrize("replicas", [1, 2, 3])
def test_replicas_add_nothing_to_the_traffic_of_ring_all_reduce(peers: int, replicas: int) -> None:
    setup = Setup(peers, peers, replicas, peers, 1 << 24, "adam", colocated=True)
    ring = 2 * (peers - 1) * 4 * setup.size
    assert total(setup.predict(1.0)).bytes == pytest.approx(ring, rel=0.01)


def test_worked_examples_follow_from_the_formulas() -> None:
    rows = [row.split(" | ") for row in EXAMPLE.findall(PAGE.read_text())]
    assert rows
    computed = []
    for size, optimizer, *counts, seconds, _, _ in rows:
        elements = round(float(size.removesuffix(" MB")) * 1e6 / 4)
        setup = Setup(*map(int, counts), elements, optimizer, min_slice_bytes=None)
        cost = total(setup.predict(float(seconds.removesuffix(" s"))))
        computed.append([f"{cost.frames:,.0f}", f"{cost.bytes / 1e6:,.1f} MB"])
    assert [row[-2:] for row in rows] == computed
