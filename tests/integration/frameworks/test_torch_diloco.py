"""PyTorch scripts with DiLoCo and compression: equal to plain references, and robust to failures."""

# ruff: noqa: E402
import copy
import os
import re
import signal
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest

torch = pytest.importorskip("torch")

from safetensors.torch import load_file
from torch import nn, optim
from torch.nn.functional import cross_entropy
from torch.optim import lr_scheduler
from torch.utils.data import DataLoader

import paramserver.torch
from paramserver.errors import UserError
from tests.harness.gate import Gate
from tests.harness.process import Running
from tests.harness.scripts import PATIENCE, THREADS, in_process, outer_momenta
from tests.integration.frameworks import torch_models as models
from tests.integration.frameworks.test_torch_semantics import assert_matches, describe
from tests.integration.frameworks.torch_models import Problem, build, labeled, largest_difference

DILOCO = ("mode=diloco", "train.local_steps=6")
AVERAGING = (*DILOCO, "diloco.learning_rate=1", "diloco.momentum=0")
NESTEROV = (*DILOCO, "diloco.learning_rate=0.7", "diloco.fragments=1", "diloco.overlap=false")


@pytest.fixture(autouse=True)
def one_thread() -> Iterator[None]:
    threads = torch.get_num_threads()
    torch.set_num_threads(1)
    yield
    torch.set_num_threads(threads)


class Rebinding(optim.Optimizer):
    """Assigns to ``data``, and counts its steps in its groups."""

    def __init__(self, parameters: Any) -> None:
        super().__init__(parameters, {"lr": 0.2, "count": 0})

    def step(self) -> None:
        for group in self.param_groups:
            group["count"] += 1
            for p in group["params"]:
                p.data = p.data - group["lr"] / group["count"] ** 0.5 * p.grad


class MasterWeights(optim.SGD):
    def step(self) -> None:
        for p in self.param_groups[0]["params"]:
            master = self.state[p].setdefault("master", p.detach().clone())
            p.data.copy_(master.sub_(p.grad, alpha=0.1))


def wide(create: Callable[[Any], Any], microbatches: int = 1, bias: bool = True) -> Problem:
    """Return a model of four slices, whose bounds lie inside its tensors."""
    model = nn.Sequential(nn.Linear(12, 250, bias), nn.Tanh(), nn.Linear(250, 4, bias))
    optimizer = create(model.parameters())
    scheduler = lr_scheduler.CosineAnnealingLR(optimizer, 50)
    return Problem(model, optimizer, labeled(12), scheduler, 1.0, microbatches=microbatches)


def frozen_and_transposed() -> Problem:
    problem = wide(partial(optim.RMSprop, lr=0.002, centered=True, momentum=0.5), 3)
    first, _, last = problem.model.children()
    first.weight.data = first.weight.data.T.contiguous().T  # copied, as on a GPU
    last.weight.requires_grad_(False)
    return problem


def sparse() -> Problem:
    model = nn.Sequential(nn.Embedding(19, 19, sparse=True))
    return Problem(model, optim.SparseAdam(model.parameters(), 0.1), models.transformer().loader)


PROBLEMS: dict[str, Callable[[], Problem]] = {
    "adafactor": partial(wide, partial(optim.Adafactor, lr=0.05)),
    "custom": partial(wide, Rebinding),
    "asgd": partial(wide, partial(optim.ASGD, lr=0.1)),
    "frozen and transposed": frozen_and_transposed,
    "sparse gradients": sparse,
    "batch norm and dropout": models.cnn,
    "tied weights and tokens": models.transformer,
}


@pytest.mark.filterwarnings("ignore:This DataLoader will create")
@pytest.mark.parametrize("name", PROBLEMS)
def test_one_worker_with_averaging_trains_like_plain_pytorch(name: str, tmp_path: Path) -> None:
    with in_process(tmp_path, *AVERAGING) as local:
        assert_matches(PROBLEMS[name], local, 1e-4)
    assert local.result.steps == 20
    assert str(local.result.approximation).startswith("DiLoCo is not bit-identical")


def test_muon(tmp_path: Path) -> None:
    """In one round, because its bfloat16 would amplify the rounding of a synchronization."""
    with in_process(tmp_path, *AVERAGING, "train.local_steps=1000") as local:
        assert_matches(partial(wide, partial(optim.Muon, lr=0.02), bias=False), local)


def test_outer_nesterov_matches_a_reference_through_validations(tmp_path: Path) -> None:
    def create() -> Problem:
        problem = wide(partial(optim.RAdam, lr=0.01), bias=False)
        problem.model.insert(1, nn.BatchNorm1d(250, affine=False))
        problem.epochs = 3
        return problem

    reference, steps = build(create), iter(range(1, 31))
    shared, momenta = copy.deepcopy(reference.model), iter(outer_momenta(NESTEROV, 6))
    velocities = [torch.zeros_like(parameter) for parameter in shared.parameters()]

    def synchronize(*_: object) -> None:
        if next(steps) % 10 in (6, 0):  # a validation ends a round
            momentum, local = next(momenta), reference.model.parameters()
            for old, new, velocity in zip(shared.parameters(), local, velocities, strict=True):
                change = old.data - new.data
                velocity.mul_(momentum).add_(change)
                new.data.copy_(old.data.sub_(0.7 * (change + momentum * velocity)))

    reference.optimizer.register_step_post_hook(synchronize)
    models.train_plain(reference)
    problem = build(create)
    x, y = problem.loader.dataset.tensors
    with in_process(tmp_path, *NESTEROV) as local:
        models.train_elastic(
            problem,
            validation_loader=DataLoader(problem.loader.dataset, 100),
            validation_step=lambda batch: cross_entropy(problem.model(batch[0]), batch[1]),
        )
    assert largest_difference(problem.model.state_dict(), reference.model) < 1e-4
    loss = cross_entropy(problem.model.eval()(x), y).item()
    assert local.result.validation["last"]["metrics"]["loss"] == pytest.approx(loss, rel=1e-5)


