"""Rounding costs neither a worker nor a run, and the checks still find real differences beside it."""

from __future__ import annotations

import itertools
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch
from torch import nn
from torch.nn import functional
from torch.utils.checkpoint import checkpoint

import paramserver.torch
from nodes.errors import NotAdmitted
from nodes.frameworks.loop import Microbatch, Precision
from nodes.frameworks.torch import precision
from nodes.frameworks.torch.noise import without_noise
from paramserver.errors import UserError
from tests.harness.arithmetic import Arithmetic
from tests.harness.script_threads import Threads
from tests.harness.scripts import script_with
from tests.integration.frameworks.test_torch_checks import WRONG, Centered, classify, fit, labeled
from tests.integration.frameworks.torch_patterns import mlp

pytestmark = pytest.mark.usefixtures("several_runs")

Loss = Callable[..., Any]
COARSE = ["tfloat32", "bfloat16"]


def deep() -> nn.Sequential:
    """Return a network that amplifies rounding errors about as much as ResNet-18 does."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(6, 256), nn.Unflatten(1, (16, 16)))
    for _ in range(8):
        model.extend([nn.Conv1d(16, 16, 3, padding=1), nn.GroupNorm(16, 16), nn.ReLU()])
    return model.extend([nn.Flatten(), nn.Linear(256, 4)])


def admit(
    directory: Path,
    devices: tuple[Any, Any],
    losses: tuple[Loss, Loss] = (classify, classify),
    *,
    build: Callable[[], Any] = deep,
    is_mixed: bool = False,
) -> None:
    """Take a step on two workers, each within its one of ``devices``, and raise their errors."""
    torch.manual_seed(0)
    data = [next(iter(labeled()))]

    def script(name: str) -> None:
        index = "ab".index(name)
        model = build()
        kind.return_value = name if is_mixed else "a GPU"
        run = paramserver.torch.prepare(model)
        for batch in run.steps(data):
            with devices[index]:
                for x, y in batch:
                    run.backward(losses[index](model, x, y))

    with mock.patch("nodes.frameworks.torch.backend.device_name") as kind:
        for worker in Threads(directory, b=("prepare", 1)).run(script).values():
            worker.result()


def step(model: Any, loss: Loss, device: Any) -> None:
    with script_with(), device:
        fit(model, loss, [next(iter(labeled()))], microbatches=2)


# Healthy workers


def by_hand(model: Any, x: Any, y: Any) -> Any:
    with Arithmetic("bfloat16"):
        return classify(model, x, y)


HEALTHY: dict[str, tuple[str, Arithmetic, Loss]] = {
    "convolution_algorithms": ("bfloat16", Arithmetic("bfloat16", "other"), classify),
    "tfloat32": ("float32", Arithmetic("tfloat32"), classify),
    "autocast": ("float32", Arithmetic("float32"), torch.autocast("cpu")(classify)),
    "by_hand": ("float32", Arithmetic("float32"), by_hand),
}


@pytest.mark.parametrize("name", HEALTHY)
def test_a_worker_that_rounds_differently_is_admitted(
    name: str, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    oldest, device, loss = HEALTHY[name]
    admit(tmp_path, (Arithmetic(oldest), device), (classify, loss))
    assert not caplog.messages


@pytest.mark.parametrize("dtype", COARSE)
def test_algorithms_that_depend_on_the_shape_pass_the_split_check(
    dtype: str, caplog: pytest.LogCaptureFixture
) -> None:
    step(deep(), classify, Arithmetic(dtype, "other"))
    assert not caplog.messages


def test_nondeterministic_kernels_do_not_fail_the_repeat_check() -> None:
    step(deep(), classify, Arithmetic("bfloat16", "random"))


# Real differences


def own_generator() -> Loss:
    generator = torch.Generator()
    return lambda model, x, y: classify(model, x + torch.randn(x.shape, generator=generator), y)


def counter_in_the_backward_pass() -> Loss:
    calls = itertools.count(1)

    def loss(model: Any, x: Any, y: Any) -> Any:
        features = model[:-1](x)
        features.register_hook(lambda grad: grad * next(calls))
        return classify(model[-1], features, y)

    return loss


def stale_variable() -> Loss:
    factors = [2.0]
    return lambda *all: classify(*all) * (factors.pop() if factors else 1.0)


MISSED_IN_BFLOAT16 = {"masked_mean_plus_penalty"}
"""The wrong losses whose gradients are off by less than the tolerances."""
UNREPEATABLE = [own_generator, counter_in_the_backward_pass, Centered]
OTHER_LOSSES: dict[str, Callable[[], Loss]] = {
    "a_factor": lambda: lambda *all: 1.1 * classify(*all),
    "label_smoothing": lambda: lambda *all: classify(*all, label_smoothing=0.3),
    "dropout": lambda: lambda model, x, y: classify(model, functional.dropout(x, 0.1), y),
    "frozen_layers": lambda: lambda model, x, y: classify(model[-1], model[:-1](x).detach(), y),
    "own_generator": own_generator,
    "stale_variable": stale_variable,
}


@pytest.mark.parametrize("dtype", [pytest.param("tfloat32", marks=pytest.mark.long), "bfloat16"])
@pytest.mark.parametrize("name", OTHER_LOSSES)
def test_a_worker_with_another_loss_is_turned_away(name: str, dtype: str, tmp_path: Path) -> None:
    devices = (Arithmetic("float32"), Arithmetic(dtype))
    with pytest.raises(
        NotAdmitted, match=r"(?s)same microbatch, .* differs.*--warn-only admission"
    ):
        admit(tmp_path, devices, (classify, OTHER_LOSSES[name]()))


@pytest.mark.parametrize("dtype", COARSE)
@pytest.mark.parametrize("name", WRONG)
def test_a_loss_that_depends_on_the_split_is_found(name: str, dtype: str) -> None:
    torch.manual_seed(0)
    model = mlp().insert(1, nn.Sequential(nn.BatchNorm1d(9), nn.Dropout()))
    if dtype == "bfloat16" and name in MISSED_IN_BFLOAT16:
        step(model, WRONG[name], Arithmetic(dtype, "other"))
    else:
        with pytest.raises(UserError, match="--warn-only split"):
            step(model, WRONG[name], Arithmetic(dtype, "other"))


@pytest.mark.parametrize("dtype", COARSE)
@pytest.mark.parametrize("create", UNREPEATABLE)
def test_an_unrepeatable_loss_is_found(create: Callable[[], Loss], dtype: str) -> None:
    torch.manual_seed(0)
    with pytest.raises(UserError, match="--warn-only repeat"):
        step(mlp(), create(), Arithmetic(dtype, "other"))


# Dropout, which a GPU fuses into other kernels


def test_attention_dropout() -> None:
    def compute(attend: Any, rate: float) -> Any:
        with without_noise([], Microbatch(2, 0)):
            output = attend(*inputs, dropout_p=rate)[0]
            return output, torch.autograd.grad(output.square().sum(), inputs)

    inputs = torch.randn(3, 2, 2, 5, 8, requires_grad=True)
    fused = torch.ops.aten._scaled_dot_product_flash_attention_for_cpu
    unfused = torch.ops.aten._scaled_dot_product_attention_math
    torch.testing.assert_close(compute(fused, 0.2), compute(unfused, 0.2), atol=1e-4, rtol=1e-4)


def test_a_recurrent_layer_has_no_dropout_in_a_probe_as_with_cudnn() -> None:
    layer = nn.GRU(3, 4, 2, dropout=0.5)
    x = torch.randn(5, 2, 3)
    with without_noise([layer], Microbatch(2, 0)):
        found = layer(x)
    assert layer.dropout == 0.5
    torch.testing.assert_close(found, layer.eval()(x))


def test_mixup_in_a_probe_does_not_depend_on_the_generator_of_the_device() -> None:
    def draw(device_seed: int, probe_seed: int) -> tuple[list[int], float]:
        torch.manual_seed(device_seed)
        with without_noise([], Microbatch(2, probe_seed)):
            return torch.randperm(16).tolist(), float(torch.distributions.Beta(1.0, 1.0).sample())

    assert draw(1, probe_seed=0) == draw(2, probe_seed=0) != draw(1, probe_seed=1)


# Precision


@pytest.mark.parametrize("dtype", ["float32", "tfloat32", "bfloat16"])
def test_the_precision_of_products_is_measured(dtype: str) -> None:
    expected = Precision.FLOAT16 if dtype == "tfloat32" else Precision.of(dtype)
    with Arithmetic(dtype):
        assert precision.precision_of_products(torch.device("cpu")) == expected


def test_a_probe_turns_the_autocast_of_the_script_off_also_in_checkpoints() -> None:
    def output() -> Any:
        with torch.autocast("cpu"):
            result = checkpoint(mlp(), torch.ones(2, 6), use_reentrant=False)
        result.sum().backward()
        return result

    with precision.without_autocast(torch.device("cpu")):
        assert output().dtype == torch.float32
    assert output().dtype == torch.bfloat16
    assert not torch.is_autocast_enabled("cpu")
