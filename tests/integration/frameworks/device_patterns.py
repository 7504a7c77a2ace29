"""Scripts for workers on unlike devices, each as a function from the device to what it has trained.

As a script, this file runs the named patterns twice, and its two workers swap "sim" and the CPU in
between, so that either device is the oldest worker's. One of them has another kind of CPU too.
"""

from __future__ import annotations

import contextlib
import math
import os
import runpy
import sys
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

if "worker-1" in sys.orig_argv:
    os.environ["ATEN_CPU_CAPABILITY"] = "default"

import torch
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils._pytree import tree_map_only
from torch.utils.data import DataLoader, TensorDataset

from paramserver.torch import prepare
from tests.harness import sim_device  # noqa: F401 (registers the device)
from tests.harness.process import ROOT

PATTERNS: dict[str, Callable[[str], Any]] = {}
_worker = threading.local()


def pattern(function: Callable[[str], Any]) -> Callable[[str], Any]:
    PATTERNS[function.__name__] = function
    return function


def loader(examples: int = 24) -> DataLoader:
    x = torch.randn(examples, 6)
    return DataLoader(TensorDataset(x, x[:, :4].argmax(1)), 8, shuffle=True)


def assert_on(device: str, *tensors: Any) -> None:
    assert {tensor.device.type for tensor in tensors} == {device}


@pattern
def outputs_and_validation(device: str, microbatches: int = 2) -> Any:
    """The guide's loop, with results of both types on both devices. Local steps have no outputs."""
    layers = [nn.Linear(6, 8, bias=False), nn.BatchNorm1d(8), nn.Tanh(), nn.Linear(8, 4)]
    model = nn.Sequential(*layers).to(device)
    optimizer = torch.optim.AdamW(model.parameters(), 0.01, fused=device != "cpu")
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 2, 0.5)
    train = loader()
    held_out = loader(8 * microbatches)

    def results(logits: Any) -> Any:
        return logits.argmax(1), logits.detach().cpu()

    run = prepare(model, optimizer, scheduler, microbatches=microbatches)
    for _ in run.epochs(2):
        for batch in run.steps(train):
            optimizer.zero_grad()
            for x, y in batch:
                logits = model(x.to(device))
                labels = torch.tensor(y.tolist(), device=device)
                run.backward(cross_entropy(logits, labels), weight=(labels >= 0).sum())
                run.log(accuracy=(logits.argmax(1) == labels).float().mean())
                if not run._script.takes_local_steps:
                    run.output(results(logits))
            nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()
            scheduler.step()
        outputs = run.evaluate(held_out, lambda batch: results(model(batch[0].to(device))))
        for predictions, scores in [*filter(None, batch.outputs), *outputs]:
            assert_on(device, predictions)
            assert_on("cpu", scores)
    assert optimizer.param_groups[0]["fused"] == (device != "cpu")
    return model.state_dict(), outputs


@pattern
def a_worker_without_work(device: str) -> Any:
    return outputs_and_validation(device, microbatches=1)


@pattern
def hidden_state(device: str) -> Any:
    model = nn.RNN(6, 4).to(device)
    model.weight_ih_l0.requires_grad_(False)
    optimizer = torch.optim.Adam(model.parameters(), 0.01, fused=device == "cpu")
    data = torch.randn(5, 8, 2, 6).to(device)
    run = prepare(model, optimizer, microbatches=4)
    run.state.hidden = torch.zeros(1, 8, 4, device=device)
    for step in run.steps(5):
        optimizer.zero_grad()
        batch = run.split((data[step], run.state.hidden.transpose(0, 1)))
        for x, before in batch:
            output, after = model(x.transpose(0, 1), before.transpose(0, 1).contiguous())
            run.backward(output.square().mean())
            run.output(after.detach())
        run.state.hidden = torch.cat(batch.outputs, 1)
        optimizer.step()
    assert_on("cpu", *(state["step"] for state in optimizer.state.values()))
    return model.state_dict(), run.state.hidden


