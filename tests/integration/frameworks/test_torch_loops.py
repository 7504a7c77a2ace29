"""Loops and models as people write them: each trains as in plain PyTorch, or is refused."""

# ruff: noqa: E402
import contextlib
import copy
from collections.abc import Callable
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any

import numpy as np
import pytest

torch = pytest.importorskip("torch")

from torch import nn, optim
from torch.nn.functional import cross_entropy
from torch.nn.utils import parametrizations, prune
from torch.optim import lr_scheduler, swa_utils
from torch.utils.checkpoint import checkpoint

import paramserver.torch
from paramserver.errors import UserError
from tests.harness.scripts import LocalRun
from tests.integration.frameworks.test_torch_semantics import (
    assert_matches,
    describe,
    local,
    network,
)
from tests.integration.frameworks.torch_models import (
    Problem,
    build,
    classification_loss,
    labeled,
    largest_difference,
    mlp,
    train_elastic,
    train_plain,
)

__all__ = ["local"]
pytestmark = [pytest.mark.filterwarnings("ignore::FutureWarning", "ignore::DeprecationWarning")]


class Recurrent(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.lstm = nn.LSTM(4, 4, 2, dropout=0.2, batch_first=True)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return self.lstm(x.view(-1, 3, 4))[0][:, -1]


class Checkpointed(nn.Module):
    """Uses one block twice."""

    def __init__(self, reentrant: bool) -> None:
        super().__init__()
        self.first, self.last, self.reentrant = nn.Linear(12, 6), nn.Linear(6, 4), reentrant
        self.block = nn.Sequential(nn.Linear(6, 6), nn.Dropout(0.2), nn.Tanh())

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        x = self.first(x)
        for _ in range(2):
            x = checkpoint(self.block, x, use_reentrant=self.reentrant)
        return self.last(x)


class Viewing(nn.Module):
    """Keeps a view of its weights in a plain attribute."""

    def __init__(self) -> None:
        super().__init__()
        self.linear = nn.Linear(12, 4)
        self.rows = self.linear.weight.detach()[1:3]

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return self.linear(x - self.rows.sum(0))


def changed(change: Callable[[nn.Module], object]) -> nn.Module:
    model = network()
    change(model[0])
    return model


MODELS: dict[str, Callable[[], nn.Module]] = {
    "weight_norm": partial(changed, nn.utils.weight_norm),
    "parametrized weight_norm": partial(changed, parametrizations.weight_norm),
    "orthogonal": partial(changed, parametrizations.orthogonal),
    "pruned": partial(changed, partial(prune.l1_unstructured, name="weight", amount=0.5)),
    "linear hook": partial(changed, lambda m: m.weight.register_hook(lambda g: 3 * g.tril())),
    "lstm": Recurrent,
    "checkpointing": partial(Checkpointed, False),
    "reentrant checkpointing": partial(Checkpointed, True),
    "a view of a parameter": Viewing,
    "compiled": lambda: torch.compile(network(), backend="aot_eager"),
    "scripted": lambda: torch.jit.script(network()),
}


@pytest.mark.parametrize("name", MODELS)
def test_models(name: str, local: LocalRun) -> None:
    def create() -> Problem:
        model = MODELS[name]()
        return Problem(model, optim.SGD(model.parameters(), 0.1, 0.5), labeled(12))

    assert_matches(create, local)


@pytest.mark.parametrize("normalize", [nn.utils.spectral_norm, parametrizations.spectral_norm])
def test_spectral_norm_iterates_once_per_step(normalize: Any, local: LocalRun) -> None:
    def create() -> Problem:
        model = changed(normalize)
        return Problem(model, optim.SGD(model.parameters(), 0.1), labeled(12), microbatches=1)

    reference, problem = build(create), build(create)
    for one in (reference, problem):
        one.loader = torch.utils.data.DataLoader(one.loader.dataset, 310, True)
    problem.microbatches = 3
    train_plain(reference)
    train_elastic(problem)
    assert largest_difference(problem.model.state_dict(), reference.model) < 2e-5


def test_a_state_dict_from_before_the_loop_has_the_final_weights(local: LocalRun) -> None:
    problem = build(mlp)
    state = problem.model.state_dict()
    train_elastic(problem)
    assert largest_difference(state, build(mlp).model) > 0.01
    assert largest_difference(state, problem.model) == 0


def test_a_loaded_transformer_needs_no_copies(tmp_path: Path) -> None:
    transformers = pytest.importorskip("transformers")
    config = transformers.GPT2Config(vocab_size=20, n_positions=8, n_embd=8, n_layer=1, n_head=1)
    transformers.GPT2LMHeadModel(config).save_pretrained(tmp_path)
    model = transformers.GPT2LMHeadModel.from_pretrained(tmp_path)
    run = paramserver.torch.prepare(model, optim.AdamW(model.parameters()), labeled(12))
    run.batches(1)
    assert all(run._parameters._shared)


Hook = Callable[[Any], object]


def train(
    problem: Problem, top: Hook = id, middle: Hook = id, bottom: Hook = id, steps: int = 12
) -> None:
    """Train in two microbatches, with additions to the loop's body that take the run."""
    run = paramserver.torch.prepare(
        problem.model, problem.optimizer, problem.loader, problem.scheduler, microbatches=2
    )
    for batch in run.batches(max_steps=steps):
        top(run)
        run.backward(problem.loss(problem.model, batch)[0])
        middle(run)
        problem.optimizer.step()
        bottom(run)


def test_switches_that_every_iteration_sets(local: LocalRun) -> None:
    """The model starts in evaluation mode, validates itself, and unfreezes a layer at step 3."""
    problem, seen = build(mlp), {}
    model = problem.model.eval()

    def top(run: Any) -> None:
        model.train()
        model[0].requires_grad_(run.step >= 3)
        seen[run.step] = model[0].bias.detach().clone()

    train(problem, top, bottom=lambda run: run.step % 2 and model.eval())
    assert [torch.equal(seen[0], seen[step]) for step in range(6)] == [True] * 4 + [False] * 2


def test_a_moving_average_in_a_buffer_has_the_weights_before_each_step(local: LocalRun) -> None:
    problem, seen = build(mlp), {}
    model, expected = problem.model, problem.model[0].bias.detach().clone()
    model.register_buffer("average", expected.clone())

    def bottom(run: Any) -> None:
        seen[run.step] = model[0].bias.detach().clone()
        model.average.lerp_(model[0].bias.detach(), 0.1)

    train(problem, bottom=bottom)
    for step in range(12):
        expected.lerp_(seen[step], 0.1)
    torch.testing.assert_close(model.average, expected)


def test_a_teacher_and_an_inner_optimizer_are_allowed(local: LocalRun) -> None:
    teacher = nn.Sequential(nn.BatchNorm1d(12), network()).eval()

    def loss(model: nn.Module, batch: Any) -> tuple[torch.Tensor, int]:
        x, y = batch
        shift = x.mul_(2).clone().requires_grad_()
        inner = optim.SGD([shift], 0.1)
        cross_entropy(teacher(shift), y).backward()
        inner.step()
        return classification_loss(model, (shift.detach(), y))

    def create() -> Problem:
        problem = mlp()
        problem.loss = loss
        return problem

    assert_matches(create, local)


def _ema_module(p: Problem) -> dict[str, Hook]:
    ema = swa_utils.AveragedModel(p.model, multi_avg_fn=swa_utils.get_ema_multi_avg_fn(0.9))
    return {"bottom": lambda _: ema.update_parameters(p.model)}


def _ema_through_data(p: Problem, start: int = 0) -> dict[str, Hook]:
    ema = copy.deepcopy(p.model)
    return {
        "bottom": lambda r: r.step >= start and ema[0].bias.data.lerp_(p.model[0].bias.data, 0.1)
    }


def _ema_in_the_model(p: Problem) -> dict[str, Hook]:
    ema = p.model[1].ema = copy.deepcopy(p.model[0]).requires_grad_(False)
    return {"bottom": lambda r: r.step == 2 and ema.bias.data.lerp_(p.model[0].bias.data, 0.1)}


def _ema_dict(p: Problem) -> dict[str, Hook]:
    shadow = {name: value.detach().clone() for name, value in p.model.named_parameters()}

    def update(_: object) -> None:
        for name, value in p.model.named_parameters():
            shadow[name] = 0.9 * shadow[name] + 0.1 * value.detach()

    return {"bottom": update}


def _second_optimizer(p: Problem) -> dict[str, Hook]:
    scale = torch.ones((), requires_grad=True)
    second = optim.SGD([scale], 1e-9)
    p.loss = lambda model, batch: (classification_loss(model, batch)[0] * (scale * 1e9), 0)
    return {"bottom": lambda _: second.step()}


def _outer_batch_norm(p: Problem) -> dict[str, Hook]:
    norm = nn.BatchNorm1d(12)
    p.loss = lambda model, batch: classification_loss(model, (norm(batch[0]), batch[1]))
    return {}


def _scaled(p: Problem, factor: Callable[[], float]) -> dict[str, Hook]:
    p.loss = lambda model, batch: (classification_loss(model, batch)[0] * factor(), 0)
    return {}


def _early_scheduler(p: Problem) -> dict[str, Hook]:
    p.scheduler = lr_scheduler.StepLR(p.optimizer, 1)
    return {"top": lambda _: p.scheduler.step()}


STATEFUL: dict[str, tuple[Callable[[Problem], dict[str, Hook]], str]] = {
    "AveragedModel": (_ema_module, "n_averaged outside the model"),
    "average through data": (_ema_through_data, r"shape \[33\] outside the model"),
    "late average": (partial(_ema_through_data, start=11), "outside the model"),
    "average in frozen parameters": (_ema_in_the_model, "modified 1.ema.bias"),
    "average in a dict": (_ema_dict, r"a copy of \d.\w+ outside the model"),
    "second optimizer": (_second_optimizer, r"shape \[\] outside the model"),
    "statistics outside the model": (_outer_batch_norm, "BatchNorm1d.running_mean outside"),
    "own counter": (lambda p: _scaled(p, count(1000).__next__), "when it was repeated"),
    "own generator": (lambda p: _scaled(p, np.random.default_rng(0).random), "was repeated"),
    "left in evaluation mode": (
        lambda p: {"bottom": lambda run: run.step == 3 and p.model.eval()},
        "model.training is still False",
    ),
    "frozen at one step": (
        lambda p: {"top": lambda run: run.step == 3 and p.model[0].requires_grad_(False)},
        "0.weight.requires_grad is still False",
    ),
    "cleared gradient": (
        lambda p: {"middle": lambda _: setattr(p.model[2].bias, "grad", None)},
        "replaced the gradient of 2.bias",
    ),
    "scheduler first": (_early_scheduler, r"scheduler.step\(\) after optimizer"),
}


@pytest.mark.parametrize("name", STATEFUL)
def test_a_loop_that_would_depend_on_the_workers_is_refused(name: str, local: LocalRun) -> None:
    prepare, message = STATEFUL[name]
    problem = build(mlp)
    with pytest.raises(UserError, match=message):
        train(problem, **prepare(problem))


def _run_out_of_memory(_: object) -> None:
    raise RuntimeError("out of memory")


def test_a_backward_pass_that_failed_is_not_pushed(local: LocalRun) -> None:
    problem = build(mlp)
    run = paramserver.torch.prepare(problem.model, problem.optimizer, problem.loader)

    def loop() -> None:
        for x, y in run.batches(1):
            hidden = problem.model[0](x)
            hidden.register_hook(_run_out_of_memory)
            with contextlib.suppress(RuntimeError):
                run.backward(cross_entropy(problem.model[1:](hidden), y))
            problem.optimizer.step()

    with pytest.raises(UserError, match=r"call run.backward\(loss\) before"):
        loop()


def test_a_batch_can_be_skipped_after_an_error(local: LocalRun) -> None:
    problem, seen = build(mlp), {}
    model = problem.model
    run = paramserver.torch.prepare(model, problem.optimizer, problem.loader)
    for x, y in run.batches(1):
        seen[run.step] = model[2].bias.detach().clone()
        hidden = model[0](x)
        if run.step in (0, 2):
            hidden.register_hook(_run_out_of_memory)
        try:
            run.backward(cross_entropy(model[1:](hidden), y))
        except RuntimeError:
            run.backward(torch.zeros(()), weight=0)
            continue
        run.log(one=1)
        problem.optimizer.step()
    assert [torch.equal(seen[i], seen[i + 1]) for i in range(4)] == [True, False, True, False]
    assert [e["metrics"]["one"] for e in local.events if e["kind"] == "epoch"] == [1]


def _tie_memory(p: Problem) -> None:
    p.model[1].decoder = nn.Parameter(p.model[0].weight.t())


def _timm_scheduler(p: Problem) -> dict[str, Any]:
    attributes = {"optimizer": p.optimizer, "step": lambda self, epoch: None}
    return {"scheduler": type("Cosine", (), attributes)()}


def _clamp(parameter: Any) -> None:
    parameter.grad.clamp_(-1, 1)


NOT_LINEAR = "0.bias has a gradient hook that is not linear"
UNSUPPORTED: dict[str, tuple[Callable[[Problem], object], str]] = {
    "clipping": (lambda p: p.model[0].bias.register_hook(lambda g: g.clamp(-5, 5)), NOT_LINEAR),
    "noise": (lambda p: p.model[0].bias.register_hook(lambda g: g + torch.randn(33)), NOT_LINEAR),
    "in place": (lambda p: p.model[0].bias.register_post_accumulate_grad_hook(_clamp), NOT_LINEAR),
    "tied memory": (_tie_memory, "1.decoder shares its memory with 0.weight"),
    "scheduler": (_timm_scheduler, r"Cosine.step\(\) needs an argument"),
}


@pytest.mark.parametrize("name", UNSUPPORTED)
def test_what_cannot_act_on_microbatches_is_refused_before_training(name: str) -> None:
    prepare, message = UNSUPPORTED[name]
    problem = build(mlp)
    changes = prepare(problem)
    with pytest.raises(UserError, match=message):
        describe(problem, **changes if isinstance(changes, dict) else {})
