"""Tables and runs whose checkpoints are on a faulty disk."""

from __future__ import annotations

import pytest

from paramserver.checkpoint.log import CheckpointLog, LogPosition
from paramserver.checkpoint.runs.run_log import RunLog
from tests.harness.simulation.disk_faults import DiskScenario
from tests.harness.simulation.durability import MemoryDirectory
from tests.harness.simulation.runner import simulate

DEFAULT_SEEDS = 8
CI_SEEDS = 48
ALL_SEEDS = 3000


@pytest.mark.parametrize(
    "seeds",
    [
        range(DEFAULT_SEEDS),
        pytest.param(
            range(DEFAULT_SEEDS, CI_SEEDS), marks=[pytest.mark.system, pytest.mark.timeout(300)]
        ),
        *(
            pytest.param(range(max(first, CI_SEEDS), first + 500), marks=pytest.mark.long)
            for first in range(0, ALL_SEEDS, 500)
        ),
    ],
    ids=lambda seeds: str(seeds.start),
)
def test_every_restore_is_the_last_checkpoint_an_announced_fallback_or_a_refusal(
    seeds: range,
) -> None:
    results = [simulate(seed, faulty_disk=True) for seed in seeds]
    assert not "\n".join(
        f"scripts/simulate --faulty-disk --seed {result.seed}: {result.failure}"
        for result in results
        if result.failure is not None
    )
    assert any(result.events.get("restores") for result in results)
    assert any(result.events.get("increments") for result in results)
    if len(seeds) > DEFAULT_SEEDS:
        for event in "deletions", "expiries", "restored increments", "fallbacks across chains":
            assert any(result.events.get(event) for result in results), event


def test_a_seed_with_a_hanging_disk_replays_exactly() -> None:
    seed = next(s for s in range(1, 999, 4) if DiskScenario.generate(s).faults[0].kind == "hanging")
    first, second = (simulate(seed, faulty_disk=True) for _ in range(2))
    assert first.digest == second.digest


def test_a_driver_is_not_fenced_by_its_own_call_that_hung() -> None:
    class Hanging(MemoryDirectory):
        has_hung = False

        def list(self, prefix: str) -> dict[str, int]:
            if not self.has_hung:
                self.has_hung = True
                positions.append(log.take_over()[0])  # the driver's retry overtakes this call
            return super().list(prefix)

    positions: list[LogPosition] = []
    log = RunLog(CheckpointLog(Hanging()))
    assert [log.take_over()[0]] == positions
