"""What the second copy of each slice costs: training and pushes with two copies, against one."""

from __future__ import annotations

import time
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

import numpy as np

from benchmarks.harness.comparing import compare
from benchmarks.harness.conversation import Conversation
from benchmarks.harness.printing import Sheet
from benchmarks.harness.processes import Side, begun, side
from benchmarks.harness.rows import Case, Ready
from benchmarks.harness.suite import Settings, Suite
from benchmarks.suites.cluster import create, on_client
from benchmarks.suites.networks import RATE
from benchmarks.suites.running import BATCH, NETWORK, Command, find_data
from paramserver.base.arrays import aligned
from paramserver.base.identity import new_identity
from paramserver.client.connect import Client
from paramserver.client.table import TableClient
from paramserver.config.sections import ClusterConfig, PeerConfig
from paramserver.peer.peer import Peer
from paramserver_kernels.factory import open_optimizer_device

TURNS = 5
QUICK_TURNS = 2
SHARDS = 2
PUSHED = 16 << 20
PUSHES = 20
QUICK_PUSHES = 2
ONE = "one copy"


async def run(settings: Settings, sheet: Sheet) -> None:
    """Measure both with two copies and with one."""
    cores = tuple(dict.fromkeys(settings.pair))
    turns = QUICK_TURNS if settings.quick else TURNS
    async with AsyncExitStack() as stack:

        async def pushing(copies: int) -> Side:
            """Start shards with so many copies of each slice, and a client."""

            async def started(name: str, **more: object) -> Side:
                found = await stack.enter_async_context(
                    side("copies", name, settings, ours=True, cores=cores, copies=copies, **more)
                )
                await begun(found)
                return found

            first = await started("shard", join=None)
            for _ in range(SHARDS - 1):
                await started("shard", join=first.address)
            return await started("client", address=first.address)

        case = Case("push/16MiB", "GB/s", 1e-9 * PUSHED)
        two, one = await pushing(2), await pushing(1)
        await compare(sheet, "copies", [case], two, {ONE: one}, turns)
    with TemporaryDirectory(prefix="bench-") as name:
        folder = Path(name)
        data, words = find_data(folder, quick=settings.quick)
        sheet.note(f"data: {words}")
        for optimizer, rate in (("sgd", RATE), ("adam", 0.0005)):
            rules = {"train.optimizer": optimizer, "train.learning_rate": rate}
            ours, other = (
                Command(folder, settings, cores, data, **{"cluster.replicas": copies, **rules})
                for copies in (2, 1)
            )
            case = Case(f"train/{NETWORK}/batch{BATCH}/{optimizer}", "examples/s", 1.0)
            await compare(sheet, "copies", [case], ours, {ONE: other}, turns)


SUITE = Suite(
    "copies",
    "training and pushes with two copies of each slice, against one copy",
    (
        "two peers train in bsp, one core each; pushes of one client to two shards (asp, sgd)",
        "all copies are on this machine, whose cores and memory do the work for each of them",
    ),
    run,
)


class Pushes:
    """A client's pushes, one after another."""

    def __init__(self, client: Client, *, quick: bool) -> None:
        self._client = client
        self._count = QUICK_PUSHES if quick else PUSHES
        self._gradient = aligned(PUSHED // 4)
        self._gradient[:] = np.random.default_rng(1).random(PUSHED // 4, np.float32)
        self._table: TableClient | None = None

    async def prepare(self) -> Ready:
        """Create the table, and warm up."""
        self._table = await create(self._client, "pushed", PUSHED // 4, bsp=False)
        await self.measure()
        return Ready()

    async def measure(self) -> dict[str, float]:
        """Push; return the seconds of one push."""
        assert self._table is not None
        start = time.perf_counter()
        for _ in range(self._count):
            await self._table.push(self._gradient, finite=True)
        return {"seconds": (time.perf_counter() - start) / self._count}


async def shard_side(conversation: Conversation) -> None:
    """Be one of the shards."""
    settings = conversation.settings
    engine = partial(open_optimizer_device, settings["device"])
    config = PeerConfig(cluster=ClusterConfig(replicas=settings["copies"]))
    me = new_identity("first" if settings["join"] is None else "second")
    peer = Peer(config, me, b"", shard=True, join=settings["join"], open_optimizer_device=engine)
    async with peer.running():
        await conversation.serve(peer.address)


SIDES = {"shard": shard_side, "client": on_client(Pushes)}
