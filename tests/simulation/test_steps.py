"""The shards' side of BSP on a simulated cluster, driven by table clients without a scheduler."""

from __future__ import annotations

import asyncio
import logging
import random
from collections.abc import Callable, Coroutine, Sequence
from typing import Any
from unittest.mock import Mock

import numpy as np
import pytest

from paramserver.base.arrays import Floats
from paramserver.base.identity import PeerId
from paramserver.base.spans import Span
from paramserver.client.results import PulledTable
from paramserver.client.routing import Router
from paramserver.client.steps import PartialSum, StepOutcome
from paramserver.cluster.messages import CreateTable
from paramserver.config.spec.reduction import subtrees
from paramserver.config.spec.slicing import MIN_SLICE_BYTES
from paramserver.config.spec.table import Optimizer, TableSpec
from paramserver.errors import DeadlineExceeded, RequestFailed, StepNotOpen
from paramserver.peer.peer import Peer
from paramserver.shard import replies
from paramserver.shard.messages import PushSums
from paramserver.shard.pinning import pin_snapshot
from paramserver.worker.table import WorkerTable
from tests.harness.cluster import tree_sum
from tests.harness.simulation.cluster import Cluster, Member
from tests.harness.simulation.durability import MemoryDirectory
from tests.harness.simulation.loop import SimulatedLoop
from tests.harness.simulation.network import Fabric
from tests.harness.simulation.runner import unwind
from tests.harness.simulation.trace import Trace

SIZE = 6 * 1024
MICROBATCHES = 5
TIMEOUT = 10.0
ALL = Span(0, MICROBATCHES)
INITIAL = np.random.default_rng(0).standard_normal(SIZE).astype(np.float32)
ADAM = Optimizer(name="adam", learning_rate=0.05)
CLIPPED = Optimizer(name="momentum", clip_norm=1.0, clip_value=2.0)
EACH_OPTIMIZER = pytest.mark.parametrize("optimizer", [ADAM, CLIPPED], ids=["adam", "clipped"])


@pytest.fixture(autouse=True)
def _quiet(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.CRITICAL)


def sums_of(weights: Floats, step: int, share: Span) -> list[PartialSum]:
    """Return a worker's sums. Each element depends on all slices, so a wrong version shows."""
    leaves = [np.roll(weights, 1000 * i + step) * np.float32(1.1 + i) for i in range(MICROBATCHES)]
    return [
        PartialSum(span, len(span), tree_sum(leaves[span.start : span.stop]))
        for span in subtrees(share, MICROBATCHES)
    ]


