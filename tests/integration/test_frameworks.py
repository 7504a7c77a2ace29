"""PyTorch, JAX and transformers train through the client library, across a shard failover."""

import asyncio
import re
import signal
from collections.abc import Iterator
from contextlib import ExitStack
from importlib.util import find_spec
from pathlib import Path

import pytest

import paramserver
from paramserver.client.results import PulledTable
from paramserver.client.table import TableClient
from paramserver.config.spec.table import TableSpec
from tests.harness.process import Running

pytestmark = [pytest.mark.usefixtures("no_orphans"), pytest.mark.timeout(300)]

TRAINERS = {
    "torch": "tests.integration.push_torch",
    "jax": "tests.integration.push_jax",
    "transformers": "tests.integration.train_llama",
}
"""For each package, a script that pushes `STEPS` gradients to one table and prints its accuracy."""
STEPS = 300


# To the client library, a model of transformers is one of PyTorch.
@pytest.fixture(params=["torch", "jax", pytest.param("transformers", marks=pytest.mark.long)])
def trainer(request: pytest.FixtureRequest) -> str:
    if find_spec(request.param) is None:
        pytest.skip(f"{request.param} is not installed")
    return TRAINERS[request.param]


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[tuple[str, dict[str, Running]]]:
    """The address of a cluster with two replicas per slice, and its shard processes by name."""
    with ExitStack() as stack:

        def start(name: str, *arguments: str) -> Running:
            settings = ("--set", "cluster.replicas=2", "--set", "device.select=numpy")
            command = ("start", "--name", name, "--listen", "127.0.0.1:0", *settings, *arguments)
            return stack.enter_context(Running("paramserver", *command, cwd=tmp_path))

        coordinator = start("coordinator", "--embedded", "--roles", "none")
        coordinator.wait_until(lambda: "--join" in coordinator.stderr)
        (address,) = re.findall(r"--join ([\d.:]+)", coordinator.stderr)
        shards = {name: start(name, "--join", address) for name in ("shard-1", "shard-2")}
        for shard in shards.values():
            shard.wait_until(lambda shard=shard: "listening on" in shard.stderr)
        yield address, shards


async def count_updates(table: TableClient) -> set[int]:
    """Return the distinct numbers of updates that the table's slices have applied."""
    pulled = PulledTable(TableSpec(size=table.size))
    assert await table.pull_into(pulled, step=None, timeout=30)
    return set(pulled.versions)


def parse_accuracy(stdout: str) -> float:
    return float(stdout.removeprefix("accuracy "))


async def test_every_update_is_applied_once_when_the_primary_is_killed(
    trainer: str, cluster: tuple[str, dict[str, Running]], tmp_path: Path
) -> None:
    address, shards = cluster
    with Running(trainer, address, cwd=tmp_path) as training:
        async with paramserver.connect(address) as client:
            while not (tables := await client.tables()):
                assert training.process.poll() is None, training.stderr
                await asyncio.sleep(0.01)
            (name,) = tables
            table = await client.open_table(name)
            while max(await count_updates(table)) < 20:
                assert training.process.poll() is None, training.stderr
            # Suspend the trainer, to be sure that the kill happens before it finishes.
            training.signal(signal.SIGSTOP)
            assert max(await count_updates(table)) < STEPS - 1
            cluster_map = await client.cluster_map()
            primary, _ = cluster_map.tables[name].blocks[0].chain
            shards[cluster_map.members[primary].name].signal(signal.SIGKILL)
            training.signal(signal.SIGCONT)
            stdout, _ = await asyncio.to_thread(training.process.communicate, timeout=120)
            assert training.process.returncode == 0, training.stderr
            assert await count_updates(table) == {STEPS}
    assert parse_accuracy(stdout.decode()) > 0.85
