"""Rounding in a PyTorch script's state costs no worker, but a small real difference is refused."""

from __future__ import annotations

import copy
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn

import paramserver.torch
from nodes.frameworks.settings import load_script_config
from paramserver.errors import UserError
from tests.harness.script_threads import Threads

pytestmark = pytest.mark.usefixtures("several_runs")

WIDTH = 32


@dataclass
class Worker:
    """What a test may change after a step. Only one of the two workers ``is_odd``."""

    is_odd: bool
    step: int
    model: Any
    optimizer: Any
    scheduler: Any


def linear() -> Any:
    return nn.Linear(WIDTH, WIDTH, bias=False)


def train(
    directory: Path,
    change: Callable[[Worker], object],
    *,
    is_unlike: bool,
    new_model: Callable[[], Any] = linear,
    new_optimizer: Callable[[Any], Any] = torch.optim.AdamW,
    steps: int = 8,
) -> tuple[Any, Any]:
    """Train on two workers, which must end with equal bits. Return the first and the last model."""
    torch.manual_seed(0)
    initial = new_model()
    batches = list(torch.randn(steps, 8, WIDTH).to(next(initial.parameters()).dtype))

    def script(name: str) -> Any:
        model = copy.deepcopy(initial)
        optimizer = new_optimizer(model.parameters())
        scheduler = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, patience=1)
        run = paramserver.torch.prepare(model, optimizer, scheduler, microbatches=2)
        run._script.kind = name if is_unlike else "cpu"
        run._script.drift._budget.spend(-1000.0)  # no check is skipped on a slow machine
        for batch in run.steps(batches):
            optimizer.zero_grad()
            for x in batch:
                run.backward((model(x) - x).square().mean())
            with torch.no_grad():
                if run.step:  # a newcomer that differs would only be turned away
                    change(Worker(name == "a", run.step, model, optimizer, scheduler))
            optimizer.step()
        return model, repr(scheduler.state_dict())

    first, second = (
        one.result() for one in Threads(directory, b=("prepare", 1)).run(script).values()
    )
    torch.testing.assert_close(first[0].state_dict(), second[0].state_dict(), rtol=0, atol=0)
    assert first[1] == second[1]
    return initial, first[0]


MISTAKES: dict[str, Callable[[Worker], object]] = {
    "rate": lambda w: w.optimizer.param_groups[0].update(lr=1.001e-3),
    "decay": lambda w: w.model.weight.mul_(1 - 1e-4),
    "clamp": lambda w: w.model.weight.clamp_(-0.175, 0.175),
    "row": lambda w: w.model.weight[3].add_(1e-4),
}


@pytest.mark.parametrize("mistake", MISTAKES)
def test_equal_devices_refuse_a_small_real_difference(mistake: str, tmp_path: Path) -> None:
    with pytest.raises(UserError, match="a and b differ in"):
        train(tmp_path, lambda w: w.is_odd and MISTAKES[mistake](w), is_unlike=False)


GROSS_MISTAKES: dict[str, Callable[[Worker], object]] = {
    "rate": lambda w: w.optimizer.param_groups[0].update(lr=2e-3),
    "unrelated weights": lambda w: w.model.reset_parameters(),
}