class Rig:
    """A table on a cluster of shards, whose clients run in the host's process."""

    def __init__(self, cluster: Cluster, optimizer: Optimizer) -> None:
        self.cluster = cluster
        self.fabric = cluster.fabric
        self.spec = TableSpec(
            size=SIZE,
            optimizer=optimizer,
            consistency="bsp",
            microbatches=MICROBATCHES,
            min_slice_bytes=MIN_SLICE_BYTES,
        )
        self.pushes: list[PushSums] = []
        self.fabric.request_hooks.append(
            lambda request: self.pushes.append(request) if isinstance(request, PushSums) else None
        )

    async def start(self) -> None:
        self.cluster.host.start()
        self.peer = await self.cluster.host.running()
        for member in self.cluster.members:  # the first member becomes the leader
            member.start()
            await member.running()
        await asyncio.sleep(1.0)
        self.leader = (await self.cluster.members[0].running()).address
        message = CreateTable("t", self.spec.model_dump(mode="json"), False, 1)
        await self.peer.pool.request(self.leader, message, timeout=TIMEOUT)
        await asyncio.sleep(1.0)
        await self.client().initialize(INITIAL)

    def client(self, peer: Peer | None = None) -> WorkerTable:
        peer = peer or self.peer
        attempt = peer.view.map.tables["t"].attempt
        return WorkerTable(
            Router(peer.pool, peer.maps, "t", attempt, timeout=TIMEOUT), PeerId("w", 1)
        )

    def chain(self, index: int) -> list[Member]:
        """Return the replicas of a slice, the primary first."""
        cluster_map = self.peer.view.map
        chain = cluster_map.tables["t"].chains[index]
        return [self.cluster.member(cluster_map.members[at].name) for at in chain]

    def stall(self, index: int) -> tuple[str, str]:
        """Hold back the batches that a slice's primary sends; return the link for `Fabric.heal`."""
        primary, backup, *_ = self.chain(index)
        self.fabric.silent.add((primary.name, backup.name))
        return primary.name, backup.name

    async def weights(self, step: int | None) -> PulledTable:
        buffer = PulledTable(self.spec)
        assert await self.client().pull_into(buffer, step=step, timeout=60.0, uncommitted=True)
        return buffer

    async def push(
        self, buffer: PulledTable, step: int, share: Span = ALL, *, early: bool = True
    ) -> StepOutcome:
        assert buffer.is_at_step(step)
        sums = sums_of(buffer.weights, step, share)
        return await self.client().push_sums(
            sums, step=step, microbatches=MICROBATCHES, into=buffer, early=early
        )

    async def work(self, share: Span, steps: int, step: int = 0) -> None:
        """Compute a share of every step, and go back to the committed one after a failover."""
        buffer = await self.weights(step)
        while step < steps:
            if not buffer.is_at_step(step):  # the others are ahead, so this share was not needed
                assert min(buffer.steps) > step, f"step {step} was not retained: {buffer.steps}"
                step = min(buffer.steps)
                buffer = await self.weights(step)
                continue
            await asyncio.sleep(self.fabric.loop.random.uniform(0, 0.05))
            try:
                await self.push(buffer, step, share, early=step < steps - 1)
                step += 1
            except StepNotOpen:
                step = buffer.committed
                buffer = await self.weights(step)

    async def result(self, steps: int) -> bytes:
        """Return the weights and the optimizer state at the start of a step."""
        await self.client().pull(step=steps)
        content = b""
        for index in range(self.spec.slices):
            primary = await self.chain(index)[0].running()
            snapshot = pin_snapshot(primary.store.table("t").slices[index])
            assert snapshot.step == steps
            content += b"".join(array.tobytes() for array in snapshot.tensors.values())
            snapshot.release()
        return content


def simulate[T](
    test: Callable[[Rig], Coroutine[Any, Any, T]],
    optimizer: Optimizer = ADAM,
    *,
    shards: int = 3,
    replicas: int = 2,
    seed: int = 1,
    durable: bool = False,
) -> T:
    """Run a test. The leader is no shard, so that killing a shard needs no election."""
    loop = SimulatedLoop(seed)
    random.seed(seed)
    roles = [(False, True), *[(True, False)] * shards]
    cluster = Cluster(
        Fabric(loop, Trace()),
        roles,
        timeout=TIMEOUT,
        recovery_timeout=60.0,
        work=0.004,
        replicas=replicas,
    )
    cluster.storage = MemoryDirectory() if durable else None

    async def run() -> T:
        rig = Rig(cluster, optimizer)
        async with asyncio.timeout(300.0):
            await rig.start()
            return await test(rig)

    try:
        return loop.run_until_complete(
            loop.create_task(run(), context=cluster.host.process.context.copy())
        )
    finally:
        unwind(loop)
        loop.close()


def undisturbed(optimizer: Optimizer, steps: int) -> bytes:
    """Return the result of one worker and one shard."""

    async def train(rig: Rig) -> bytes:
        await rig.work(ALL, steps)
        return await rig.result(steps)

    return simulate(train, optimizer, shards=1, replicas=1)


async def is_pending(task: asyncio.Task[Any], seconds: float = 0.3) -> bool:
    return not (await asyncio.wait([task], timeout=seconds))[0]


