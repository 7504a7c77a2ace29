"""Workers whose loss scales differ train as one process without a scaler does."""

from __future__ import annotations

import contextlib
import math
from collections.abc import Callable
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest
import torch
from lightning.pytorch.plugins import MixedPrecision
from lightning.pytorch.utilities import rank_zero_only
from torch import nn

import paramserver.torch
from nodes.frameworks.settings import load_script_config
from paramserver import SparseOptimizer
from paramserver.accelerate import Accelerator
from paramserver.lightning import Strategy
from tests.harness.script_threads import Threads
from tests.harness.scripts import SavingGroup, new_script
from tests.integration.frameworks import accelerate_patterns, lightning_patterns, trainer_cases

pytestmark = [
    pytest.mark.usefixtures("several_runs"),
    pytest.mark.filterwarnings("ignore:invalid value encountered in add"),
]

Script = Callable[[float | None], Any]
"""Trains with a scaler of this initial scale, or without one, and returns the weights."""
EITHER_OLDEST = pytest.mark.parametrize("scales", [(2.0**24, None), (None, 2.0**24)], ids=str)


def scaler_of(scale: float | None) -> Any:
    return torch.amp.GradScaler("cpu", scale or 1, growth_interval=1, enabled=scale is not None)


def narrow(layer: Any, scale: float | None) -> None:
    """Let large gradients overflow in a worker with a scaler, as in float16, but without rounding."""
    forward = layer.forward

    def limited(x: Any) -> Any:
        output = forward(x)
        if output.requires_grad:
            output.register_hook(lambda grad: grad.masked_fill(grad.abs() > 65504, math.inf))
        return output

    if scale is not None:
        layer.forward = limited


def accumulating(scale: float | None, *, wrap: Any = lambda one: one) -> Any:
    """Step the optimizer after every third batch. The later batches need a lower scale."""
    torch.manual_seed(0)
    batches = [(torch.randint(9, (8,)), torch.randn(8, 2) * (1 + i)) for i in range(9)]
    model = nn.Sequential(nn.Embedding(9, 4, sparse=True), nn.Linear(4, 2))
    narrow(model, scale)
    optimizer = torch.optim.SGD(model.parameters(), 0.02)
    scaler = scaler_of(scale)
    run = paramserver.torch.prepare(wrap(scaler), model, optimizer)
    for batch in run.steps(batches):
        for x, y in batch:
            run.backward(scaler.scale(nn.functional.l1_loss(model(x), y) * (1 + run.step)))
        if run.step % 3 == 2:
            scaler.step(optimizer)
            scaler.update()
            optimizer.zero_grad()
    return model.state_dict()


def train(threads: Threads, script: Script, scales: Any) -> list[Any]:
    workers = threads.run(lambda name: script(scales["abc".index(name)]))
    return [one.result() for one in workers.values()]


def assert_as_unscaled(threads: Threads, script: Script, scales: Any) -> None:
    with new_script():
        expected = script(None)
    torch.testing.assert_close(train(threads, script, scales), [expected] * len(scales))


@pytest.mark.parametrize(
    "scales", [(2.0**24, None, None), (None, 2.0**100, 1000.0), (None, None, 2.0**24)], ids=str
)
def test_overflows_and_a_join_while_gradients_accumulate(tmp_path: Path, scales: Any) -> None:
    assert_as_unscaled(Threads(tmp_path, b=("prepare", 1), c=("step", 4)), accumulating, scales)


@pytest.mark.parametrize("scales", [(2.0**24, None), (None, 2.0**24), (2.0, 16.0)], ids=str)
def test_a_scaler_in_an_attribute(tmp_path: Path, scales: Any) -> None:
    script = partial(accumulating, wrap=lambda one: SimpleNamespace(scaler=one))
    assert_as_unscaled(Threads(tmp_path, b=("prepare", 1)), script, scales)


@pytest.mark.parametrize(("before", "after"), [(8.0, None), (None, 8.0)])
def test_a_resume_on_the_other_kind(tmp_path: Path, before: Any, after: Any) -> None:
    group = SavingGroup(tmp_path)
    with new_script(group):
        expected = accumulating(before)
    for path in group.saved[3:6]:
        with new_script(SavingGroup(start=path)):
            torch.testing.assert_close(accumulating(after), expected)


def test_local_steps(tmp_path: Path) -> None:
    results = []
    for scales in [(None, None), (8.0, None), (None, 8.0)]:
        threads = Threads(tmp_path, b=("prepare", 1))
        for index, worker in enumerate(threads.workers.values()):
            worker.settings = load_script_config(["train.local_steps=3"], {})
            worker.share = mock.Mock(return_value=[index])
        results += train(threads, accumulating, scales)
    torch.testing.assert_close(results, results[:1] * 6)


