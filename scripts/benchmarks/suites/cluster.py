"""A shard in a process of its own, and tables of it as a worker sees them."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial

import numpy as np

from benchmarks.harness.conversation import Conversation, Measured
from paramserver.base.identity import new_identity
from paramserver.client.connect import Client, open_client
from paramserver.client.table import PulledTable, TableClient
from paramserver.config.sections import PeerConfig
from paramserver.errors import DeadlineExceeded
from paramserver.peer.peer import Peer
from paramserver.spec.table import Optimizer
from paramserver_kernels.factory import open_optimizer_device

TIMEOUT = 10.0


async def shard_side(conversation: Conversation) -> None:
    """Be the one shard of a cluster."""
    engine = partial(open_optimizer_device, conversation.settings["device"])
    peer = Peer(PeerConfig(), new_identity("shard"), b"", shard=True, open_optimizer_device=engine)
    async with peer.running():
        await conversation.serve(peer.address)


async def create(client: Client, name: str, size: int, *, bsp: bool) -> TableClient:
    """Create a table of ``size`` zeros, updated by sgd; in bsp a step has two microbatches."""
    return await client.create_table(
        name,
        np.zeros(size, np.float32),
        optimizer=Optimizer(name="sgd", learning_rate=((0, 1e-3),)),
        microbatches=2 if bsp else None,
        exist_ok=True,
    )


async def pull(table: TableClient, copy: PulledTable) -> None:
    """Pull a table into memory that is there, as a worker does in asp.

    Raises:
        DeadlineExceeded: it was not sent in time.
    """
    if not await table.pull_into(copy, step=None, timeout=TIMEOUT):
        raise DeadlineExceeded(f"table {table.name!r} was not sent within {TIMEOUT:g} s")


def on_client(make: Callable[..., Measured]) -> Callable[[Conversation], Awaitable[None]]:
    """Return a side that measures with what ``make`` returns for a client of the shard."""

    async def answer(conversation: Conversation) -> None:
        settings, name = conversation.settings, PeerConfig().cluster.name
        async with open_client(
            Client, [settings["address"]], cluster=name, secret=b"", timeout=TIMEOUT
        ) as client:
            await conversation.answer("", make(client, quick=settings["quick"]))

    return answer
