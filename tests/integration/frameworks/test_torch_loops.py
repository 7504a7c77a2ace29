"""Ordinary PyTorch loops compute what plain PyTorch does, also in a worker that starts midway."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch
from torch.utils.data import DataLoader

import paramserver.torch
from tests.harness.previews import long_except, results_of_newcomers
from tests.harness.scripts import SavingGroup, new_script
from tests.integration.frameworks.torch_models import PlainRun
from tests.integration.frameworks.torch_patterns import PATTERNS, TOLERANCES, execute

pytestmark = pytest.mark.filterwarnings("ignore:.*is multi-threaded, use of fork")


def execute_alone(name: str, group: SavingGroup | None = None) -> Any:
    with new_script(group):
        return execute(name, paramserver.torch.prepare)


@pytest.mark.parametrize("name", [*PATTERNS, "compiled"])
def test_a_pattern_gives_the_result_of_plain_pytorch(name: str) -> None:
    tolerance = TOLERANCES.get(name, 2e-5)
    expected = execute(name, PlainRun)
    torch.testing.assert_close(execute_alone(name), expected, rtol=tolerance, atol=tolerance)


@pytest.mark.parametrize("name", [*PATTERNS, "noisy_resampling"])
def test_a_worker_that_starts_at_a_boundary_ends_with_the_same_bits(
    name: str, tmp_path: Path
) -> None:
    group = SavingGroup(tmp_path)
    expected = execute_alone(name, group)
    count = len(group.saved)
    chosen = range(0, count, 4) if name == "noisy_resampling" else (count // 3, count * 3 // 4)
    for index in sorted({*chosen, count - 1}):
        found = execute_alone(name, SavingGroup(start=group.saved[index]))
        torch.testing.assert_close(
            found, expected, rtol=0, atol=0, msg=f"boundary {index}: {{}}".format
        )


@pytest.mark.parametrize("workers", [0, 1])
def test_a_step_of_several_batches_splits_each_of_them(workers: int, tmp_path: Path) -> None:
    def steps(group: SavingGroup) -> list[Any]:
        with new_script(group):
            run = paramserver.torch.prepare(torch.nn.Linear(1, 1), microbatches=3)
            data = torch.utils.data.DataLoader(range(25), 4, num_workers=workers)
            loop = run.steps(data, accumulate=2, start=1)
            assert len(loop) == 3
            found = []
            for batch in loop:
                for x in batch:
                    run.output(x.tolist())
                found.append((batch.index, batch.outputs))
            return found

    group = SavingGroup(tmp_path)
    second = [[16, 17], [18, 19], [20, 21], [22, 23]]
    expected = [(1, [[8, 9], [10, 11], [12, 13], [14, 15]]), (2, second), (3, [[24]])]
    assert steps(group) == expected
    assert steps(SavingGroup(start=group.saved[1])) == expected[1:]


def test_a_finished_run_goes_on_with_its_loaders_generator(tmp_path: Path) -> None:
    def script(epochs: int) -> list[int]:
        data = DataLoader(range(8), 8, shuffle=True, generator=torch.Generator().manual_seed(0))
        run = paramserver.torch.prepare(torch.nn.Linear(1, 1), data.generator, order := [])
        for _ in run.epochs(epochs):
            for batch in run.steps(data):
                for rows in batch:
                    run.output(rows.tolist())
                order += batch.outputs[0]
        run._script._save(tmp_path / str(epochs))
        return order

    def execute(epochs: int, start: Path | None = None) -> list[int]:
        with new_script(SavingGroup(start=start)):
            return script(epochs)

    execute(1)
    assert execute(2, tmp_path / "1") == execute(3)[:16]


def test_a_finished_run_goes_on_in_training_mode(tmp_path: Path) -> None:
    def script(epochs: int, start: Path | None) -> list[bool]:
        with new_script(SavingGroup(start=start)):
            run = paramserver.torch.prepare(model := torch.nn.Linear(1, 1))
            modes = [model.training for _ in run.epochs(epochs) for _ in run.steps(1)]
            model.eval()
            run._script._save(tmp_path / str(epochs))
            return modes

    assert script(1, None) == script(2, tmp_path / "1") == [True]


WITH_LOOPS = [name for name in PATTERNS if name != "validation_in_the_loaders_own_batches"]


@pytest.mark.parametrize("name", long_except("gradual_unfreezing", WITH_LOOPS))
def test_a_newcomer_that_gets_ready_from_a_preview_ends_with_the_same_bits(
    name: str, tmp_path: Path
) -> None:
    expected, results = results_of_newcomers(tmp_path, lambda group: execute_alone(name, group))
    for found in results:
        torch.testing.assert_close(found, expected, rtol=0, atol=0)