@EITHER_OLDEST
def test_rows_and_a_gradient_that_is_never_finite(
    tmp_path: Path, scales: Any, caplog: pytest.LogCaptureFixture
) -> None:
    def script(scale: float | None) -> Any:
        rows = SparseOptimizer(name="sgd", learning_rate=1)
        model = nn.Sequential(paramserver.torch.Embedding(1, optimizer=rows, init_scale=0))
        model.bias = nn.Parameter(torch.zeros(()))
        narrow(model, scale)
        optimizer = torch.optim.SGD(model.parameters(), 1)
        scaler = scaler_of(scale)
        run = paramserver.torch.prepare(model, optimizer, scaler)
        for batch in run.steps([torch.tensor([5, 6])] * 5):
            optimizer.zero_grad()
            for ids in batch:
                output = model(ids) + model.bias
                if run.step == 3 and scale is not None:
                    output.register_hook(lambda grad: grad * math.nan)
                run.backward(scaler.scale(output.mean()))
            scaler.step(optimizer)
            scaler.update()
        assert scaler.get_scale() == (2**17 if scale else 1)
        return model[0].rows()[1].tolist(), model.bias.item()

    assert train(Threads(tmp_path, b=("prepare", 1)), script, scales) == [([[-2], [-2]], -4)] * 2
    assert "step 3 is not finite at any loss scale" in caplog.text


@EITHER_OLDEST
def test_backing_off_spares_a_gradient_that_is_already_unscaled(
    tmp_path: Path, scales: Any
) -> None:
    def script(scale: float | None) -> Any:
        torch.manual_seed(0)
        models = [nn.Linear(1, 1), nn.Linear(1, 1)]
        narrow(models[1], scale)
        optimizers = [torch.optim.SGD(one.parameters(), 1) for one in models]
        scaler = scaler_of(scale)
        run = paramserver.torch.prepare(*models, *optimizers, scaler)
        for batch in run.steps([torch.ones(4, 1)]):
            for model, optimizer in zip(models, optimizers, strict=True):
                for x in batch:
                    run.backward(scaler.scale(model(x).mean()))
                scaler.unscale_(optimizer)
        return [one.weight.grad for one in models]

    assert_as_unscaled(Threads(tmp_path, b=("prepare", 1)), script, scales)


def with_accelerate(scale: float | None) -> Any:
    torch.manual_seed(0)
    accelerator = Accelerator(cpu=True)
    accelerator.scaler = scale and scaler_of(scale)  # only a GPU gets its own
    model = accelerate_patterns.mlp()
    narrow(model, scale)
    model, optimizer = accelerator.prepare(model, torch.optim.SGD(model.parameters(), 0.1))
    for step in accelerator.steps(torch.randn(4, 8, 6).unbind()):
        for x in step:
            accelerator.backward(model(x).square().mean())
        optimizer.step()
        optimizer.zero_grad()
    return model.state_dict()


def with_trainer(scale: float | None) -> Any:
    trainer = trainer_cases.language_model(Path("out"), max_steps=3, optim="sgd", max_grad_norm=0)
    trainer.accelerator.scaler = scale and scaler_of(scale)
    narrow(trainer.model.lm_head, scale)
    trainer_cases.prepare(trainer).train()
    return trainer.model.state_dict()


def with_lightning(scale: float | None, *, sync_each_batch: bool = True) -> Any:
    class Steeper(lightning_patterns.Classifier):
        def training_step(self, batch: Any, batch_idx: int) -> Any:
            return super().training_step(batch, batch_idx) * 2**batch_idx

    torch.manual_seed(0)
    model = Steeper()
    narrow(model.net, scale)
    precision = MixedPrecision("16-mixed", "cpu", scaler_of(scale))
    precision.autocast_context_manager = contextlib.nullcontext
    options = {"plugins": scale and [precision], "accumulate_grad_batches": 2, "max_epochs": 1}
    return lightning_patterns.fit(Strategy(sync_each_batch=sync_each_batch), model, **options)[0]


def with_lightning_ahead(scale: float | None) -> Any:
    return with_lightning(scale, sync_each_batch=False)


@EITHER_OLDEST
@pytest.mark.parametrize(
    "script", [with_accelerate, with_trainer, with_lightning, with_lightning_ahead]
)
@pytest.mark.filterwarnings("ignore::UserWarning", "ignore::FutureWarning")  # Lightning's advice
def test_a_library_has_a_scaler_in_one_worker(tmp_path: Path, script: Script, scales: Any) -> None:
    accelerate_patterns.reset()
    with contextlib.chdir(tmp_path), mock.patch.object(rank_zero_only, "rank", 0):
        assert_as_unscaled(Threads(tmp_path, b=("prepare", 1)), script, scales)
