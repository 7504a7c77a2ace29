"""PyTorch scripts with local steps or compression, also through failures."""

# ruff: noqa: E402
import copy
import os
import signal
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

import paramserver.torch
from nodes.frameworks.loop.local_steps import quantization, stream
from nodes.frameworks.torch.backend import TorchBackend
from nodes.frameworks.torch.optimizer_kinds import kind_of
from paramserver.errors import UserError
from tests.harness.gate import Gate
from tests.harness.process import Running
from tests.harness.script_threads import Threads
from tests.harness.scripts import PATIENCE, THREADS, new_script, train

UNSCALED = "train.compression=none", "scale_learning_rate=false"
"""Lets each gradient count exactly, also where the weights start at zero."""


@pytest.fixture(autouse=True)
def one_thread() -> Iterator[None]:
    threads = torch.get_num_threads()
    torch.set_num_threads(1)
    yield
    torch.set_num_threads(threads)


def on_two_workers(directory: Path, script: Callable[[], Any], *sets: str) -> list[Any]:
    """Return the results of two workers on separate hosts, in cycles of two steps."""
    threads = Threads(directory, b=("prepare", 1))
    threads.take_local_steps("train.local_steps=2", *sets)
    for worker in threads.workers.values():
        worker.spans_hosts = True
    # One thread steps while the other's run, which lacks that optimizer, is in a step.
    with mock.patch.object(TorchBackend, "check_optimizer"):
        return [worker.result() for worker in threads.run(lambda _: script()).values()]


