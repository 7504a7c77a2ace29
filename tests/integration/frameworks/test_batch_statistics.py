"""Running statistics travel as a sum, and BatchNorm gets enough examples."""

from __future__ import annotations

import copy
from collections.abc import Callable, Collection
from pathlib import Path
from typing import Any

import pytest
import torch

from nodes.frameworks.group import LocalGroup
from nodes.frameworks.settings import load_script_config
from paramserver.errors import UserError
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


def with_samples(
    steps: Collection[int], *, skips: bool = False, is_before: bool = False
) -> Callable[[str], Any]:
    """Return a script whose main worker alone calls the model in training mode, in these ``steps``."""

    def script(_: str) -> Any:
        def sample() -> None:
            if run.step in steps and run.is_main:
                model(2 * examples(8))

        model = network()
        optimizer = torch.optim.SGD(model.parameters(), 0.01)
        run = prepare(model, optimizer, microbatches=3)
        run._script.drift._budget.spend(-1000.0)  # no check is skipped on a slow machine
        for batch in run.steps([examples(48)] * 15):
            optimizer.zero_grad()
            if is_before:
                sample()
            for x in batch:
                run.backward((model[0] if skips and 0 < x.mean() < 1 else model)(x).exp().mean())
            optimizer.step()
            if not is_before:
                sample()
        return model.state_dict()

    return script


@pytest.mark.parametrize("is_before", [False, True])
@pytest.mark.parametrize("join", [("prepare", 1), ("step", 5)])
def test_samples_in_the_main_worker_change_no_bit(
    tmp_path: Path, join: Any, is_before: bool
) -> None:
    script = with_samples(range(0, 15, 5), is_before=is_before)
    alone = Threads(tmp_path).run(script)["a"].result()
    for outcome in Threads(tmp_path, b=("prepare", 1), c=join).run(script).values():
        torch.testing.assert_close(outcome.result(), alone, rtol=0, atol=0)


@pytest.mark.parametrize("skips", [False, True], ids=["regular", "layer skipped at times"])
def test_a_difference_between_two_drift_checks_changes_no_bit(tmp_path: Path, skips: bool) -> None:
    script = with_samples([8], skips=skips)
    alone = Threads(tmp_path).run(script)["a"].result()
    for outcome in Threads(tmp_path, b=("prepare", 1)).run(script).values():
        torch.testing.assert_close(outcome.result(), alone, rtol=0, atol=0)


@pytest.mark.parametrize("has_barrier", [False, True])
def test_all_workers_use_a_frozen_layer_as_the_main_one_has_recalibrated_it(
    tmp_path: Path, has_barrier: bool
) -> None:
    def script(_: str) -> Any:
        model = network().eval()
        run = prepare(model, microbatches=2)
        variance = None
        for batch in run.steps([examples(48)] * 12):
            model.zero_grad()
            for x in batch:
                run.backward((model(x) - 1).square().mean())
            model[1].bias.data -= 0.01 * model[1].bias.grad
            if batch.index == 9 and run.is_main:
                torch.optim.swa_utils.update_bn([3 * examples(8)], model)
            if batch.index == 9 and has_barrier:
                run.barrier()
                variance = model[1].running_var.clone()
        return model.state_dict(), variance

    alone = Threads(tmp_path).run(script)["a"].result()
    for outcome in Threads(tmp_path, b=("prepare", 1)).run(script).values():
        torch.testing.assert_close(outcome.result(), alone, rtol=0, atol=0)


def test_other_statistics_do_not_excuse_other_weights(tmp_path: Path) -> None:
    def script(_: str) -> None:
        run = prepare(model := network())
        for _step in run.steps(1):
            if run.is_main:
                model(examples(8))
                model[1].bias.data += 1

    with pytest.raises(UserError, match=r"differ in Sequential\.1\.bias after"):
        Threads(tmp_path, b=("prepare", 1)).run(script)["b"].result()


def test_samples_between_two_merges_stop_no_worker(tmp_path: Path) -> None:
    def script(_: str) -> Any:
        run = prepare(model := network())
        for _epoch in run.epochs(2):
            if run.is_main:
                model(examples(8))
            for batch in run.steps([examples(32)]):
                for x in batch:
                    run.backward(model(x).exp().mean())
        return model.state_dict()

    threads = Threads(tmp_path, b=("prepare", 1))
    for worker in threads.workers.values():
        worker.settings = load_script_config(["train.local_steps=auto"], {})
    first, second = (outcome.result() for outcome in threads.run(script).values())
    torch.testing.assert_close(first, second, rtol=0, atol=0)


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
