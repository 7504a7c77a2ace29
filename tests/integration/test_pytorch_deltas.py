"""`examples/pytorch_deltas.py` keeps a whole model on the shards, with its BatchNorm statistics."""

import signal
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, nullcontext
from pathlib import Path
from statistics import median

import numpy as np
import pytest
import torch
from torch.nn.functional import cross_entropy

import paramserver
from examples import pytorch_deltas
from paramserver.errors import UserError
from tests.harness.process import Running, run
from tests.harness.shard_thread import shard_thread

pytestmark = pytest.mark.usefixtures("no_orphans")

WORKERS = 4
RATES = (0.01, 0.02, 0.04)


@pytest.fixture(autouse=True)
def _one_thread() -> Iterator[None]:
    threads = torch.get_num_threads()
    torch.set_num_threads(1)
    yield
    torch.set_num_threads(threads)


def train(workers: int, *data: torch.Tensor, **options: float) -> torch.nn.Sequential:
    """Train the example on a new shard, with a thread for each worker, and return the model."""
    with shard_thread() as shard, paramserver.connect_sync(shard.address, timeout=60) as client:
        with ThreadPoolExecutor(workers) as pool:
            results = [
                pool.submit(pytorch_deltas.train, client, *data, **options) for _ in range(workers)
            ]
        for result in results:
            result.result()
        model: torch.nn.Sequential = pytorch_deltas.pull_model(client)
    return model.requires_grad_(False)


def test_a_stream_updates_tensors_in_place() -> None:
    weight = torch.zeros(2, 3, 4, 5).to(memory_format=torch.channels_last).requires_grad_()
    step = torch.arange(120.0).reshape(weight.shape)
    with shard_thread() as shard, paramserver.connect_sync(shard.address) as client:
        table = client.create_table("w", step)
        with table.stream_deltas(weight, max_steps=1) as stream:
            for _ in range(3):
                weight.detach().add_(step)
                stream.step()
        assert torch.equal(weight, 4 * step)
        assert np.array_equal(table.pull(), 4 * step.numpy())
        with (
            pytest.raises(UserError, match="Tensor of bfloat16"),
            table.stream_deltas(step.bfloat16()),
        ):
            pass


def normalized_model() -> torch.nn.Sequential:
    return torch.nn.Sequential(torch.nn.Linear(4, 3), torch.nn.BatchNorm1d(3))


def copy_of(model: torch.nn.Module) -> dict[str, torch.Tensor]:
    return {name: one.clone() for name, one in model.state_dict().items()}


@pytest.mark.parametrize("optimizer", [None, paramserver.Optimizer(name="adamw")])
def test_a_state_dict_with_batch_norm_is_refused_with_a_line_that_works(optimizer) -> None:
    model = normalized_model()
    with shard_thread() as shard, paramserver.connect_sync(shard.address) as client:
        for state in (model.state_dict(), [one.numpy() for one in model.state_dict().values()]):
            with pytest.raises(UserError, match=r"running statistic.*named_parameters") as caught:
                client.create_table("w", state, optimizer=optimizer)
            assert ("statistics=" in str(caught.value)) == (optimizer is None)
        client.create_table("published", model.state_dict(), versioned=True)
        parameters = dict(model.named_parameters())
        buffers = dict(model.named_buffers())
        table = client.create_table("w", parameters, statistics=buffers)
        with table.stream_deltas((parameters, buffers), max_steps=2) as stream:
            for _ in range(9):
                model(torch.randn(8, 4)).square().mean().backward()
                torch.optim.SGD(parameters.values(), lr=0.01).step()
                stream.step()
        statistics = table.pull()[1]
    assert statistics["1.num_batches_tracked"] == model[1].num_batches_tracked > 0
    assert np.array_equal(statistics["1.running_var"], model[1].running_var)


