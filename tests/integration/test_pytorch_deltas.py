"""`examples/pytorch_deltas.py` keeps a whole model on the shards, with its BatchNorm statistics."""

import signal
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import numpy as np
import pytest
import torch

import paramserver
from examples import pytorch_deltas
from tests.harness.process import Running, run
from tests.harness.shard_thread import shard_thread

pytestmark = pytest.mark.usefixtures("no_orphans")

WORKERS = 4


@pytest.fixture(autouse=True)
def _one_thread() -> Iterator[None]:
    threads = torch.get_num_threads()
    torch.set_num_threads(1)
    yield
    torch.set_num_threads(threads)


def test_reader_gets_the_statistics_of_concurrent_workers(
    seed: int, rng: np.random.Generator
) -> None:
    torch.manual_seed(seed)
    # With features this small, the true variances are far below the initial ones, which the last
    # assertion therefore rejects.
    labels = torch.tensor(rng.integers(10, size=1000))
    centers = torch.tensor(rng.normal(size=(10, 784)))
    images = (0.01 * (centers[labels] + torch.tensor(rng.normal(3, 1, (1000, 784))))).float()

    with shard_thread() as shard, paramserver.connect_sync(shard.address) as client:
        with ThreadPoolExecutor(WORKERS) as pool:
            workers = [
                pool.submit(pytorch_deltas.train, client, images, labels, rounds=8)
                for _ in range(WORKERS)
            ]
        for worker in workers:
            worker.result()

        assert pytorch_deltas.score(client, images, labels) > 0.95
        model = pytorch_deltas.build_model()
        pytorch_deltas.pull(
            model, client.open_table("mnist"), client.open_table("mnist.statistics")
        )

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
        victim.wait_until(lambda: "mnist.statistics" in client.tables(), seconds=300)
        # Each round publishes about one version, so this is a quarter of the way.
        assert client.open_table("mnist.statistics").wait_for_version(newer_than=200, timeout=300)
        victim.signal(signal.SIGKILL)
        assert victim.process.wait(30) == -signal.SIGKILL
        for worker in survivors:
            assert worker.process.wait(300) == 0, worker.stderr
        result = run(example, "score", shard.address, cwd=tmp_path, **env)
    assert result.returncode == 0, result.stderr
    print(result.stdout)
    assert float(result.stdout.removeprefix("accuracy ")) >= 0.975