@pytest.mark.parametrize("codec", ["int8", "int4", "int2"])
def test_pytorch_quantizes_as_numpy_does(codec: str) -> None:
    values = torch.randn(2048) * torch.logspace(-42, 8, 2048, dtype=torch.float64).float()
    expected = quantization.quantize(np, codec, values.numpy())
    found = quantization.quantize(torch, codec, values)
    assert [one.tolist() for one in found] == [one.tolist() for one in expected]
    decoded = quantization.dequantize(torch, codec, *found)
    assert decoded.tolist() == quantization.dequantize(np, codec, *expected).tolist()


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_any_layout_of_the_weights_is_streamed_and_frozen_ones_stay_exact(
    dtype: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(stream, "BUCKET_SIZE", 512)
    torch.manual_seed(0)
    batches = list(torch.randn(10, 8, 40, dtype=dtype))
    initial: Any = nn.Sequential(nn.Linear(40, 50), nn.Tanh(), nn.Linear(50, 3)).to(dtype)
    initial[0].weight.data = initial[0].weight.data.T.contiguous().T
    initial[2].bias.requires_grad_(False)

    def script() -> Any:
        model = copy.deepcopy(initial)
        run = paramserver.torch.prepare(model, optimizer := optim.SGD(model.parameters(), 0.1))
        for batch in run.steps(batches):
            optimizer.zero_grad()
            for x in batch:
                run.backward(model(x).float().square().mean())
            optimizer.step()
        return model

    first, second = on_two_workers(tmp_path, script)
    with new_script():
        alone = script()
    torch.testing.assert_close(first.state_dict(), second.state_dict(), rtol=0, atol=0)
    assert torch.equal(first[2].bias, initial[2].bias)
    for layer in 0, 2:
        change = (alone[layer].weight - initial[layer].weight).norm()
        assert (first[layer].weight - alone[layer].weight).norm() < 0.5 * change


class Subclass(optim.AdamW):
    def __init__(self, groups: Any, name: str, lr: float) -> None:
        super().__init__(groups, lr)

    def step(self, closure: None = None) -> None:
        super().step()


class Lion(optim.Optimizer):
    """Stands for the optimizer of another library."""

    def __init__(self, params: Any, lr: float = 0.1, weight_decay: float = 0.0) -> None:
        super().__init__(params, {"lr": lr, "weight_decay": weight_decay})

    def direction(self, gradient: Any) -> Any:
        return gradient.sign()

    @torch.no_grad()
    def step(self) -> None:
        for group in self.param_groups:
            for one in group["params"]:
                one -= group["lr"] * (self.direction(one.grad) + group["weight_decay"] * one)


class OwnSgd(Lion):
    def direction(self, gradient: Any) -> Any:
        return gradient


@pytest.mark.parametrize(
    ("create", "kind"),
    [
        *((one, (True, True)) for one in (optim.AdamW, optim.Muon, optim.Adafactor, Lion)),
        *((one, (True, False)) for one in (optim.Adam, optim.RAdam, optim.Adagrad, optim.RMSprop)),
        *((one, (False, False)) for one in (optim.SGD, optim.ASGD, OwnSgd)),
        (partial(optim.NAdam, decoupled_weight_decay=True), (True, True)),
        (partial(optim.SGD, momentum=0.9, nesterov=True), (False, False)),
        (optim.LBFGS, None),
    ],
)
def test_an_optimizers_kind_is_found_by_trying_its_class(create: Any, kind: Any) -> None:
    optimizer = create([torch.ones(3, 5, requires_grad=True)])
    optim.lr_scheduler.LinearLR(optimizer)
    random_state = torch.get_rng_state()
    assert kind_of(optimizer) == kind
    assert not any(state.get("step") for state in optimizer.state.values())
    assert torch.equal(torch.get_rng_state(), random_state)


@pytest.mark.parametrize(
    ("create", "setting", "factor"),
    [
        (optim.AdamW, "true", 2**0.5),
        (partial(Subclass, name=""), "true", 2**0.5),
        (Lion, "true", 2**0.5),
        (optim.AdamW, "false", 1),
        (optim.SGD, "true", 1),
    ],
)
def test_a_normalized_step_is_longer_with_the_same_weight_decay(
    create: Any, setting: str, factor: float, tmp_path: Path
) -> None:
    def script() -> Any:
        moved, decayed = (torch.ones(1, requires_grad=True) for _ in range(2))
        groups = [{"params": [moved], "weight_decay": 0}, {"params": [decayed], "weight_decay": 2}]
        run = paramserver.torch.prepare(optimizer := create(groups, lr=0.01))
        for batch in run.steps([torch.ones(2)] * 30):
            optimizer.zero_grad()
            for x in batch:
                run.backward((moved * x + 0 * decayed).mean())
            before = moved.item(), decayed.item()
            optimizer.step()
            assert [(one["lr"], one["weight_decay"]) for one in groups] == [(0.01, 0), (0.01, 2)]
        return before[0] - moved.item(), decayed.item() / before[1]

    sets = ("train.compression=none", f"scale_learning_rate={setting}")
    expected = pytest.approx((0.01 * factor, 0.98), rel=1e-4)
    assert on_two_workers(tmp_path, script, *sets) == [expected] * 2


def test_a_closure_gets_the_factor_and_an_optimizer_out_of_reach_is_named(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    class Opaque(Lion):
        def __init__(self, params: Any, secret: str) -> None:
            optim.Optimizer.__init__(self, params, {"lr": None})

        def step(self) -> None:
            pass

    def script() -> float:
        weight, other = (torch.full((1,), 5.0, requires_grad=True) for _ in range(2))
        adam = optim.Adam([weight], 0.01)
        run = paramserver.torch.prepare(adam, opaque := Opaque([other], ""))

        def closure(batch: Any) -> None:
            adam.zero_grad()
            for x in batch:
                run.backward(((weight + other) * x).mean())

        for batch in run.steps([torch.ones(2)] * 30):
            before = weight.item()
            adam.step(partial(closure, batch))
            opaque.step()
            step = before - weight.item()
        return step

    assert on_two_workers(tmp_path, script) == [pytest.approx(0.01 * 2**0.5, rel=1e-3)] * 2
    assert "cannot set for Opaque: multiply" in caplog.text


@pytest.mark.filterwarnings("ignore:.*script_method:DeprecationWarning")
def test_a_changing_factor_does_not_compile_an_optimizer_again(tmp_path: Path) -> None:
    def script() -> int:
        graphs = []
        weight = torch.full((4,), 5.0, requires_grad=True)
        run = paramserver.torch.prepare(optimizer := optim.AdamW([weight], 0.001))
        step = torch.compile(optimizer.step, backend=lambda graph, _: graphs.append(graph) or graph)
        counts = {}
        for batch in run.steps([torch.ones(2, 4)] * 24):
            optimizer.zero_grad()
            for x in batch:
                run.backward((x @ weight).mean())
            step()
            counts[run.rate_factor] = len(graphs)
        assert len(counts) > 5
        return len({count for factor, count in counts.items() if factor > 1})

    assert on_two_workers(tmp_path, script) == [1, 1]


def test_one_gradient_of_sgd_moves_a_worker_only_to_the_limit_and_its_excess_follows(
    tmp_path: Path,
) -> None:
    batches = torch.zeros(40, 2, 1) + 0.5
    batches[:20] *= torch.tensor([1.0, -1.0]).repeat(10).view(20, 1, 1)
    batches[20:] = 0
    batches[20] = 1.9

    def script() -> Any:
        weight = torch.full((1,), 10.0, requires_grad=True)
        run = paramserver.torch.prepare(optimizer := optim.SGD([weight], 1.0))
        steps = []
        for batch in run.steps(list(batches)):
            optimizer.zero_grad()
            for x in batch:
                run.backward((x @ weight).mean())
            before = weight.item()
            optimizer.step()
            steps.append(before - weight.item())
        return steps[20], weight.item()

    for step, weight in on_two_workers(tmp_path, script, "train.compression=none"):
        assert step == pytest.approx(1.0, rel=0.06)
        assert weight == pytest.approx(10 - 1.9)


@pytest.mark.parametrize("kind", ["linear", "lora"])
@pytest.mark.parametrize("create", [partial(optim.SGD, lr=0.03), partial(optim.AdamW, lr=0.03)])
def test_weights_that_start_at_zero_learn_what_one_process_does(
    kind: str, create: Any, tmp_path: Path
) -> None:
    torch.manual_seed(0)
    batches = list(torch.randn(150, 16, 8))
    down = torch.randn(8, 2) / 8**0.5 if kind == "lora" else torch.eye(8)
    target = torch.randn(8, 2) @ torch.randn(2, 4) / 2

    def script() -> float:
        first = down.clone().requires_grad_(kind == "lora")
        second = torch.zeros(down.shape[1], 4, requires_grad=True)
        run = paramserver.torch.prepare(optimizer := create([first, second]))
        for batch in run.steps(batches):
            optimizer.zero_grad()
            for x in batch:
                run.backward((x @ first @ second - x @ target).square().mean())
            optimizer.step()
        return float((first @ second - target).detach().norm() / target.norm())

    with new_script():
        alone = script()
    assert max(on_two_workers(tmp_path, script, "train.compression=none")) < alone + 0.05


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_a_masked_loss_has_the_gradient_and_the_mean_of_the_whole_batch(
    dtype: Any, tmp_path: Path
) -> None:
    torch.manual_seed(0)
    masks = list(torch.eye(8)[torch.randint(8, (60,))])  # so only one worker has a loss

    def script() -> tuple[float, list[float]]:
        weight = torch.zeros(1, dtype=dtype, requires_grad=True)
        run = paramserver.torch.prepare(optimizer := optim.SGD([weight], 0.0))
        gradients = []
        losses = []
        for batch in run.steps(masks):
            optimizer.zero_grad()
            for mask in batch:
                run.backward(((weight + 3) * mask).sum() / mask.sum().clamp(1), weight=mask.sum())
            gradients.append(0.0 if weight.grad is None else weight.grad.item())
            losses.append(batch.loss.item())
            optimizer.step()
        return sum(gradients[20:]) / 40, losses

    (first, losses), (second, _) = on_two_workers(tmp_path, script, *UNSCALED)
    assert (first + second) / 2 == pytest.approx(1, abs=0.01)
    assert losses == pytest.approx([3] * 60, abs=0.01)


def test_a_huge_loss_scale_makes_no_gradient_suspicious(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    def script() -> float:
        weight = torch.full((4,), 10.0, requires_grad=True)
        scaler = torch.amp.GradScaler("cpu", 2.0**80)
        run = paramserver.torch.prepare(optimizer := optim.SGD([weight], 0.125), scaler)
        for batch in run.steps([torch.ones(2, 4)] * 8):
            optimizer.zero_grad()
            for x in batch:
                run.backward(scaler.scale((x @ weight).mean()))
            scaler.step(optimizer)
            scaler.update()
        return weight[0].item()

    assert on_two_workers(tmp_path, script, "train.compression=none") == [9, 9]
    assert not caplog.text


def test_a_rate_that_only_the_main_worker_lowers_reaches_all(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    def script() -> list[float]:
        weight = torch.zeros(4, requires_grad=True)
        optimizer = optim.SGD([weight], 0.5)
        scheduler = optim.lr_scheduler.ExponentialLR(optimizer, 0.5)
        run = paramserver.torch.prepare(optimizer, scheduler)
        rates = []
        for batch in run.steps([torch.ones(4, 4)] * 12):
            for x in batch:
                run.backward((x @ weight).mean())
            optimizer.step()
            rates += scheduler.get_last_lr()
            if run.step == 3 and run.is_main:
                scheduler.step()
        return [*rates[6:], optimizer.param_groups[0]["lr"]]

    assert on_two_workers(tmp_path, script) == [[0.25] * 7] * 2
    assert "differed in SGD.param_groups.0.lr" in caplog.text


@pytest.mark.parametrize("is_shared", [False, True])
def test_a_validation_of_a_workers_own_model_gets_a_warning(
    is_shared: bool, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    def script() -> None:
        torch.manual_seed(0)
        model = nn.Linear(4, 1)
        run = paramserver.torch.prepare(model)
        for batch in run.steps([torch.ones(4, 4)] * 6):
            for x in batch:
                run.backward(model(x).mean())
            if run.step == 3 and is_shared:
                run.evaluate([torch.ones(4, 4)], model)
            elif run.step == 3:
                model.eval().train()
        model.eval()

    on_two_workers(tmp_path, script, "scale_learning_rate=false")
    assert ("Linear.eval() within step 3" in caplog.text) != is_shared
    assert bool(caplog.text) != is_shared


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_the_gradient_of_a_rare_example_counts_in_full(dtype: Any, tmp_path: Path) -> None:
    batches = torch.ones(12, 4, 4)
    batches[4, 0] = 4096

    def script() -> Any:
        weight = torch.zeros(4, dtype=dtype, requires_grad=True)
        optimizer = optim.SGD([weight], 1.0)
        run = paramserver.torch.prepare(optimizer)
        for batch in run.steps(list(batches)):
            optimizer.zero_grad()
            for x in batch:
                run.backward((x @ weight.float()).mean())
            optimizer.step()
        return weight.detach().float()

    for found in on_two_workers(tmp_path, script, *UNSCALED):
        torch.testing.assert_close(found, -batches.mean(1).sum(0), rtol=0.02, atol=0)


def test_a_dataset_with_its_own_generator_gets_no_worker_blamed(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    class Spiky(torch.utils.data.Dataset):  # type: ignore[name-defined, misc]
        def __init__(self) -> None:
            self.rng = np.random.default_rng(0)

        def __len__(self) -> int:
            return 400

        def __getitem__(self, index: int) -> Any:
            is_spike = index > 200 and self.rng.random() < 0.05
            return torch.full((4,), 1000.0 if is_spike else 1.0)

    def script() -> None:
        weight = torch.zeros(4, requires_grad=True)
        run = paramserver.torch.prepare(weight)
        for batch in run.steps(torch.utils.data.DataLoader(Spiky(), 4)):
            for x in batch:
                run.backward((x @ weight).mean())

    on_two_workers(tmp_path, script)
    assert "wrong gradients cannot be detected" in caplog.text
    assert "hardware" not in caplog.text


@pytest.mark.parametrize("garbage", [1e30, np.nan])
def test_spoiled_running_statistics_stay_out_of_the_mean(garbage: float, tmp_path: Path) -> None:
    def script() -> Any:
        model = nn.BatchNorm1d(4)
        run = paramserver.torch.prepare(model)
        for batch in run.steps([torch.arange(256.0).view(64, 4)] * 6):
            for x in batch:
                run.backward(model(x).square().mean())
            if run.step == 3 and not run.is_main:
                model.running_mean[0] = garbage
        return model.running_mean

    for mean in on_two_workers(tmp_path, script):
        assert mean.max() < 256


def test_a_summed_loss_fits_the_size_of_the_current_batch(tmp_path: Path) -> None:
    def script() -> list[float]:
        run = paramserver.torch.prepare(weight := torch.ones(1, requires_grad=True))
        losses = []
        for batch in run.steps([torch.ones(size) for size in (8, 8, 2, 8, 8, 8)]):
            for x in batch:
                run.backward((weight * x).sum(), reduction="sum")
            losses.append(batch.loss.item())
        return losses

    assert on_two_workers(tmp_path, script) == [[8, 8, 2, 8, 8, 8]] * 2


def test_a_parameter_is_streamed_from_the_step_that_first_trains_it(tmp_path: Path) -> None:
    def script() -> float:
        model = nn.ParameterList(torch.zeros(1) for _ in range(2))
        run = paramserver.torch.prepare(model, optimizer := optim.SGD(model.parameters(), 1.0))
        largest = 0.0
        for batch in run.steps([torch.tensor([1.0, -1.0])] * 60):
            optimizer.zero_grad()
            model[1].requires_grad_(run.step % 5 == 4)
            for x in batch:
                run.backward((sum(model) * x).mean())
            optimizer.step()
            largest = max(largest, abs(model[1].item()))
        return largest

    assert on_two_workers(tmp_path, script, *UNSCALED) == [1, 1]


def test_a_model_that_is_frozen_at_each_steps_start_and_a_trained_buffer_stay_close(
    tmp_path: Path,
) -> None:
    def script() -> list[list[float]]:
        model = nn.ParameterList(torch.zeros(1) for _ in range(2))
        model.register_buffer("codebook", codebook := torch.zeros(1))
        run = paramserver.torch.prepare(model, optimizer := optim.SGD(model.parameters(), 1.0))
        seen = []
        for batch in run.steps([torch.tensor([1.0, -1.0])] * 60):
            for trained, frozen in (model, model[::-1]):
                optimizer.zero_grad()
                trained.requires_grad_(True)
                frozen.requires_grad_(False)
                for x in batch:
                    run.backward((trained * x).mean())
                optimizer.step()
            codebook += x
            seen.append([abs(one.item()) for one in (*model, codebook)])
            model[1].requires_grad_(False)
        return seen

    seen, _ = on_two_workers(tmp_path, script, *UNSCALED)
    assert np.max(seen, 0).tolist() == [3, 3, 16]  # without any exchange, they would reach 60


class WithMasterWeights(optim.SGD):
    """Updates float32 copies of the parameters."""

    @torch.no_grad()
    def step(self, closure: None = None) -> None:
        for parameter in self.param_groups[0]["params"]:
            master = self.state[parameter].setdefault("master", parameter.float())
            parameter.copy_(master.sub_(0.1 * parameter.grad))


@pytest.mark.parametrize("steps", [1, 2])
def test_an_optimizer_with_master_weights_is_refused(steps: int, tmp_path: Path) -> None:
    def script() -> None:
        torch.manual_seed(0)
        model = nn.Linear(4, 3, dtype=torch.bfloat16)
        run = paramserver.torch.prepare(model, optimizer := WithMasterWeights(model.parameters()))
        for batch in run.steps([torch.randn(8, 4, dtype=torch.bfloat16)] * steps):
            for x in batch:
                run.backward(model(x).mean())
            optimizer.step()

    with pytest.raises(UserError, match="'master' of WithMasterWeights"):
        on_two_workers(tmp_path, script)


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
def test_local_steps_survive_a_worker_that_dies(tmp_path: Path) -> None:
    (tmp_path / "script.py").write_text(SCRIPT)
    gate = Gate(tmp_path / "gate", 23)
    sets = [
        f"--set={x}"
        for x in ("train.local_steps=6", "train.compression=int4", "cluster.timeout=30")
    ]
    options = ("--json", *THREADS, "--workers", "2", "--shards", "1", "--output", "run", *sets)
    with Running("paramserver", "run", *options, "script.py", cwd=tmp_path, **gate.env) as running:
        running.wait_until(lambda: len(gate.arrived()) == 2, PATIENCE)
        os.kill(running.children()["worker-0"], signal.SIGKILL)
        gate.move(1000)
        _, result = running.finish(PATIENCE)
    assert (result["status"], result["steps"]) == ("done", 85), running.stderr
    assert "were lost with worker-0" in running.stderr
    assert result["approximation"].startswith("local steps are not bit-identical")
    assert_trained(tmp_path, 1)
