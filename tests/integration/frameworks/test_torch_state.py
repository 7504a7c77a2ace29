"""PyTorch's objects continue exactly from a state file."""

# ruff: noqa: E402
from __future__ import annotations

import copy
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

torch = pytest.importorskip("torch")

from safetensors.torch import load_file

from nodes.frameworks.state import OpenState, ScriptState, decode, encode, export_model
from nodes.frameworks.torch.model_file import load_model
from nodes.frameworks.torch.state.conversion import TORCH
from paramserver.errors import UserError

nn = torch.nn
optim = torch.optim
rates = torch.optim.lr_scheduler
OPTIMIZERS = [
    name
    for name, value in vars(optim).items()
    if isinstance(value, type) and name not in ("Optimizer", "SparseAdam")
]
SCHEDULERS: list[Callable[[Any], Any]] = [
    lambda o: rates.LambdaLR(o, lambda step: 0.9**step),
    lambda o: rates.MultiplicativeLR(o, lambda _: 0.9),
    lambda o: rates.MultiStepLR(o, [1, 3]),
    lambda o: rates.SequentialLR(o, [rates.LinearLR(o), rates.CosineAnnealingLR(o, 5)], [3]),
    lambda o: rates.ChainedScheduler([rates.ConstantLR(o), rates.ExponentialLR(o, 0.9)]),
    lambda o: rates.CyclicLR(o, 0.01, 0.1, 2),
    lambda o: rates.OneCycleLR(o, 0.1, 10),
    lambda o: rates.CosineAnnealingWarmRestarts(o, 3),
    lambda o: rates.ReduceLROnPlateau(o, "max", patience=2),
    lambda o: optim.swa_utils.SWALR(o, 0.01),
]


def registered(*objects: object) -> ScriptState:
    state = ScriptState(TORCH)
    state.register(objects)
    return state


def transfer(source: ScriptState, newcomer: ScriptState, path: Path) -> None:
    source.save(path / "state", None)
    newcomer.load(OpenState(path / "state", TORCH), final=True)


def assert_continues(build: Callable[[], list[Any]], path: Path) -> None:
    """Check that a copy that is loaded after two steps takes the same next three."""

    def train(steps: int, model: Any, optimizer: Any, *others: Any) -> None:
        def closure() -> Any:  # it keeps the gradients across steps
            loss = model(torch.ones(2, 2, dtype=next(model.parameters()).dtype)).square().mean()
            loss.backward()
            return loss

        for _ in range(steps):
            loss = optimizer.step(closure).item()
            for other in others:
                if isinstance(other, optim.swa_utils.AveragedModel):
                    other.update_parameters(model)
                elif isinstance(other, rates.LRScheduler):
                    other.step(*[loss] * isinstance(other, rates.ReduceLROnPlateau))

    objects = build(), build()
    source, newcomer = (registered(*one) for one in objects)
    train(2, *objects[0])
    transfer(source, newcomer, path)
    for one in objects:
        train(3, *one)
    assert newcomer.checksums() == source.checksums()


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("name", OPTIMIZERS)
def test_every_optimizer_continues(name: str, dtype: Any, tmp_path: Path) -> None:
    def build() -> list[Any]:
        model = nn.Linear(2, 2, bias=False, dtype=dtype)
        return [model, getattr(optim, name)(model.parameters())]

    assert_continues(build, tmp_path)


@pytest.mark.parametrize("scheduler", SCHEDULERS)
def test_schedulers_and_averages_continue(scheduler: Callable[[Any], Any], tmp_path: Path) -> None:
    def build() -> list[Any]:
        model = nn.Sequential(nn.Linear(2, 2), nn.BatchNorm1d(2))
        optimizer = optim.SGD(model.parameters(), 0.1, momentum=0.9)
        others = optim.swa_utils.AveragedModel(model), torch.amp.GradScaler("cpu")
        return [model, optimizer, scheduler(optimizer), *others]

    assert_continues(build, tmp_path)


def test_tensors_of_all_kinds_keep_their_values() -> None:
    types = torch.bool, torch.bfloat16, torch.float8_e4m3fn, torch.complex64, torch.int8
    tree = [torch.arange(6).reshape(2, 3).T.to(dtype) for dtype in types]
    tree += [torch.zeros(0, 2), torch.tensor(1.0), torch.eye(2).to_sparse(), torch.Size([1])]
    assert repr(decode(encode(tree, TORCH), TORCH)) == repr(tree)


def test_a_module_keeps_what_its_state_dict_lacks(tmp_path: Path) -> None:
    models = [nn.Sequential(nn.Linear(2, 2), nn.Dropout(0.1)) for _ in range(2)]
    for model in models:
        model.register_buffer("table", torch.randn(2), persistent=False)
    source, newcomer = map(registered, models)
    models[0][1].eval().p = 0.3
    models[0][0].bias.requires_grad_(False)
    transfer(source, newcomer, tmp_path)
    linear, dropout = models[1]
    assert (dropout.training, dropout.p, linear.training) == (False, 0.3, True)
    assert (linear.bias.requires_grad, linear.weight.requires_grad) == (False, True)
    assert torch.equal(models[1].table, models[0].table)


