"""PyTorch scripts with DiLoCo and compression: equal to plain references, and robust to failures."""

# ruff: noqa: E402
import copy
import os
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

import paramserver.torch
from paramserver.errors import UserError
from tests.harness.gate import Gate
from tests.harness.process import Running
from tests.harness.scripts import PATIENCE, THREADS, script_with, train

DILOCO = ("mode=diloco", "train.local_steps=6")


@pytest.fixture(autouse=True)
def one_thread() -> Iterator[None]:
    threads = torch.get_num_threads()
    torch.set_num_threads(1)
    yield
    torch.set_num_threads(threads)


@pytest.mark.parametrize("create", [partial(optim.RAdam, lr=0.01), partial(optim.ASGD, lr=0.1)])
def test_the_outer_optimizer_matches_a_reference(create: Callable[[Any], Any]) -> None:
    """A round ends after six steps, at a validation within the loop, and with each epoch."""
    torch.manual_seed(0)
    batches = [(torch.randn(8, 5), torch.randint(3, (8,))) for _ in range(10)]
    model = nn.Sequential(nn.Linear(5, 9, False), nn.BatchNorm1d(9), nn.Tanh(), nn.Linear(9, 3))
    model[0].weight.data = model[0].weight.data.T.contiguous().T
    model[3].bias.requires_grad_(False)
    sets = (*DILOCO, "diloco.learning_rate=0.7", "diloco.momentum=0.4")
    plain = copy.deepcopy(model)
    shared = copy.deepcopy(model)

    optimizer = create(plain.parameters())
    momenta = iter([0, 0.25, 0.4, 0.4, 0.4])
    velocities = [torch.zeros_like(parameter) for parameter in shared.parameters()]
    for step, (x, y) in enumerate(batches * 2, 1):
        optimizer.zero_grad()
        cross_entropy(plain(x), y).backward()
        optimizer.step()
        if step in (6, 10, 13, 16, 20):
            mean = copy.deepcopy(plain.state_dict())
            momentum = next(momenta)
            local = plain.parameters()
            for old, new, velocity in zip(shared.parameters(), local, velocities, strict=True):
                change = old.data - new.data
                velocity.mul_(momentum).add_(change)
                new.data.copy_(old.data.sub_(0.7 * (change + momentum * velocity)))

    with script_with(*sets):
        run = paramserver.torch.prepare(model, optimizer := create(model.parameters()))
        for _ in run.epochs(2):
            for batch in run.steps(batches):
                if run.step == 13:
                    run.evaluate(batches[:1], lambda pair: model(pair[0]))
                optimizer.zero_grad()
                for x, y in batch:
                    run.backward(cross_entropy(model(x), y))
                optimizer.step()
    torch.testing.assert_close(model.state_dict(), mean, atol=1e-5, rtol=1e-4)


def test_models_that_take_turns_at_being_frozen_keep_their_momentum() -> None:
    weights = [torch.zeros((), requires_grad=True) for _ in range(2)]
    with script_with(*DILOCO, "diloco.momentum=0.5", "diloco.momentum_warmup=false"):
        run = paramserver.torch.prepare(*weights, optimizer := optim.SGD(weights, 1.0))
        for batch in run.steps([torch.ones(1)] * 12):
            for trained, frozen in (weights, weights[::-1]):
                optimizer.zero_grad()
                trained.requires_grad_(True)
                frozen.requires_grad_(False)
                for x in batch:
                    run.backward((trained * x).mean())
                optimizer.step()
    assert [weight.item() for weight in weights] == [-15, -15]


def test_a_layer_that_is_frozen_between_two_rounds_stays_exact() -> None:
    model = nn.Linear(4, 3)
    with script_with(*DILOCO, "diloco.momentum=0.5", "diloco.momentum_warmup=false"):
        run = paramserver.torch.prepare(model, optimizer := optim.SGD(model.parameters(), 0.1))
        for epoch in run.epochs(3):
            if epoch == 1:
                frozen = model.weight.requires_grad_(False).clone()
            for batch in run.steps([torch.randn(8, 4)]):
                optimizer.zero_grad()
                for x in batch:
                    run.backward(model(x).mean())
                optimizer.step()
    assert torch.equal(model.weight, frozen)


