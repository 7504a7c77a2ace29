"""A client's pull of a synchronous table returns one version, however fast the table changes."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable
from itertools import count

import numpy as np
import pytest

from paramserver.base.identity import PeerId
from paramserver.client.routing import Router
from paramserver.client.sparse import SparseTableClient, sparse_table_spec
from paramserver.client.table import TableClient
from paramserver.cluster.messages import CreateTable
from paramserver.config.spec.rows import SparseOptimizer
from paramserver.config.spec.slicing import MIN_SLICE_BYTES
from paramserver.config.spec.table import Optimizer, TableSpec
from paramserver.errors import DeadlineExceeded, StepGone
from paramserver.rpc.pool import ConnectionPool
from paramserver.shard.messages import HoldStep, Pull, PullRows, PushSums, Subtree
from paramserver.shard.slice import MAX_HELD_STEPS, Slice
from tests.simulation.test_steps import SIZE, TIMEOUT, Rig, simulate

pytestmark = pytest.mark.parametrize("sparse", [False, True], ids=["dense", "sparse"])

NAME = "policy"
IDS = np.arange(40)
STEP_TIME = 0.01
"""Seconds for which the writer pauses between two steps."""


class DistantPool:
    """The connections of a client whose requests take a random time of about ``delay`` seconds."""

    def __init__(self, rig: Rig, delay: float) -> None:
        self._pool = rig.peer.pool
        self._random = rig.fabric.loop.random
        self._delay = delay

    async def request(self, *args: object, **options: object) -> object:
        await asyncio.sleep(self._delay * self._random.uniform(0.5, 1.5))
        return await self._pool.request(*args, **options)  # type: ignore[arg-type]


class Policy:
    """A table on two or three shards, of which every weight is the number of its step."""

    def __init__(self, rig: Rig, *, sparse: bool) -> None:
        self.rig = rig
        self._sparse = sparse
        self.steps = self.most_held = 0

    async def create(self) -> None:
        rows = {"dim": 2, "init_scale": 0.0, "expire_after": 1}
        spec = (
            sparse_table_spec(
                NAME, rows | {"optimizer": SparseOptimizer(name="sgd", learning_rate=1.0)}, 3, 1
            )
            if self._sparse
            else TableSpec(
                size=SIZE,
                optimizer=Optimizer(name="sgd", learning_rate=1.0),
                consistency="bsp",
                min_slice_bytes=MIN_SLICE_BYTES,
            )
        )
        message = CreateTable(NAME, spec.model_dump(mode="json"), False, 1)
        await self.rig.peer.pool.request(self.rig.leader, message, timeout=TIMEOUT)
        await asyncio.sleep(1.0)
        await self.table().initialize(np.zeros(spec.size, np.float32))

    def table(self, delay: float = 0.0) -> TableClient:
        peer = self.rig.peer
        pool: ConnectionPool = DistantPool(self.rig, delay) if delay else peer.pool  # type: ignore[assignment]
        attempt = peer.view.map.tables[NAME].attempt
        return TableClient(Router(pool, peer.maps, NAME, attempt, timeout=TIMEOUT), PeerId("w", 1))

    @property
    def slices(self) -> list[Slice]:
        peers = [member.peer for member in self.rig.cluster.members if member.peer is not None]
        tables = [peer.store.tables[NAME] for peer in peers if NAME in peer.store.tables]
        return [slice_ for table in tables for slice_ in table.slices.values()]

    async def step(self) -> None:
        table = self.table()
        step = self.steps
        if self._sparse:
            ones = np.ones((len(IDS), 2))
            await SparseTableClient(table).push_microbatch(IDS, -ones, step=step, microbatch=0)
        else:
            await table.push_microbatch(-np.ones(SIZE), step=step, microbatch=0)
        self.steps += 1
        self.most_held = max(self.most_held, *(len(slice_.held) for slice_ in self.slices))

    async def step_first_slice(self, step: int) -> None:
        """Push a step to one slice only, as a client does that dies in the middle of its push."""
        table = self.table()
        subtrees = [Subtree(0, 1, 1, None, (0,) * self._sparse)]
        zeros = np.zeros(table.size, np.float32)
        await table.router.send_to_all(
            lambda call: call.request(
                PushSums(NAME, "w", 1, step, 1, subtrees, call.group.refs, 1.0), [call.part(zeros)]
            ),
            slices=[0],
        )

    @contextlib.asynccontextmanager
    async def publishing(self) -> AsyncIterator[None]:
        async def write() -> None:
            while not done:
                await self.step()
                await asyncio.sleep(STEP_TIME)

        done = False
        writer = asyncio.create_task(write())
        yield
        done = True
        await writer

    async def pull(self, *, step: int | None = None, delay: float = 0.0) -> int:
        """Pull, check that the result is one version and is not stale, and return that version."""
        table = self.table(delay)
        completed = self.steps
        pull = (
            SparseTableClient(table).pull(IDS, step=step) if self._sparse else table.pull(step=step)
        )
        assert np.unique(await pull).tolist() == [table.step]
        assert step is not None or table.step >= completed
        return table.step


def run(test: Callable[[Policy], Awaitable[None]], *, sparse: bool, replicas: int = 1) -> None:
    async def with_policy(rig: Rig) -> None:
        policy = Policy(rig, sparse=sparse)
        await policy.create()
        await test(policy)

    simulate(with_policy, shards=1 + replicas, replicas=replicas)


def test_pull_of_a_step_returns_it_or_says_that_it_is_gone(sparse: bool) -> None:
    async def test(policy: Policy) -> None:
        waiting = asyncio.create_task(policy.pull(step=3))
        for _ in range(8):
            await policy.step()
        assert (await waiting, await policy.pull(step=8), await policy.pull(step=7)) == (3, 8, 7)
        with pytest.raises(StepGone, match=f"step 5 of table '{NAME}'") as caught:
            await policy.pull(step=5)
        assert caught.value.detail["step"] == 8

    run(test, sparse=sparse)


@pytest.mark.parametrize(("readers", "delay"), [(2, 0.001), (1, 0.1), (6 * MAX_HELD_STEPS, 0.03)])
def test_readers_finish_beside_a_faster_writer_in_bounded_memory(
    sparse: bool, readers: int, delay: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("paramserver.client.rows.MAX_PULL_BYTES", 400)  # several requests per shard

    async def test(policy: Policy) -> None:
        async def read() -> None:
            for _ in range(2 if delay > STEP_TIME else 30):
                await policy.pull(delay=delay)

        async with policy.publishing():
            await asyncio.gather(*(read() for _ in range(readers)))
        assert policy.most_held <= MAX_HELD_STEPS
        assert policy.most_held or delay < STEP_TIME
        assert not any(one.held or (one.rows and one.rows.snapshots) for one in policy.slices)

    run(test, sparse=sparse)


def test_pull_survives_the_death_of_a_primary_that_holds_its_step(sparse: bool) -> None:
    async def test(policy: Policy) -> None:
        def crash(request: object) -> None:
            if isinstance(request, Pull | PullRows) and request.step and not crashed:
                cluster_map = policy.rig.peer.view.map
                crashed.append(cluster_map.members[cluster_map.tables[NAME].chains[-1][0]].name)
                policy.rig.fabric.loop.call_soon(policy.rig.cluster.member(crashed[0]).crash)

        crashed: list[str] = []
        policy.rig.fabric.request_hooks.append(crash)
        async with policy.publishing():
            while not crashed:
                await policy.pull(delay=0.03)

    run(test, sparse=sparse, replicas=2)


def test_pull_returns_the_complete_step_after_a_writer_died_in_mid_push(sparse: bool) -> None:
    async def test(policy: Policy) -> None:
        await policy.step()
        await policy.step_first_slice(1)
        assert await policy.pull() == 1
        await policy.step_first_slice(2)  # no client does this, because step 1 is not complete
        with pytest.raises(DeadlineExceeded, match="steps 1 to 3"):
            await policy.pull()

    run(test, sparse=sparse)


def test_hold_of_a_vanished_reader_ends(sparse: bool) -> None:
    async def test(policy: Policy) -> None:
        readers = count()

        async def hold(seconds: float) -> None:
            reader = str(next(readers))
            await policy.table().router.send_to_all(
                lambda call: call.request(HoldStep(NAME, call.group.refs, 0, reader, seconds))
            )
            assert all(slice_.held for slice_ in policy.slices)

        await hold(2.0)
        await asyncio.sleep(2.1)
        assert not any(slice_.held for slice_ in policy.slices)
        await hold(1000.0)
        await policy.rig.peer.pool.close()
        await asyncio.sleep(0.1)
        assert not any(slice_.held for slice_ in policy.slices)

    run(test, sparse=sparse)
