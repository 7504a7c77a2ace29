"""Shard and client roles shared by the network benchmarks."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path
from typing import NamedTuple

import numpy as np

from paramserver.base.identity import new_identity
from paramserver.checkpoint import init_storage
from paramserver.client.connect import Client, open_client
from paramserver.client.results import PulledTable
from paramserver.client.table import TableClient
from paramserver.config.sections import ClusterConfig, PeerConfig
from paramserver.config.spec.table import Optimizer
from paramserver.errors import DeadlineExceeded
from paramserver.peer.peer import Peer
from paramserver_kernels.factory import open_optimizer_device
from scripts.benchmarks.harness.channel import ParentChannel, Workload
from scripts.benchmarks.harness.commands import running
from scripts.benchmarks.harness.suite import Settings
from scripts.benchmarks.suites.jobs import set_options

TIMEOUT = 10.0
LEARNING_RATE = 1e-3


def secret_of(channel: ParentChannel) -> bytes:
    """Return the cluster's secret; empty unless the suite set one."""
    return str(channel.settings.get("secret", "")).encode()


async def shard_role(channel: ParentChannel) -> None:
    """Run a shard of `Children.start_shards`. With a secret, it is reached over TLS."""
    settings = channel.settings
    secret = secret_of(channel)
    # A peer that advertises another address than its own offers no Unix socket.
    advertise = "localhost" if secret or settings.get("tcp") else None
    config = ClusterConfig(advertise=advertise, replicas=settings["replicas"])
    peer = Peer(
        PeerConfig(cluster=config),
        new_identity(settings["peer"]),
        secret,
        shard=True,
        join=settings["join"],
        open_optimizer_device=partial(open_optimizer_device, settings["device"]),
    )
    async with peer.running():
        await channel.serve(peer.address)


async def create(client: Client, name: str, size: int, *, bsp: bool) -> TableClient:
    """Create a table of ``size`` zeros with the SGD optimizer; a BSP step has two microbatches."""
    return await client.create_table(
        name,
        np.zeros(size, np.float32),
        optimizer=Optimizer(name="sgd", learning_rate=((0, LEARNING_RATE),)),
        microbatches=2 if bsp else None,
        exist_ok=True,
    )


async def pull(table: TableClient, destination: PulledTable) -> None:
    """Pull a table into a preallocated buffer, as an ASP worker does.

    Raises:
        DeadlineExceeded: The pull timed out.
    """
    if not await table.pull_into(destination, step=None, timeout=TIMEOUT):
        raise DeadlineExceeded(f"pulling table {table.name!r} timed out after {TIMEOUT:g} s")


def client_role(
    create_workload: Callable[..., Workload],
) -> Callable[[ParentChannel], Awaitable[None]]:
    """Return a role that connects to the shard and times ``create_workload(client)``."""

    async def role(channel: ParentChannel) -> None:
        settings = channel.settings
        name = PeerConfig().cluster.name
        async with open_client(
            Client, [settings["address"]], cluster=name, secret=secret_of(channel), timeout=TIMEOUT
        ) as client:
            await channel.serve_requests("", create_workload(client, quick=settings["quick"]))

    return role


class Shards(NamedTuple):
    """The address of the first shard, and the process ids of all."""

    address: str
    pids: list[int]


@contextlib.asynccontextmanager
async def durable_shards(directory: Path, count: int, settings: Settings) -> AsyncIterator[Shards]:
    """Start ``count`` shards that checkpoint to ``directory`` on request; kill them on exit."""
    init_storage(directory)
    keys = {"cluster.storage": str(directory), "cluster.checkpoint_interval": 86400}
    options = [f"--set={text}" for text in set_options({**keys, "device.select": settings.device})]
    address = ""
    pids = []
    async with AsyncExitStack() as stack:
        for _ in range(count):
            command = "paramserver", "start", f"--join={address}" if address else "--embedded"
            shard = await stack.enter_async_context(running([*command, *options], settings.cores))
            listening = await shard.until_logged(r"listening on (\S+)")
            address = address or listening[1]
            pids.append(shard.process.pid)
        yield Shards(address, pids)
