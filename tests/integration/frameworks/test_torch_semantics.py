"""A run trains ordinary PyTorch models as PyTorch does, and refuses what it cannot reproduce."""

# ruff: noqa: E402
import copy
import random
import warnings
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock

import numpy as np
import pytest

torch = pytest.importorskip("torch")

from safetensors.torch import load_file
from torch import nn, optim
from torch.optim import lr_scheduler
from torch.utils.checkpoint import checkpoint
from torch.utils.data import DataLoader, TensorDataset, WeightedRandomSampler

import paramserver.torch
from nodes.frameworks.description import Description, Slot, TensorInfo
from nodes.frameworks.torch.loading import BatchLoader
from nodes.frameworks.torch.parameters import TorchParameters
from paramserver.errors import UserError
from tests.harness.scripts import LocalRun, in_process
from tests.integration.frameworks.torch_models import (
    PADDING,
    Problem,
    build,
    classification_loss,
    labeled,
    largest_difference,
    mlp,
    train_elastic,
    train_plain,
)

pytestmark = [pytest.mark.filterwarnings("ignore:This DataLoader will create")]


@pytest.fixture
def local(tmp_path: Path) -> Iterator[LocalRun]:
    threads = torch.get_num_threads()
    torch.set_num_threads(1)
    with in_process(tmp_path) as record:
        yield record
    torch.set_num_threads(threads)


def network() -> nn.Sequential:
    return nn.Sequential(nn.Linear(12, 9), nn.Tanh(), nn.Linear(9, 4))


def assert_matches(
    create: Callable[[], Problem], local: LocalRun, tolerance: float = 2e-5
) -> Problem:
    """Train for two epochs both ways; compare the models and the reported losses."""
    reference = build(create)
    start, reference.epochs = copy.deepcopy(reference.model.state_dict()), 2
    losses = train_plain(reference)
    problem = build(create)
    problem.epochs = 2
    train_elastic(problem)
    assert largest_difference(start, reference.model) > 0.01
    assert largest_difference(problem.model.state_dict(), reference.model) < tolerance
    reported = [event["metrics"]["loss"] for event in local.events if event["kind"] == "epoch"]
    assert reported == pytest.approx(losses, abs=tolerance)
    return problem


def two_groups(model: nn.Sequential, **second: Any) -> list[dict[str, Any]]:
    # Not in the model's order.
    return [{"params": model[2].parameters()}, {"params": model[0].parameters(), **second}]


OPTIMIZERS = {
    "sgd": lambda m: optim.SGD(two_groups(m, weight_decay=0.1), 0.1),
    "momentum in one group": lambda m: optim.SGD(two_groups(m, momentum=0.8), 0.1),
    "adam": lambda m: optim.Adam(two_groups(m, betas=(0.5, 0.9), eps=1e-3), 0.01, weight_decay=0.1),
    "decoupled": lambda m: optim.Adam(
        m.parameters(), 0.01, weight_decay=1, decoupled_weight_decay=True
    ),
    "fused adamw": lambda m: optim.AdamW(two_groups(m, lr=0.002), 0.01, fused=True),
    "adagrad": lambda m: optim.Adagrad(two_groups(m, weight_decay=0.1), 0.05),
    "rmsprop": lambda m: optim.RMSprop(two_groups(m, alpha=0.5), 0.003),
}


@pytest.mark.parametrize("name", OPTIMIZERS)
def test_optimizers(name: str, local: LocalRun) -> None:
    def create() -> Problem:
        model = network()
        return Problem(model, OPTIMIZERS[name](model), labeled(12))

    assert_matches(create, local)


SCHEDULERS = {
    "warm-up from 0": lambda o: lr_scheduler.LambdaLR(o, lambda step: min(step / 5, 1)),
    "cyclic momentum": lambda o: lr_scheduler.CyclicLR(o, 0.01, 0.2, step_size_up=3),
    "sequential": lambda o: lr_scheduler.SequentialLR(
        o, [lr_scheduler.LinearLR(o, total_iters=4), lr_scheduler.CosineAnnealingLR(o, 16)], [4]
    ),
    "per epoch": lambda o: lr_scheduler.StepLR(o, 1, 0.3),
}