@pytest.mark.parametrize(
    ("optimizer", "shards", "requests"),
    [(ADAM, 1, 1), (ADAM, 3, 3), (CLIPPED, 1, 1), (CLIPPED, 3, 6)],
)
def test_requests_per_worker_and_step(optimizer: Optimizer, shards: int, requests: int) -> None:
    async def train(rig: Rig) -> bytes:
        await asyncio.gather(rig.work(Span(0, 3), 4), rig.work(Span(3, 5), 4))
        assert len(rig.pushes) == 2 * 4 * requests
        assert sum(bool(push.subtrees) for push in rig.pushes) == 2 * 4 * shards
        return await rig.result(4)

    assert simulate(train, optimizer, shards=shards) == undisturbed(optimizer, 4)


@EACH_OPTIMIZER
def test_sums_that_exceed_a_frame_are_split(
    optimizer: Optimizer, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A worker sends a model to average once per microbatch, however many it has taken over."""

    async def train(rig: Rig) -> bytes:
        await asyncio.gather(rig.work(Span(0, 1), 2), rig.work(Span(1, 5), 2))
        assert max(len(push.subtrees) for push in rig.pushes) == 1
        return await rig.result(2)

    monkeypatch.setattr("paramserver.client.steps.MAX_SUMS_BYTES", 1)
    assert simulate(train, optimizer) == undisturbed(optimizer, 2)


def test_only_an_early_reply_shows_an_uncommitted_step() -> None:
    async def test(rig: Rig) -> None:
        buffer = await rig.weights(0)
        link = rig.stall(0)
        before = await rig.weights(0)
        assert (await rig.push(buffer, 0)).committed == 0
        assert (await rig.weights(1)).is_at_step(1)
        seen = PulledTable(rig.spec)
        assert await rig.client().pull_into(seen, step=0, timeout=1.0)
        assert (seen.steps[0], seen.committed) == (0, 0)
        waiting: list[asyncio.Task[Any]] = [
            asyncio.create_task(rig.client().pull(step=1)),
            asyncio.create_task(rig.client().checkpoint()),
            asyncio.create_task(rig.push(before, 0, early=False)),
        ]
        assert all([await is_pending(task, 0.1) for task in waiting])
        waiting.append(asyncio.create_task(rig.push(buffer, 1)))
        assert await is_pending(waiting[-1]), "a slice may be only one step ahead of its backups"
        rig.fabric.heal(link)
        _, _, again, following = await asyncio.gather(*waiting)
        assert (again.duplicate, again.committed >= 1) == (True, True)
        assert not following.duplicate

    simulate(test, durable=True)


def test_library_pull_never_shows_a_step_that_is_undone() -> None:
    async def test(rig: Rig) -> None:
        buffer = await rig.weights(0)
        await rig.client().pull()  # takes the read lease
        rig.stall(0)
        await rig.push(buffer, 0)
        assert (await rig.client().pull())[0] == INITIAL[0] != buffer.weights[0]

    simulate(test)


def test_steps_do_not_wake_the_requests_of_other_tables(monkeypatch: pytest.MonkeyPatch) -> None:
    async def test(rig: Rig) -> None:
        message = CreateTable("idle", rig.spec.model_dump(mode="json"), False, 1)
        await rig.peer.pool.request(rig.leader, message, timeout=TIMEOUT)
        await asyncio.sleep(1.0)
        peer = rig.peer
        router = Router(
            peer.pool, peer.maps, "idle", peer.view.map.tables["idle"].attempt, timeout=TIMEOUT
        )
        pull = asyncio.create_task(WorkerTable(router, PeerId("idler", 1)).pull(step=1))
        await asyncio.sleep(0.1)
        before = len(checks.call_args_list)
        await rig.work(ALL, 3)
        assert not pull.done()
        assert {call.args[0].name for call in checks.call_args_list[before:]} == {"t"}

    checks = Mock(wraps=replies.has_reached)
    monkeypatch.setattr(replies, "has_reached", checks)
    simulate(test)


def test_read_lease_needs_the_confirmation_of_the_tail() -> None:
    async def test(rig: Rig) -> None:
        await asyncio.sleep(2.0)
        primary, middle, tail = rig.chain(0)
        rig.fabric.silent.add((middle.name, tail.name))
        table = (await primary.running()).store.table("t")
        for _ in range(15):
            assert not table.replication.has_read_lease([table.slices[0]])
            await asyncio.sleep(0.1)

    simulate(test, replicas=3)


def test_missing_read_lease_is_reported_as_such() -> None:
    async def test(rig: Rig) -> None:
        rig.fabric.request_hooks.append(lambda _: rig.stall(0))  # also stalls any new backup
        await asyncio.sleep(2.0)
        with pytest.raises(DeadlineExceeded, match="no read lease"):
            await rig.client().pull()

    simulate(test)


def test_step_is_applied_after_the_commit_although_its_pushes_were_abandoned() -> None:
    async def test(rig: Rig) -> None:
        buffer = await rig.weights(0)
        link = rig.stall(0)
        await rig.push(buffer, 0)
        push = asyncio.create_task(rig.push(buffer, 1))
        assert await is_pending(push)
        push.cancel()
        rig.fabric.cut("host", link[0])
        rig.fabric.heal(link)
        await rig.client().pull(step=2)

    simulate(test)


@EACH_OPTIMIZER
@pytest.mark.parametrize("lost", [(0,), (0, 5)], ids=["one primary", "two primaries"])
def test_primaries_are_lost_with_the_only_worker_that_had_their_early_reply(
    optimizer: Optimizer, lost: Sequence[int]
) -> None:
    """Slice 0 falls back to step 1, while the others have gone on to step 2 or 3."""

    async def train(rig: Rig) -> bytes:
        buffer = await rig.weights(0)
        doomed = [rig.chain(index)[0] for index in lost]
        await rig.push(buffer, 0, early=False)
        rig.stall(0)
        await rig.push(buffer, 1)
        await asyncio.sleep(0.1)
        rig.stall(lost[-1])
        push = asyncio.create_task(rig.push(buffer, 2))
        assert await is_pending(push)
        push.cancel()
        for member in doomed:
            member.crash(silently=False)
        await asyncio.sleep(3.0)
        state = await rig.weights(None)
        assert (min(state.steps), max(state.steps), state.committed) == (1, 3, 1)
        await asyncio.gather(rig.work(Span(0, 1), 5, step=1), rig.work(Span(1, 5), 5, step=1))
        return await rig.result(5)

    assert simulate(train, optimizer, shards=3, replicas=3) == undisturbed(optimizer, 5)


@EACH_OPTIMIZER
def test_workers_that_each_lack_the_reply_of_another_lost_primary_do_not_deadlock(
    optimizer: Optimizer,
) -> None:
    """Each new primary needs the sums of the worker that got its predecessor's reply."""

    async def train(rig: Rig) -> bytes:
        primaries = [rig.chain(0)[0], rig.chain(5)[0]]
        workers = [rig.peer, await rig.cluster.members[0].running()]
        for worker in workers:
            await rig.client(worker).pull()  # connects
        for index, primary, worker in zip((0, 5), primaries, workers, strict=True):
            rig.stall(index)
            rig.fabric.silent.add((primary.name, worker.me.name))

        async def work(peer: Peer, share: Span) -> None:
            sums = sums_of(INITIAL, 0, share)
            for early in (True, False):
                await rig.client(peer).push_sums(
                    sums, step=0, microbatches=MICROBATCHES, into=None, early=early
                )

        pushes = asyncio.gather(*map(work, workers, (Span(0, 3), Span(3, 5)), strict=True))
        await asyncio.sleep(0.1)
        for primary in primaries:
            primary.crash(silently=False)
        await asyncio.wait_for(pushes, 2 * TIMEOUT)
        return await rig.result(1)

    assert simulate(train, optimizer, replicas=3) == undisturbed(optimizer, 1)


def test_push_to_an_undone_step_fails_at_once() -> None:
    async def test(rig: Rig) -> None:
        buffer = await rig.weights(0)
        now = rig.fabric.loop.time
        rig.stall(0)
        await rig.push(buffer, 0)
        rig.chain(0)[0].crash(silently=False)
        began = now()
        with pytest.raises(StepNotOpen, match="t/0.* at step 0"):
            await rig.push(buffer, 1, Span(0, 1))  # the other primaries wait for more microbatches
        assert now() - began < 2.0
        assert not buffer.is_at_step(1)

    simulate(test)


def test_pending_push_polls_without_its_body_and_follows_a_frozen_primary() -> None:
    async def test(rig: Rig) -> None:
        first = await rig.weights(0)
        second = await rig.weights(0)
        push = asyncio.create_task(rig.push(first, 0, Span(0, 4)))
        assert await is_pending(push, 3 * TIMEOUT)
        assert sum(bool(push.subtrees) for push in rig.pushes) == 3 < len(rig.pushes)
        rig.fabric.loop.freeze(rig.chain(0)[0].process)
        async with asyncio.timeout(TIMEOUT / 2):
            await rig.push(second, 0, Span(4, 5))
            await push
        assert first.is_at_step(1)

    simulate(test)


def test_held_is_the_wait_for_the_other_workers() -> None:
    async def test(rig: Rig) -> None:
        push = asyncio.create_task(rig.push(await rig.weights(0), 0, Span(0, 4)))
        buffer = await rig.weights(0)
        await asyncio.sleep(7.0)
        assert (await rig.push(buffer, 0, Span(4, 5))).held < 0.1
        assert (await push).held == pytest.approx(7.0, abs=0.1)

    simulate(test)


def test_silent_primary_fails_a_push_although_the_others_keep_replying() -> None:
    async def test(rig: Rig) -> None:
        push = asyncio.create_task(rig.push(await rig.weights(0), 0, Span(0, 4)))
        assert await is_pending(push, 2 * TIMEOUT)
        rig.fabric.loop.freeze(rig.chain(0)[0].process)
        with pytest.raises(RequestFailed):
            await asyncio.wait_for(push, 3 * TIMEOUT)

    simulate(test, replicas=1)


@pytest.mark.parametrize(
    "optimizer", [ADAM, pytest.param(CLIPPED, marks=pytest.mark.system)], ids=["adam", "clipped"]
)
@pytest.mark.parametrize("first_seed", [0, pytest.param(2, marks=pytest.mark.long)])
def test_result_is_bit_identical_under_random_failovers(
    optimizer: Optimizer, first_seed: int
) -> None:
    steps = 24
    expected = undisturbed(optimizer, 24)

    async def train(rig: Rig) -> bytes:
        rng = rig.fabric.loop.random
        fabric = rig.fabric
        fabric.slow = rng.choice((0.0, 0.1))
        shares = rng.choice(([ALL], [Span(0, 3), Span(3, 5)], [Span(0, 1), Span(1, 5), Span(2, 5)]))
        for first in range(0, steps, 8):
            workers = asyncio.gather(*(rig.work(share, first + 8, first) for share in shares))
            await asyncio.sleep(rng.uniform(0, 0.2))
            index = rng.randrange(rig.spec.slices)
            victim = rig.chain(index)[0]
            link = rig.stall(index)
            await asyncio.sleep(rng.uniform(0, 0.2))
            victim.crash(silently=rng.random() < 0.3)
            await workers
            fabric.heal(link)
            victim.start()
            await asyncio.sleep(8.0)  # until every chain is complete again
        return await rig.result(steps)

    for seed in (first_seed, first_seed + 1):
        replicas = 2 + seed % 2
        assert simulate(train, optimizer, replicas=replicas, seed=seed) == expected, seed
