"""A cluster of shard processes with a storage, and a table whose weights count its pushes."""

from __future__ import annotations

import re
import signal
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import numpy as np

from paramserver import Client, Optimizer
from paramserver.checkpoint.storage.identity import init_storage
from paramserver.client.table import TableClient
from tests.harness.process import Running

SIZE = 1 << 18
GRADIENT = np.full(SIZE, -1, np.float32)
TIMEOUT = 60.0
_WEIGHTS = np.cumsum([0, *(2 - 0.5 ** np.arange(1_000_000))])
"""The weights after each number of pushes. A push after a loss of the momentum gives none of them."""


class Shards:
    """Running shards; ``address`` lists them all, for `paramserver.connect`."""

    def __init__(self, processes: list[Running]) -> None:
        self.processes = processes
        self.address = ",".join(map(_address, processes))

    def stop(self, number: signal.Signals) -> None:
        """Send all shards a signal, and wait until they have exited."""
        for running in self.processes:
            running.signal(number)
        for running in self.processes:
            assert running.process.wait(TIMEOUT) == -number, running.stderr


@contextmanager
def shards(
    directory: Path, storage: str, count: int, *settings: str, zookeeper: str | None = None
) -> Iterator[Shards]:
    """Start ``count`` shards with generated names; ``settings`` are further ``KEY=VALUE`` pairs."""
    init_storage(storage)
    keys = (
        f"cluster.storage={storage}",
        "device.select=numpy",
        "cluster.restore_delay=1",
        f"cluster.timeout={TIMEOUT}",
    )
    options = [f"--set={setting}" for setting in (*keys, *settings)]
    with ExitStack() as stack:
        processes: list[Running] = []
        for _ in range(count):
            join = ("--join", _address(processes[0])) if processes and not zookeeper else None
            coordinator = ("--zookeeper", zookeeper) if zookeeper else join or ("--embedded",)
            running = Running("paramserver", "start", *coordinator, *options, cwd=directory)
            processes.append(stack.enter_context(running))
        yield Shards(processes)


def _address(running: Running) -> str:
    running.wait_until(lambda: "listening on" in running.stderr)
    return str(re.findall(r"listening on (\S+)", running.stderr)[0])


async def open_counter(client: Client) -> TableClient:
    """Open the counting table, creating it if the cluster has none, as a user's script would."""
    return await client.create_table(
        "team/counter",
        np.zeros(SIZE, np.float32),
        optimizer=Optimizer(name="momentum", learning_rate=1.0, momentum=0.5),
        min_slice_bytes=64 << 10,
        exist_ok=True,
    )


async def count_pushes(table: TableClient) -> int:
    """Return the number of pushes of `GRADIENT` that the table has, which all slices must share."""
    values = np.unique(await table.pull())
    assert len(values) == 1, f"the slices differ: {values}"
    count = int(np.searchsorted(_WEIGHTS, values[0] - 0.01))
    assert abs(_WEIGHTS[count] - values[0]) < 0.01, f"no number of pushes gives {values[0]}"
    return count