@pattern
def the_main_worker_decides(device: str) -> Any:
    model = nn.Linear(6, 4).to(device)
    model.register_buffer("order", None)
    model.place = device
    optimizer = torch.optim.SGD(model.parameters(), 0.1, 0.9)
    trainer = SimpleNamespace(device=torch.device(device), mean=None, kept=torch.zeros(0))
    train = loader()
    run = prepare(model, optimizer, trainer, microbatches=2)
    run.state.best = math.inf
    run.state.device = None
    run.state.bias = torch.zeros(4, device=device)
    run.state.history = [(torch.zeros(4), torch.zeros(4, dtype=torch.long, device=device))]
    for _ in run.epochs(2):
        for batch in run.steps(train):
            optimizer.zero_grad()
            for x, y in batch:
                run.backward(cross_entropy(model(x.to(model.place)), y.to(trainer.device)))
            optimizer.step()
            if not run.step:
                model.order = torch.arange(4, device=device)
                model.mask = model.order > 1
        if run.is_main:
            bias = model.bias.detach().clone()
            trainer.mean = bias / 2
            run.state.bias = bias  # on a CPU, the same tensor as in the history
            trainer.kept = torch.cat([trainer.kept, bias.cpu()])
            run.state.history.append((bias.cpu(), bias.argsort()))
            run.state.best = batch.loss
            run.state.device = trainer.device
    weights, order = run.broadcast((model.state_dict(), torch.arange(3)) if run.is_main else None)
    on_host, on_device = run.broadcast((model.bias.detach().cpu(), model.order))
    assert_on(device, model.order, model.mask, trainer.mean, weights["bias"], on_device)
    assert_on("cpu", trainer.kept, run.state.best, order, on_host)
    assert_on(device, run.state.bias)
    for values, ranks in run.state.history:
        assert_on("cpu", values)
        assert_on(device, ranks)
    assert run.state.device.type == device
    return weights, trainer.kept


@contextlib.contextmanager
def libraries_on_the_workers_device() -> Iterator[None]:
    """Make the libraries choose the device that `execute` got, although their scripts name the CPU."""
    device = property(lambda _: torch.empty(0, device=_worker.device).device)
    after_setup = property(lambda arguments: arguments._setup_devices and device.fget(arguments))
    with (
        mock.patch("accelerate.Accelerator.device", device),
        mock.patch("transformers.TrainingArguments.device", after_setup),
        mock.patch("nodes.frameworks.adapters.lightning.strategy._Hooks.root_device", device),
        mock.patch("lightning.pytorch.accelerators.CPUAccelerator.setup_device"),
    ):
        yield


def execute(name: str, device: str) -> Any:
    """Run a pattern, or an adapter's such as "lightning:a_stream". The result is on the CPU."""
    _worker.device = device
    torch.manual_seed(0)
    match name.split(":"):
        case ["accelerate", case]:
            from tests.integration.frameworks import accelerate_patterns

            result = accelerate_patterns.execute(case)
        case ["lightning", case]:
            from paramserver.lightning import Strategy
            from tests.integration.frameworks import lightning_patterns

            strategy = Strategy(microbatches=2)
            if case == "logging":  # a shorter `everything`, without files and progress bars
                result = lightning_patterns.fit(
                    strategy, lightning_patterns.Logging(), max_epochs=2
                )
            else:
                result = lightning_patterns.PATTERNS[case](strategy)
        case ["transformers", case]:
            from tests.integration.frameworks import trainer_cases

            trainer = trainer_cases.prepare(trainer_cases.CASES[case](Path("out")))
            trainer.args.dataloader_pin_memory = False
            trainer.args.max_steps = 4
            trainer.train()
            assert_on(device, *trainer.model.parameters())
            result = dict(trainer.model.state_dict())
        case ["example", case]:  # which chooses the simulated device itself
            model = runpy.run_path(str(ROOT / f"examples/pytorch_{case}.py"))["model"]
            result = dict(model.named_parameters())
        case _:
            result = PATTERNS[name](device)
    return tree_map_only(torch.Tensor, lambda tensor: tensor.detach().cpu(), result)


if __name__ == "__main__":
    names = sys.argv[1:]
    places = ("sim", "cpu") if "worker-1" in sys.orig_argv else ("cpu", "sim")
    with contextlib.ExitStack() as stack:
        if names[0].startswith("example:"):
            places = ("cpu",)
        elif not PATTERNS.keys() >= {*names}:
            stack.enter_context(libraries_on_the_workers_device())
        results = [execute(name, place) for name in names for place in places]
    torch.save(results, f"result-{os.getpid()}.pt")