@pytest.mark.parametrize(
    ("change", "lost"),
    [
        (lambda model: model.load_state_dict(copy_of(model), assign=True), "0.weight"),
        (lambda model: setattr(model[0], "bias", torch.nn.Parameter(torch.ones(3))), "0.bias"),
        (lambda model: setattr(model, "1", torch.nn.BatchNorm1d(3)), "1.weight"),
        (lambda model: model.load_state_dict(copy_of(model)), None),
        (lambda model: setattr(model, "0", torch.nn.Sequential(model[0])), None),
        (lambda model: normalized_model().load_state_dict(copy_of(model), assign=True), None),
    ],
    ids=["assigned", "a parameter", "a layer", "copied", "wrapped", "another model"],
)
def test_a_stream_refuses_a_step_of_replaced_tensors(change, lost: str | None) -> None:
    model = normalized_model()
    parameters = dict(model.named_parameters())
    with shard_thread() as shard, paramserver.connect_sync(shard.address) as client:
        table = client.create_table("w", parameters)
        expected = pytest.raises(UserError, match=f"replaced '{lost}'") if lost else nullcontext()
        with expected, table.stream_deltas(parameters) as stream:
            parameters["1.bias"].detach().add_(1)
            stream.step()
            change(model)
            parameters["1.bias"].detach().add_(1)
            stream.step()
        assert lost or (table.pull()["1.bias"] == 2).all()


def test_reader_gets_the_statistics_of_concurrent_workers(
    seed: int, rng: np.random.Generator
) -> None:
    torch.manual_seed(seed)
    # With features this small, the true variances are far below the initial ones, which the last
    # assertion therefore rejects. After half as many steps, a part of those would still be left.
    labels = torch.tensor(rng.integers(10, size=1000))
    centers = torch.tensor(rng.normal(size=(10, 784)))
    images = (0.01 * (centers[labels] + torch.tensor(rng.normal(3, 1, (1000, 784))))).float()

    model = train(WORKERS, images, labels, steps=160, learning_rate=0.005)

    assert (model(images).argmax(dim=1) == labels).float().mean() > 0.95
    linear, batch_norm, *_ = model
    variance, mean = torch.var_mean(linear(images).detach(), dim=0)
    assert ((batch_norm.running_mean - mean).abs() / variance.sqrt()).median() < 0.2
    assert ((batch_norm.running_var / variance).log().abs() < 1).all()


# The test above checks the statistics more cheaply.
@pytest.mark.long
def test_four_processes_learn_mnist_through_a_kill(tmp_path: Path, data_dir: Path) -> None:
    example = "examples.pytorch_deltas"
    env = {"PARAMSERVER_DATA": str(data_dir)}
    with shard_thread() as shard, ExitStack() as stack:
        client = stack.enter_context(paramserver.connect_sync(shard.address))
        victim, *survivors = [
            stack.enter_context(Running(example, "train", shard.address, cwd=tmp_path, **env))
            for _ in range(WORKERS)
        ]
        victim.wait_until(lambda: "mnist" in client.tables(), seconds=300)
        # A worker pushes at least 60 deltas, so none of them has finished by then.
        victim.wait_until(lambda: shard.store.tables["mnist"].applied >= 40, seconds=300)
        victim.signal(signal.SIGKILL)
        assert victim.process.wait(30) == -signal.SIGKILL
        for worker in survivors:
            assert worker.process.wait(300) == 0, worker.stderr
        result = run(example, "score", shard.address, cwd=tmp_path, **env)
    assert result.returncode == 0, result.stderr
    print(result.stdout)
    assert float(result.stdout.removeprefix("accuracy ")) >= 0.975


# `tests/end_to_end/test_client_deltas.py` checks the parts of the rule more cheaply.
@pytest.mark.long
@pytest.mark.timeout(3600)
def test_three_clients_need_half_the_steps_of_one(
    data_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Compare the training losses, in the median of three seeds. With ``-s``, it prints them.

    One client gets the best of three learning rates, and three clients get that same rate.
    """
    monkeypatch.setenv("PARAMSERVER_DATA", str(data_dir))
    splits = [pytorch_deltas.load_mnist(training) for training in (True, False)]

    def loss(workers: int, steps: int, rate: float) -> float:
        losses = []
        for seed in range(3):
            torch.manual_seed(seed)
            model = train(workers, *splits[0], steps=steps, learning_rate=rate)
            losses.append([cross_entropy(model(x), y).item() for x, y in splits])
        training, test = map(median, zip(*losses, strict=True))
        print(f"{workers} x {steps} steps at {rate}: loss {training:.4f}, test loss {test:.4f}")
        return float(training)

    alone = {rate: loss(1, 2000, rate) for rate in RATES}
    best = min(RATES, key=alone.__getitem__)
    assert loss(3, 1000, best) <= alone[best]