@pytest.mark.parametrize("name", SCHEDULERS)
def test_schedulers_and_clipping_act_per_step(name: str, local: LocalRun) -> None:
    def create() -> Problem:
        model = network()
        optimizer = optim.SGD(two_groups(model, lr=0.3), 0.1, momentum=0.9)
        scheduler = SCHEDULERS[name](optimizer)
        return Problem(model, optimizer, labeled(12), scheduler, 0.3, 0.05, name == "per epoch")

    assert_matches(create, local)


class Experts(nn.Module):
    """Has a frozen layer, an expert that few microbatches use, and one that none does."""

    def __init__(self) -> None:
        super().__init__()
        self.frozen = nn.Linear(12, 12).requires_grad_(False)
        self.rare, self.common, self.never = (nn.Linear(12, 4) for _ in range(3))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return (self.rare if x[0, 0] > 1 else self.common)(self.frozen(x))


@pytest.mark.parametrize("kind", [optim.AdamW, partial(optim.SGD, momentum=0.9)])
def test_unused_and_frozen_parameters_are_skipped(kind: Any, local: LocalRun) -> None:
    def create() -> Problem:
        model = Experts()
        return Problem(model, kind(model.parameters(), 0.02, weight_decay=0.5), labeled(12))

    model, start = assert_matches(create, local).model, build(create).model
    assert torch.equal(model.never.weight, start.never.weight)
    assert not torch.equal(model.rare.weight, start.rare.weight)
    saved = load_file(local.result.model_file)
    assert saved.keys() == {key for key in model.state_dict() if "frozen" not in key}


class Twice(nn.Module):
    def __init__(self, norm: nn.Module) -> None:
        super().__init__()
        self.norm = norm

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return self.norm(x) + self.norm(x * x)


NORMALIZATIONS = {
    "cumulative": lambda: nn.BatchNorm1d(3, momentum=None),
    "called twice": lambda: Twice(nn.BatchNorm1d(3)),
    "instance": lambda: nn.InstanceNorm1d(3, track_running_stats=True),
    "in evaluation mode": lambda: nn.BatchNorm1d(3).eval(),
}


@pytest.mark.parametrize("name", NORMALIZATIONS)
def test_running_statistics_with_empty_microbatches(name: str, local: LocalRun) -> None:
    def create() -> Problem:
        model = nn.Sequential(NORMALIZATIONS[name](), nn.Flatten(), network())
        loader = labeled(3, 4, examples=99)  # the last step has 3 examples in 5 microbatches
        return Problem(model, optim.SGD(model.parameters(), 0.1), loader, microbatches=5)

    assert_matches(create, local)


def test_microbatches_without_tokens_are_ignored(local: LocalRun) -> None:
    def create() -> Problem:
        problem = mlp()
        problem.loader.dataset.tensors[1][torch.rand(310) < 0.75] = PADDING
        problem.loader = DataLoader(problem.loader.dataset, 32, True, drop_last=True)
        problem.microbatches = 8
        return problem

    assert_matches(create, local)
    assert local.result.examples == 2 * 288


class Augmented(TensorDataset):
    def __getitem__(self, index: int) -> Any:
        x, y = super().__getitem__(index)
        return x + torch.rand(12) * np.random.rand() * random.random(), y


@pytest.mark.parametrize("workers", [0, 2])
def test_augmentation_does_not_depend_on_loader_processes(workers: int, local: LocalRun) -> None:
    def create() -> Problem:
        problem = mlp()
        dataset = Augmented(*problem.loader.dataset.tensors)
        problem.loader = DataLoader(dataset, 32, True, num_workers=workers)
        return problem

    assert_matches(create, local)