class WithMasterWeights(optim.SGD):
    """Updates float32 copies of the parameters."""

    @torch.no_grad()
    def step(self, closure: None = None) -> None:
        for parameter in self.param_groups[0]["params"]:
            master = self.state[parameter].setdefault("master", parameter.float())
            parameter.copy_(master.sub_(0.1 * parameter.grad))


@pytest.mark.parametrize("steps", [1, 2])
def test_an_optimizer_with_master_weights_is_refused(steps: int) -> None:
    def script() -> None:
        model = nn.Linear(4, 3, dtype=torch.bfloat16)
        run = paramserver.torch.prepare(model, optimizer := WithMasterWeights(model.parameters()))
        for batch in run.steps([torch.randn(8, 4, dtype=torch.bfloat16)] * steps):
            for x in batch:
                run.backward(model(x).mean())
            optimizer.step()

    sets = (*DILOCO, "diloco.momentum=0.5")
    with script_with(*sets), pytest.raises(UserError, match="'master' of WithMasterWeights"):
        script()


SCRIPT = """
import os, torch, paramserver.torch
from torch import nn
from tests.harness.gate import gate

x = torch.randn(320, 16)
y = x[:, :4].argmax(1)
loader = torch.utils.data.DataLoader(torch.utils.data.TensorDataset(x, y), 32, shuffle=True)
model = nn.Sequential(nn.Linear(16, 64), nn.BatchNorm1d(64), nn.ReLU(), nn.Linear(64, 4))
optimizer, scaler = torch.optim.Adam(model.parameters(), 0.01), torch.amp.GradScaler("cpu")
run = paramserver.torch.prepare(model, optimizer, scaler)
for epoch in run.epochs(100):
    for batch in run.steps(loader):
        gate(run.step)
        optimizer.zero_grad()
        for inputs, labels in batch:
            loss = nn.functional.cross_entropy(model(inputs), labels)
            run.backward(scaler.scale(loss) * (1e38 if run.step == 3 else 1))
        scaler.step(optimizer)
        scaler.update()
        if run.step == 84:
            break
    if run.step == 85:
        break
accuracy = (model.eval()(x).argmax(1) == y).float().mean()
torch.save([model.state_dict(), accuracy, scaler.get_scale()], f"final-{os.getpid()}.pt")
"""


def assert_trained(directory: Path, workers: int) -> None:
    saved = load_file(directory / "run/model.safetensors")
    finals = [*directory.glob("final-*")]
    assert len(finals) >= workers
    for final, accuracy, scale in map(torch.load, finals):
        assert all(torch.equal(final[name], saved[name]) for name in final)
        assert final["1.running_var"].min() > 0
        assert accuracy > 0.8
        assert scale == 2**15  # the overflow has arrived


@pytest.mark.long  # the next test also compresses, through the same overflow
@pytest.mark.usefixtures("no_orphans")
@pytest.mark.timeout(900)
def test_compression_trains_through_an_overflow(tmp_path: Path) -> None:
    (tmp_path / "script.py").write_text(SCRIPT)
    options = ("--peers", "2", "--output", "run", "--set=train.compression=int8")
    result = train(tmp_path, *options, "script.py")
    assert result["approximation"].startswith("compression is not bit-identical")
    assert_trained(tmp_path, 2)


@pytest.mark.usefixtures("no_orphans")
@pytest.mark.timeout(900)
def test_diloco_survives_a_worker_that_dies_within_a_round(tmp_path: Path) -> None:
    (tmp_path / "script.py").write_text(SCRIPT)
    gate = Gate(tmp_path / "gate", 23)
    sets = [f"--set={x}" for x in (*DILOCO, "train.compression=int4", "cluster.timeout=30")]
    options = ("--json", *THREADS, "--workers", "2", "--shards", "1", "--output", "run", *sets)
    with Running("paramserver", "run", *options, "script.py", cwd=tmp_path, **gate.env) as running:
        running.wait_until(lambda: len(gate.arrived()) == 2, PATIENCE)
        os.kill(running.children()["worker-0"], signal.SIGKILL)
        gate.move(1000)
        _, result = running.finish(PATIENCE)
    assert (result["status"], result["steps"]) == ("done", 85), running.stderr
    assert "examples of steps 20 to 25 were lost" in running.stderr
    assert result["approximation"].startswith("local steps are not bit-identical")
    assert_trained(tmp_path, 1)