def test_rounding_to_bfloat16_is_not_a_change(tmp_path: Path) -> None:
    model = nn.Linear(1, 1, bias=False).bfloat16().apply(lambda m: nn.init.ones_(m.weight))
    optimizer = optim.SGD(model.parameters(), 2.0**-8)  # one unit in the last place
    sets = "train.local_steps=1", "diloco.learning_rate=0.25", "diloco.momentum=0"
    with in_process(tmp_path, "mode=diloco", "diloco.overlap=false", *sets) as local:
        run = paramserver.torch.prepare(model, optimizer, DataLoader(range(4)))
        for _ in run.batches(max_steps=9):
            run.backward(model.weight.sum())
            optimizer.step()
    assert (local.result.steps, local.result.examples) == (9, 9)
    assert load_file(tmp_path / "model.safetensors")["weight"].item() == 1 - 9 * 2.0**-10


def test_a_gradient_of_nan_never_reaches_the_shards(tmp_path: Path) -> None:
    model = nn.Linear(1, 1)
    optimizer = optim.SGD(model.parameters(), 0.1)
    with in_process(tmp_path, *DILOCO) as local, pytest.raises(AssertionError, match="NaN"):  # noqa: PT012
        run = paramserver.torch.prepare(model, optimizer, DataLoader(range(1)))
        for _ in run.batches(1):
            run.backward((model.weight * 0).sqrt().sum())
            optimizer.step()
    assert "local steps produced NaN" in str(local.result.error)


def test_compression_trains_in_bsp(tmp_path: Path) -> None:
    exact, problem = models.train_plain(build(models.transformer)), build(models.transformer)
    with in_process(tmp_path, "train.compression=int8") as local:
        models.train_elastic(problem)
    assert local.result.loss == pytest.approx(exact[-1], rel=0.02)
    assert local.result.loss != pytest.approx(exact[-1], rel=1e-6)
    assert str(local.result.approximation).startswith("compression is not bit-identical")


def test_refusals(tmp_path: Path) -> None:
    with pytest.raises(UserError, match=r"RAdam is not supported.*--set mode=diloco"):
        describe(wide(optim.RAdam))
    rows = paramserver.torch.Embedding(2, optimizer=paramserver.SparseOptimizer())
    with in_process(tmp_path, *DILOCO):
        with pytest.raises(UserError, match=r"LBFGS.step\(\) needs an argument"):
            describe(wide(optim.LBFGS))
        with pytest.raises(UserError, match="diloco .* sparse table 0"):
            describe(Problem(nn.Sequential(rows), optim.SGD(rows.parameters()), labeled(1)))
        with pytest.raises(UserError, match="MasterWeights"):
            models.train_elastic(wide(MasterWeights))


SCRIPT = """
import time, torch, paramserver.torch
from tests.harness.gate import gate
from tests.integration.frameworks.torch_models import build, cnn, labeled

model, loader = build(cnn).model, labeled(2, 8, 8)
optimizer = torch.optim.RAdam(model.parameters(), 0.01)
scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 1 - step / 400)
run = paramserver.torch.prepare(model, optimizer, loader, scheduler)
for x, y in run.batches(max_steps=395):
    gate(run.step)
    time.sleep(0.02)  # assignments are half a second of work, and must not cover the whole run
    assert optimizer.param_groups[0]["lr"] == 0.01 * (1 - run.step / 400)
    run.backward(torch.nn.functional.cross_entropy(model(x), y))
    optimizer.step()
    scheduler.step()
x, y = loader.dataset.tensors
torch.save([model.state_dict(), (model.eval()(x).argmax(1) == y).float().mean()], "final.pt")
"""


@pytest.mark.usefixtures("no_orphans")
@pytest.mark.timeout(900)
def test_a_killed_worker_and_a_late_joiner_follow_the_schedule(tmp_path: Path) -> None:
    (tmp_path / "script.py").write_text(SCRIPT)
    gate, own = Gate(tmp_path / "gate", 100), Gate(tmp_path / "joiner", 0)
    sets = [f"--set={x}" for x in (*DILOCO, "train.compression=int4", "cluster.timeout=30")]
    options = ("--json", *THREADS, "--peers", "2", "--output", "run", *sets)
    with Running("paramserver", "run", *options, "script.py", cwd=tmp_path, **gate.env) as running:
        running.wait_until(lambda: bool(gate.arrived()), PATIENCE)
        os.kill(gate.arrived()[0], signal.SIGKILL)
        # The others stay blocked, so that steps are left for the joiner.
        (join,) = set(re.findall(r"paramserver worker (--run \S+)", running.stderr))
        command, env = ("worker", *join.split(), "script.py"), {**own.env, "OMP_NUM_THREADS": "1"}
        with Running("paramserver", *command, cwd=tmp_path, **env) as late:
            late.wait_until(lambda: bool(own.arrived()), PATIENCE)
            own.move(1000)
            gate.move(1000)
            _, result = running.finish(PATIENCE)
    assert (result["status"], result["steps"]) == ("done", 395), running.stderr
    assert result["examples"] == 39 * 310 + 5 * 32
    assert result["repeated_examples"] > 0
    assert "AssertionError" not in running.stderr
    final, accuracy = torch.load(tmp_path / "final.pt")
    saved = load_file(tmp_path / "run/model.safetensors")
    assert all(torch.equal(final[name], saved[name]) for name in final)
    assert final["1.running_var"].min() > 0
    assert accuracy > 0.4  # about 0.7, with four classes
