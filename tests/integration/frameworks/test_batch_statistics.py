"""Running statistics travel as a sum, and BatchNorm gets enough examples."""

from __future__ import annotations

import copy
from pathlib import Path
from typing import Any

import pytest
import torch

from nodes.frameworks.group import LocalGroup
from paramserver.torch import prepare
from tests.harness.script_threads import Threads
from tests.harness.scripts import new_script


def network(width: int = 4) -> Any:
    torch.manual_seed(0)
    return torch.nn.Sequential(torch.nn.Linear(1, width), torch.nn.BatchNorm1d(width))


def examples(count: int) -> Any:
    return torch.linspace(-1, 2, count)[:, None]


@pytest.mark.parametrize("skips", [False, True], ids=["regular", "layer skipped at times"])
def test_statistics_are_those_of_plain_pytorch_on_any_workers(tmp_path: Path, skips: bool) -> None:
    def loss_of(model: Any, x: Any) -> Any:
        return (model[0] if skips and 0 < x.mean() < 1 else model)(x).square().mean()

    def script(_: str) -> Any:
        model = network(2000)
        run = prepare(model, microbatches=3)
        for batch in run.steps([examples(48)] * 4):
            for x in batch:
                run.backward(loss_of(model, x), weight=len(x))
        return copy.deepcopy(model.state_dict())

    plain = network(2000)
    for x in examples(48).chunk(3) * 4:
        loss_of(plain, x)
    alone = Threads(tmp_path).run(script)["a"].result()
    torch.testing.assert_close(alone, plain.state_dict())
    threads = Threads(tmp_path, b=("step", 1))
    for outcome in threads.run(script).values():
        torch.testing.assert_close(outcome.result(), alone, rtol=0, atol=0)
    steps = [one.total for one in threads.collectives.values() if one.total and one.total.arrays]
    gathered = max(map(len, steps[-1].parts)) + max(map(len, steps[-1].workers.values()))
    assert (gathered < 600) != skips, gathered


def split(batches: list[int], modes: list[bool], **options: Any) -> list[list[int]]:
    """Return the microbatches of each step of four workers, whose loop sets the model's mode."""
    group = LocalGroup()
    group.microbatches = 4
    sizes = []
    with new_script(group):
        model = network()
        run = prepare(model, **options)
        for batch in run.steps([examples(count) for count in batches]):
            for x in batch:
                model.train(modes[batch.index])
                run.output(len(x))
                run.backward(model(x).square().mean())
            sizes.append(batch.outputs)
    assert model[1].num_batches_tracked == sum(
        len(step) for step, mode in zip(sizes, modes, strict=True) if mode
    )
    return sizes


def test_every_step_has_enough_examples_in_a_microbatch(caplog: pytest.LogCaptureFixture) -> None:
    assert split([40, 64, 20, 5], [True] * 4) == [[20, 20], [16] * 4, [20], [5]]
    assert "BatchNorm" not in caplog.text


def test_batch_norm_counts_only_in_training_mode() -> None:
    assert split([32] * 3, [False, False, True])[1:] == [[8] * 4, [16, 16]]


def test_small_fixed_microbatches_get_one_warning(caplog: pytest.LogCaptureFixture) -> None:
    assert split([16] * 2, [True] * 2, microbatches=4) == [[4] * 4] * 2
    assert caplog.text.count("BatchNorm sees only 4 examples") == 1