@pytest.mark.parametrize("mistake", GROSS_MISTAKES)
def test_unlike_devices_in_bfloat16_refuse_a_gross_difference(mistake: str, tmp_path: Path) -> None:
    with pytest.raises(UserError, match="a and b differ in"):
        train(
            tmp_path,
            lambda w: w.is_odd and GROSS_MISTAKES[mistake](w),
            is_unlike=True,
            new_model=lambda: linear().bfloat16(),
        )


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_a_merge_may_round_the_base(
    dtype: Any, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    def merge(worker: Worker) -> None:
        if worker.is_odd and worker.step in (1, 3, 7):  # once before each check
            delta = 5 * worker.model[1].weight
            worker.model[0].weight.data.add_(delta).sub_(delta)

    def new_model() -> Any:
        return nn.Sequential(linear().requires_grad_(False), linear()).to(dtype)

    train(tmp_path, merge, is_unlike=False, new_model=new_model)
    assert "Sequential.0.weight differed by" in caplog.text


@pytest.mark.parametrize(("is_unlike", "noise"), [(False, 2e-3), (True, 2e-2)])
def test_a_noisy_validation_may_break_a_tie(is_unlike: bool, noise: float, tmp_path: Path) -> None:
    def validate(worker: Worker) -> None:
        if worker.step == 2:
            worker.scheduler.step(1.0)
        elif worker.step == 3:
            worker.scheduler.step(0.9999 + (noise if worker.is_odd else -noise))

    train(tmp_path, validate, is_unlike=is_unlike)


@pytest.mark.parametrize("is_unlike", [False, True])
def test_spectral_normalization_may_round_differently(is_unlike: bool, tmp_path: Path) -> None:
    def round_weights(worker: Worker) -> None:
        next(worker.model.parameters())[::2].mul_(1 + 2e-7 * worker.is_odd)

    def new_model() -> Any:
        return nn.utils.parametrizations.spectral_norm(linear())

    train(tmp_path, round_weights, is_unlike=is_unlike, new_model=new_model)


def test_unlike_devices_do_not_excuse_a_slow_average_in_a_buffer(tmp_path: Path) -> None:
    def average(module: Any, inputs: Any) -> None:
        module.center.lerp_(inputs[0].mean(0), 0.01)

    def new_model() -> Any:
        model = linear()
        model.register_buffer("center", torch.ones(WIDTH))
        model.register_forward_pre_hook(average)
        return model

    with pytest.raises(UserError, match="center different values"):
        train(tmp_path, lambda _: None, is_unlike=True, new_model=new_model)


def eight_bits(parameters: Any) -> Any:
    return pytest.importorskip("torchao.optim").AdamW8bit(parameters, bf16_stochastic_round=True)


@pytest.mark.parametrize(
    ("new_optimizer", "dtype", "noise"),
    [
        (torch.optim.AdamW, torch.float32, 1e-6),
        (torch.optim.Muon, torch.float32, 4e-3),
        (eight_bits, torch.bfloat16, 4e-3),
    ],
)
def test_unlike_devices_may_compute_other_updates(
    new_optimizer: Any, dtype: Any, noise: float, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    def disturb(worker: Worker) -> None:
        torch.manual_seed(2 * worker.step + worker.is_odd)
        for parameter in worker.model.parameters():
            parameter.grad.mul_(1 + noise * torch.randn_like(parameter))

    def new_model() -> Any:
        model = nn.Sequential(nn.Linear(WIDTH, 128, bias=False), nn.Linear(128, WIDTH, bias=False))
        if new_optimizer is not torch.optim.Muon:  # whose update of a zero weight is mostly noise
            nn.init.zeros_(model[1].weight)
        return model.to(dtype)

    with torch.compiler.set_stance("force_eager"):
        train(
            tmp_path,
            disturb,
            is_unlike=True,
            new_model=new_model,
            new_optimizer=new_optimizer,
            steps=8,
        )
    assert "round differently" in caplog.text


def test_local_steps_give_all_workers_the_base_that_a_merge_has_rounded(tmp_path: Path) -> None:
    torch.manual_seed(0)
    initial: Any = nn.Sequential(linear().requires_grad_(False), linear()).bfloat16()

    def script(name: str) -> Any:
        model = copy.deepcopy(initial)
        run = paramserver.torch.prepare(model)
        for epoch in run.epochs(2):
            if epoch and name == "a":
                model[0].weight.data.add_(model[1].weight.data).sub_(model[1].weight.data)
            for batch in run.steps([torch.ones(2, WIDTH).bfloat16()]):
                for x in batch:
                    run.backward(model(x).mean())
        return model[0].weight

    threads = Threads(tmp_path, b=("prepare", 1))
    for worker in threads.workers.values():
        worker.settings = load_script_config(["train.local_steps=auto"], {})
    rounded = initial[0].weight + initial[1].weight - initial[1].weight
    assert all(one.result().equal(rounded) for one in threads.run(script).values())


def test_a_small_update_of_a_frozen_teacher_is_not_undone(tmp_path: Path) -> None:
    def update(worker: Worker) -> None:
        if worker.is_odd and worker.step == 3:
            worker.model[0].weight.add_(0.002)

    def new_model() -> Any:
        return nn.Sequential(linear().requires_grad_(False), linear()).bfloat16()

    initial, final = train(tmp_path, update, is_unlike=False, new_model=new_model)
    assert final[0].weight.equal(initial[0].weight + 0.002)


def test_small_moments_in_bfloat16_do_not_hide_other_gradients(tmp_path: Path) -> None:
    def new_model() -> Any:
        model = nn.Sequential(linear(), linear().requires_grad_(False)).bfloat16()
        model[1].weight.mul_(1e-3)  # which makes the gradients as small as a large model's
        return model

    with pytest.raises(UserError, match=r"differ in AdamW\.state"):
        train(
            tmp_path,
            lambda w: w.is_odd and w.model[0].weight.grad.neg_(),
            is_unlike=False,
            new_model=new_model,
            new_optimizer=lambda parameters: torch.optim.AdamW(parameters, 0.0),
        )