def test_channels_last_and_sparse_gradients(local: LocalRun) -> None:
    class Model(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.conv = nn.Conv2d(3, 4, 2).to(memory_format=torch.channels_last)
            self.bias = nn.Embedding(2, 4, sparse=True)

        def forward(self, x: torch.Tensor) -> torch.Tensor:
            return self.conv(x).flatten(1) + self.bias((x[:, 0, 0, 0] > 0).long())

    def create() -> Problem:
        model = Model()
        return Problem(model, optim.SGD(model.parameters(), 0.1), labeled(3, 2, 2))

    weight = assert_matches(create, local).model.conv.weight
    assert weight.is_contiguous(memory_format=torch.channels_last)


def test_gradients_overwrite_a_used_buffer_and_accumulate_within_a_backward_pass() -> None:
    """Reentrant checkpointing accumulates into a shared parameter once per segment."""
    shared, unused = nn.Parameter(torch.tensor([1.0, 2, 3])), nn.Parameter(torch.ones(2))
    slots = [
        Slot(TensorInfo(names=("shared",), shape=(3,)), 0, 16),
        Slot(TensorInfo(names=("unused",), shape=(2,)), 16, 32),
    ]
    parameters, out = TorchParameters([shared, unused], slots), np.full(32, np.nan, np.float32)
    x = torch.ones(3, requires_grad=True)
    for _ in range(2):
        x = checkpoint(lambda x: x * shared, x, use_reentrant=True)
    parameters.backward(x.sum(), out)
    assert out.tolist() == [2, 4, 6] + [0] * 29
    assert parameters.unused_ranges() == ((16, 32),)


def test_autocast_around_the_whole_loop(local: LocalRun) -> None:
    def loss(model: nn.Module, batch: Any) -> tuple[torch.Tensor, int]:
        with torch.autocast("cpu", torch.bfloat16):
            return classification_loss(model, batch)

    reference, problem = build(mlp), build(mlp)
    reference.loss = loss
    losses = train_plain(reference)
    with torch.autocast("cpu", torch.bfloat16):
        train_elastic(problem)
    assert losses[-1] < losses[0] / 2
    assert local.result.loss == pytest.approx(losses[-1], abs=0.01)


def test_bfloat16_has_float32_master_weights(local: LocalRun) -> None:
    model = nn.Linear(1, 1, bias=False, dtype=torch.bfloat16)
    nn.init.ones_(model.weight)
    optimizer = optim.SGD(model.parameters(), 2**-12)  # a step that bfloat16 would round away
    loader = DataLoader(torch.ones(8, 1, dtype=torch.bfloat16), 2)
    run = paramserver.torch.prepare(model, optimizer, loader)
    for x in run.batches(max_steps=33):
        run.backward(model(x).mean())
        optimizer.step()
    assert load_file(local.result.model_file)["weight"].item() == 1 - 33 * 2**-12
    assert (model.weight.dtype, model.weight.item()) == (torch.bfloat16, 1 - 2**-7)


def test_parameters_and_gradients_are_views_of_the_transfer_buffers(local: LocalRun) -> None:
    problem, seen = build(mlp), set()
    weight = problem.model[0].weight
    run = paramserver.torch.prepare(problem.model, problem.optimizer, problem.loader)
    for batch in run.batches(max_steps=3):
        seen.clear()
        weight.register_post_accumulate_grad_hook(lambda p: seen.add(p.grad.data_ptr()))
        run.backward(problem.loss(problem.model, batch)[0])
        assert (weight.data_ptr(), seen) == (run._weights.ctypes.data, {run._out.ctypes.data})
        problem.optimizer.step()


def test_validation_metrics_and_early_stopping(local: LocalRun) -> None:
    model = nn.Sequential(nn.BatchNorm1d(12), nn.Dropout(0.5), network())
    optimizer, validation = optim.Adam(model.parameters(), 0.05), labeled(12, examples=1100)
    validation.dataset.tensors[1][::3] = PADDING

    def validate(batch: Any) -> dict[str, Any]:
        loss, terms = classification_loss(model, batch)
        return {"loss": loss, "weight": terms, "training": model.training}

    run = paramserver.torch.prepare(
        model,
        optimizer,
        labeled(12),
        validation_loader=validation,
        validation_step=validate,
        early_stopping={"patience": 1},
    )
    for batch in run.batches(epochs=100):
        run.backward(classification_loss(model, batch)[0])
        run.log(training=model.training, epoch=torch.tensor(run.epoch))
        optimizer.step()
    epochs = [event["metrics"] for event in local.events if event["kind"] == "epoch"]
    assert [(m["training"], m["epoch"]) for m in epochs] == [(1, i) for i in range(len(epochs))]
    assert 2 <= len(epochs) < 100
    last = [event["metrics"] for event in local.events if event["kind"] == "validation"][-1]
    expected = classification_loss(model.eval(), validation.dataset.tensors)[0].item()
    assert last == pytest.approx({"loss": expected, "training": 0}, abs=1e-5)


def _plain_backward(p: Problem) -> None:
    p.optimizer.zero_grad()
    p.model(torch.ones(12)).sum().backward()


def _unfreeze(p: Problem) -> None:
    p.model[2].bias.requires_grad_(True)


MISTAKES: dict[str, tuple[Callable[[Problem], object], str]] = {
    "clipping": (lambda p: nn.utils.clip_grad_norm_(p.model.parameters(), 1), "pass clip_norm="),
    "clipping through data": (lambda p: p.model[0].bias.grad.data.clamp_(0, 1), "pass clip_norm="),
    "plain backward": (_plain_backward, "instead of loss.backward"),
    "two steps": (lambda p: p.optimizer.step(), "once per batch"),
    "manual rate": (lambda p: p.optimizer.param_groups[0].update(lr=1), "such as LambdaLR"),
    "in-place write": (lambda p: nn.init.zeros_(p.model[0].bias), "modified 0.bias"),
    "write through data": (lambda p: p.model[2].bias.data.add_(1), "modified 2.bias"),
    "unfreezing": (_unfreeze, "unfroze"),
}


@pytest.mark.parametrize("name", MISTAKES)
def test_a_loop_that_would_be_wrong_is_refused(name: str, local: LocalRun) -> None:
    mistake, message = MISTAKES[name]
    problem = build(mlp)
    problem.model[2].bias.requires_grad_(False)
    run = paramserver.torch.prepare(problem.model, problem.optimizer, problem.loader)

    def loop() -> None:
        for batch in run.batches(1):
            run.backward(problem.loss(problem.model, batch)[0])
            mistake(problem)
            problem.optimizer.step()

    with pytest.raises(UserError, match=message):
        loop()
    assert "step" not in vars(problem.optimizer)


def test_a_scheduler_that_the_loop_does_not_step_is_refused(local: LocalRun) -> None:
    problem = build(mlp)
    scheduler = lr_scheduler.StepLR(problem.optimizer, 1)
    run = paramserver.torch.prepare(problem.model, problem.optimizer, problem.loader, scheduler)

    def loop() -> None:
        for batch in run.batches(1):
            run.backward(problem.loss(problem.model, batch)[0])
            problem.optimizer.step()

    with pytest.raises(UserError, match='scheduler_interval="epoch"'):
        loop()


@pytest.mark.parametrize("momentum", [0, 0.9])
def test_saving_an_optimizer_without_its_state_warns(momentum: float, local: LocalRun) -> None:
    model = network()
    problem = Problem(model, optim.SGD(model.parameters(), 0.1, momentum), labeled(12))
    problem.epochs = 1
    train_elastic(problem)
    with warnings.catch_warnings(record=True, action="always") as caught:
        problem.optimizer.state_dict()
    found = [(one.filename, "lacks the state" in str(one.message)) for one in caught]
    assert found == [(__file__, True)] * bool(momentum)


def test_the_warning_about_too_many_loader_processes_is_not_repeated() -> None:
    loader = DataLoader(labeled(12).dataset, 32, num_workers=1)
    with (
        mock.patch("os.sched_getaffinity", return_value=set()),
        warnings.catch_warnings(record=True, action="always") as caught,
    ):
        BatchLoader(loader, "the loader", training=True).close()
    assert not [one for one in caught if "DataLoader" in str(one.message)]


def _stepped(p: Problem) -> dict[str, Any]:
    p.loss(p.model, next(iter(p.loader)))[0].backward()
    p.optimizer.step()
    return {}


def _optimizer(kind: Any, **options: Any) -> Callable[[Problem], dict[str, Any]]:
    return lambda p: {"optimizer": kind(p.model.parameters(), 0.1, **options)}


UNSUPPORTED: dict[str, Callable[[Problem], dict[str, Any]]] = {
    "RAdam is not supported": _optimizer(optim.RAdam),
    "Mine is not supported": _optimizer(type("Mine", (optim.SGD,), {})),
    "amsgrad=True": _optimizer(optim.AdamW, amsgrad=True),
    "maximize=True": _optimizer(optim.SGD, maximize=True),
    "dampening=0.1": _optimizer(optim.SGD, momentum=0.9, dampening=0.1),
    "momentum=0.9": _optimizer(optim.RMSprop, momentum=0.9),
    "centered=True": _optimizer(optim.RMSprop, centered=True),
    "lr_decay=0.1": _optimizer(optim.Adagrad, lr_decay=0.1),
    "epsilon = 0.0": _optimizer(optim.Adam, eps=0),
    "already has state": _stepped,
    "pass it to prepare": lambda p: lr_scheduler.StepLR(p.optimizer, 1) and {},
    "ReduceLROnPlateau": lambda p: {"scheduler": lr_scheduler.ReduceLROnPlateau(p.optimizer)},
    "not in the model": lambda p: {"model": p.model[0]},
    "0.weight is float64": lambda p: {"model": p.model.double()},
    "no trainable parameters": lambda p: {"model": p.model.requires_grad_(False)},
    "must be a torch.utils.data.DataLoader": lambda p: {"loader": p.loader.dataset},
    "has a WeightedRandomSampler": lambda p: {
        "loader": DataLoader(p.loader.dataset, sampler=WeightedRandomSampler([1] * 310, 310))
    },
    "cannot be split into 33": lambda p: {"microbatches": 33},
    "clip_norm: ": lambda p: {"clip_norm": -1},
    "needs validation data": lambda p: {"early_stopping": {"patience": 1}},
}


def describe(problem: Problem, **changes: Any) -> Description:
    objects = {"model": problem.model, "optimizer": problem.optimizer, "loader": problem.loader}
    run = paramserver.torch.prepare(**objects | changes)
    run.batches(1)
    return run._description


@pytest.mark.parametrize("message", UNSUPPORTED)
def test_what_is_unsupported_is_refused_by_name(message: str) -> None:
    problem = build(mlp)
    with pytest.raises(UserError, match=message):
        describe(problem, **UNSUPPORTED[message](problem))


def _scale_data(p: Problem, factor: float) -> dict[str, Any]:
    p.loader.dataset.tensors[0].mul_(factor)
    return {}


def _widen(p: Problem) -> dict[str, Any]:
    p.model[2].bias.data = torch.zeros(5)
    return {}


DIFFERENCES: dict[str | None, Callable[[Problem], dict[str, Any]]] = {
    None: lambda p: _scale_data(p, 1 + 1e-6),
    "example 0 of the training set differs": lambda p: _scale_data(p, 255),
    "training set's length is 300, but 310": lambda p: {"loader": labeled(12, examples=300)},
    "2.bias (float32[5]) where the run has parameter 2.bias (float32[4])": _widen,
    "frozen tensor 0.bias has other values": lambda p: nn.init.ones_(p.model[0].bias) is None or {},
    "learning_rate of parameter group 0 is 0.1, but 0.01": _optimizer(optim.Adam),
    "the schedule is StepLR": lambda p: {"scheduler": lr_scheduler.StepLR(p.optimizer, 1)},
}


@pytest.mark.parametrize("message", DIFFERENCES)
def test_the_first_difference_between_workers_is_named(message: str | None) -> None:
    mine, theirs = build(mlp), build(mlp)
    for problem in (mine, theirs):
        problem.model[0].bias.requires_grad_(False)
    found = describe(mine, **DIFFERENCES[message](mine)).first_difference(describe(theirs))
    assert found is None if message is None else message in found