def test_frozen_parameters_are_only_compared_until_they_change(tmp_path: Path) -> None:
    model = nn.Linear(300, 300)
    model.weight.requires_grad_(False)
    other = copy.deepcopy(model)
    source = registered(model)
    newcomer = registered(other)
    transfer(source, newcomer, tmp_path)
    assert (tmp_path / "state").stat().st_size < model.weight.nbytes
    other.weight.data += 1
    with pytest.raises(UserError, match=r"frozen parameter Linear\.weight differs"):
        transfer(source, newcomer, tmp_path)
    model.weight.data += 2
    transfer(source, newcomer, tmp_path)
    assert torch.equal(other.weight, model.weight)


@pytest.mark.parametrize("other", [nn.Linear(2, 3), nn.Linear(2, 2, dtype=torch.float64)])
def test_another_shape_or_type_is_refused_by_name(other: Any, tmp_path: Path) -> None:
    with pytest.raises(UserError, match=r"Linear does not match.*weight"):
        transfer(registered(nn.Linear(2, 2)), registered(other), tmp_path)


def test_a_copy_of_the_model_from_the_loop_reaches_a_newcomer(tmp_path: Path) -> None:
    def script(*, joins: bool) -> list[Any]:
        state = registered(model := nn.Linear(2, 2))
        own = state.variables
        if joins:
            state.load(OpenState(tmp_path / "state", TORCH), final=True)
        else:
            own.best = copy.deepcopy(model)
            own.view = model.state_dict()
            model.weight.data += 1
            state.save(tmp_path / "state", None)
        own.view["weight"] *= 2
        return [model.weight.tolist(), own.best.weight.tolist()]

    assert script(joins=False) == script(joins=True)


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_the_model_file_has_the_names_of_the_state_dict(tmp_path: Path) -> None:
    model = nn.Sequential(nn.Linear(2, 2), nn.Linear(2, 2), nn.BatchNorm1d(2)).bfloat16()
    model[1].weight = model[0].weight
    state = registered(torch.compile(model, backend="eager"), nn.MSELoss())
    transfer(state, state, tmp_path)
    export_model(tmp_path / "state", tmp_path / "model")
    torch.testing.assert_close(load_file(tmp_path / "model"), dict(model.state_dict()))
    assert load_model(model, tmp_path / "model") == []
    registered(first := nn.Linear(1, 1, False), nn.Linear(1, 1, False)).save(
        tmp_path / "state", None
    )
    export_model(tmp_path / "state", tmp_path / "model")
    assert set(load_file(tmp_path / "model")) == {"Linear.weight", "Linear_2.weight"}
    load_model(loaded := nn.Linear(1, 1, False), tmp_path / "model")
    assert torch.equal(loaded.weight, first.weight)


def test_a_fused_optimizer_continues_in_the_format_channels_last(tmp_path: Path) -> None:
    def step(model: Any, optimizer: Any) -> None:
        model(torch.linspace(0, 1, 48).view(1, 3, 4, 4)).square().mean().backward()
        optimizer.step()

    models = [nn.Conv2d(3, 2, 3).to(memory_format=torch.channels_last) for _ in range(2)]
    source, newcomer = ((m, optim.SGD(m.parameters(), 0.1, 0.9, fused=True)) for m in models)
    states = registered(*source), registered(*newcomer)
    step(*source)
    transfer(*states, tmp_path)
    step(*source)
    step(*newcomer)
    assert torch.equal(models[0].weight, models[1].weight)


CHANGES = {
    "layer was replaced": lambda model: model.add_module("0", nn.Linear(2, 2)),
    "a Tanh there": lambda model: model.add_module("1", nn.Tanh()),
    "1 hooks from the loop": lambda model: model[0].weight.register_hook(lambda grad: -grad),
}


@pytest.mark.parametrize("message", CHANGES)
def test_a_skipped_change_that_is_no_state_is_refused(message: str, tmp_path: Path) -> None:
    models = [nn.Sequential(nn.Linear(2, 2), nn.ReLU()) for _ in range(2)]
    optimizers = [optim.SGD(model.parameters()) for model in models]
    source, newcomer = map(registered, models, optimizers, strict=True)
    models[0].register_forward_hook(lambda *_: None)  # as the main worker may, to log something
    source.end_setup()
    transfer(source, newcomer, tmp_path)
    CHANGES[message](models[0])
    with pytest.raises(UserError, match=message):
        transfer(source, newcomer, tmp_path)
