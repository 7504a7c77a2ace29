"""Invalid requests to a real shard are rejected and affect no other client or table."""

from __future__ import annotations

import contextlib
import itertools
import math
from collections.abc import AsyncIterator
from dataclasses import replace
from typing import Any

import numpy as np
import pytest

from paramserver.base.arrays import Floats
from paramserver.checkpoint.messages import (
    LoadSlices,
    PendingFile,
    PinSlices,
    RelayFile,
    StoredSlice,
    WriteSlices,
)
from paramserver.client.connect import Client, connect
from paramserver.client.table import TableClient
from paramserver.cluster.messages import CreateTable
from paramserver.config.spec.slicing import MIN_SLICE_BYTES
from paramserver.config.spec.table import Optimizer, TableSpec
from paramserver.errors import (
    BadMessage,
    ConnectionLost,
    Evicted,
    Moved,
    NonFinite,
    NotReady,
    NotStaged,
    OutOfMemory,
    ParamserverError,
    Quarantined,
    Rejected,
    StaleSequence,
    UnknownTable,
    UserError,
    WrongAttempt,
)
from paramserver.peer.peer import Peer
from paramserver.shard import dedup, memory
from paramserver.shard.messages import (
    Evict,
    Initialize,
    Pull,
    Push,
    PushSums,
    StageSums,
)
from paramserver.shard.replication.messages import PullBackup
from paramserver_kernels.optimizer import OptimizerRunner, Update
from tests.harness.cluster import SECRET, cluster

SIZE = 3000
ONE = np.ones(SIZE, np.float32)
PLAIN = Optimizer(learning_rate=1.0)


class Rig:
    """A shard and a client that can also send hand-built messages to it."""

    def __init__(self, shard: Peer, client: Client) -> None:
        self.shard = shard
        self.client = client

    async def table(self, name: str = "t", optimizer: Optimizer = PLAIN) -> TableClient:
        return await self.client.create_table(
            name, 0 * ONE, optimizer=optimizer, min_slice_bytes=MIN_SLICE_BYTES
        )

    async def send(self, message: Any, *body: Floats, attempt_offset: int = 0) -> Any:
        """Send a message to the shard, with `attempt_offset` added to the table's attempt number."""
        entry = self.shard.view.map.tables.get(getattr(message, "table", ""))
        return await self.client._pool.request(
            self.shard.address,
            message,
            [array.data.cast("B") for array in body],
            timeout=4.0,
            attempt=(entry.attempt if entry is not None else 0) + attempt_offset,
        )

    def slices(self, name: str = "t", *more: int) -> list[Any]:
        chain_versions = self.shard.view.map.tables[name].chain_versions
        return [(index, chain_version, *more) for index, chain_version in enumerate(chain_versions)]

    def push(self, **changes: Any) -> Push:
        plain = Push("t", "w", 5, 0, 0, 1.0, self.slices("t", 0))
        return replace(plain, **changes)  # type: ignore[type-var]

    @property
    def held(self) -> int:
        return self.shard._listener._budget.held


@pytest.fixture
async def rig(tmp_path: Any) -> AsyncIterator[Rig]:
    secret = tmp_path / "secret"
    secret.write_bytes(SECRET)
    secret.chmod(0o600)
    async with cluster(shards=1) as running:
        (shard,) = running.peers
        async with connect(shard.address, secret_file=secret, timeout=4.0) as client:
            yield Rig(shard, client)


async def test_invalid_optimizer_is_rejected_by_client_and_server(rig: Rig) -> None:
    with pytest.raises(UserError, match="less than 1"):
        Optimizer(name="adam", beta1=1.0)
    spec = TableSpec(size=SIZE, min_slice_bytes=MIN_SLICE_BYTES).model_dump(mode="json")
    for optimizer, fault in (
        ({"name": "adam", "beta1": 1.0}, "optimizer.beta1: Input should be less than 1"),
        ({"learning_rate": 1e300}, "optimizer.learning_rate: .* at most 1e"),
        (
            {"learning_rate": [[i, 0.1] for i in range(5000)]},
            "optimizer.learning_rate: has 5000 pairs",
        ),
        ({"warmup": 1 << 60}, "optimizer.warmup"),
        ({"epsilon": 0.0}, "optimizer.epsilon"),
    ):
        with pytest.raises(UserError, match=f"'t': {fault}"):
            await rig.send(CreateTable("t", {**spec, "optimizer": optimizer}))


@pytest.mark.parametrize("name", ["", "x" * 100_000, "a\nb", "a b", "\x1b[2J", "run-1/model"])
async def test_invalid_table_name_is_rejected(rig: Rig, name: str) -> None:
    spec = TableSpec(size=SIZE, min_slice_bytes=MIN_SLICE_BYTES).model_dump(mode="json")
    for call in (
        rig.client.create_table(name, ONE, min_slice_bytes=MIN_SLICE_BYTES),
        rig.send(CreateTable(name, spec)),
    ):
        with pytest.raises(UserError, match="invalid table name") as caught:
            await call
        assert len(str(caught.value)) < 300
        assert str(caught.value).isprintable()


async def test_failed_update_quarantines_only_its_table(
    rig: Rig, monkeypatch: pytest.MonkeyPatch
) -> None:
    real = OptimizerRunner.apply

    def apply(runner: OptimizerRunner, updates: list[Update]) -> bool:
        if runner.spec.name == "adagrad":
            raise IndexError("injected fault")
        return real(runner, updates)

    monkeypatch.setattr(OptimizerRunner, "apply", apply)
    bad = await rig.table("bad", Optimizer(name="adagrad"))
    good = await rig.table("good")
    for _ in range(2):
        with pytest.raises(Quarantined, match="'bad' .* injected fault"):
            await bad.push(ONE)
        await good.push(ONE)
    assert (await good.pull() == -2).all()
    assert (await bad.pull() == 0).all()
    tables = rig.shard._status.document()["map"]["tables"]
    assert tables["good"]["stopped"] is None
    assert "quarantined" in tables["bad"]["stopped"]
    assert "quarantined" in rig.shard._status.ready()[1]


async def test_push_cannot_make_weights_non_finite(rig: Rig) -> None:
    table = await rig.table()
    for scale in (math.inf, -math.inf, math.nan, 1e300):
        with pytest.raises(UserError, match="scale must be a finite"):
            await table.push(ONE, scale=scale)
        with pytest.raises(BadMessage, match=r"Push\.scale"):
            await rig.send(rig.push(scale=scale), ONE)
    huge = 1e30 * ONE
    with pytest.raises(NonFinite, match="shard-0 did not apply it"):
        await table.push(huge, scale=1e30)
    with pytest.raises(NonFinite, match="did not apply it"):
        await rig.send(rig.push(), np.nan * ONE)
    assert (await table.pull() == 0).all()
    await table.push(huge)
    assert (await table.pull() == -huge).all(), "any finite update must be applied"


async def test_failed_requests_leak_no_memory_and_change_no_weights(rig: Rig) -> None:
    """Each rejected request must release its share of the receive budget."""
    table = await rig.table()
    slices = rig.slices()
    fresh = np.zeros(10, np.float32)
    await rig.client.create_table("fresh", fresh)
    attempts: list[tuple[Any, Floats]] = [
        (LoadSlices("t", "c", "f", slices, [StoredSlice(-5, 0, [])] * len(slices)), ONE),
        (LoadSlices("t", "c", "f", slices, [StoredSlice(1 << 60, 0, [])] * len(slices)), ONE),
        (LoadSlices("t", "c", "../f", slices, [StoredSlice(0, 0, [])] * len(slices)), ONE),
        (WriteSlices("t", "c", "../f", 0), ONE[:0]),
        (RelayFile("t", "c", PendingFile(0, 0, 1 << 40)), ONE),
        (RelayFile("t", "c", PendingFile(-1, 0, 0)), ONE),
        (rig.push(sequence=-1), ONE),
        (rig.push(acknowledged_below=1), ONE),
        (rig.push(sequence=1 << 20), ONE),
        (rig.push(slices=rig.slices("t", -1)), ONE),
        (rig.push(slices=[slices[0] + (0,)] * len(slices)), ONE),
        (rig.push(slices=[]), ONE[:0]),
        (rig.push(worker="w" * 1000), ONE),
        (rig.push(), ONE[:-1]),
        (rig.push(), np.inf * ONE),
        (PushSums("t", "w", 5, 0, 1, [(0, 1, 1, None, [])], slices, 1.0), ONE),
        (PushSums("t", "w", 5, 0, 1, [(-1, 0, 1, None, [])], slices, 1.0), ONE),
        (PushSums("t", "w", 5, 0, 1, [(0, 1, -1, None, [])], slices, 1.0), ONE),
        (Initialize("t", [slices[0]] * len(slices)), ONE),
        (Pull("t", [slices[0]] * 2, None), ONE[:0]),
        (Pull("t", slices, 3), ONE[:0]),
        (PinSlices("t", "c", slices, target=-1), ONE[:0]),
    ]
    for message, body in attempts:
        for _ in range(3):
            with pytest.raises(ParamserverError) as caught:
                await rig.send(message, body)
            assert isinstance(caught.value, BadMessage | Rejected), (message, caught.value)
            assert "internal error" not in str(caught.value)
        assert rig.held == 0, message
    for message, error in (  # the table belongs to no run, and has no storage
        (LoadSlices("t", "c", "f", slices, [StoredSlice(0, 0, [])] * len(slices)), WrongAttempt),
        (PinSlices("t", "c", slices), WrongAttempt),
        (WriteSlices("t", "c", "f", 0), NotReady),
        (RelayFile("t", "c", PendingFile(0, 0, 0)), NotReady),
    ):
        with pytest.raises(error):
            await rig.send(message, ONE)
        assert rig.held == 0, message
    assert (await table.pull() == 0).all()
    await table.push(ONE)
    assert (await table.pull() == -1).all()


async def test_push_is_retried_after_transient_shard_oom(
    rig: Rig, monkeypatch: pytest.MonkeyPatch
) -> None:
    table = await rig.table(optimizer=Optimizer(name="momentum", learning_rate=1.0))
    real = memory.uninitialized
    left = [3]

    def allocate(count: int) -> Floats:
        if left[0]:
            left[0] -= 1
            raise MemoryError
        return real(count)

    monkeypatch.setattr(memory, "uninitialized", allocate)
    result = await table.push(ONE)
    assert (left, result.duplicate, result.slices) == ([0], False, len(rig.slices()))
    assert (await table.pull() == -1).all()
    left[0] = -1
    rig.client._timeout = 0.3
    with pytest.raises(OutOfMemory, match="cannot allocate"):
        await rig.client.create_table("more", ONE, min_slice_bytes=MIN_SLICE_BYTES)


async def test_eviction_from_an_earlier_attempt_is_rejected(rig: Rig) -> None:
    await rig.table()
    with pytest.raises(WrongAttempt):
        await rig.send(Evict("t", "w", 5, rig.slices()), attempt_offset=-1)
    await rig.send(rig.push(), ONE)
    assert (await rig.send(Evict("t", "w", 5, rig.slices()))).highest == 0
    with pytest.raises(Evicted):
        await rig.send(rig.push(sequence=1), ONE)


async def test_two_handles_of_one_table_have_independent_sequences(rig: Rig) -> None:
    first = await rig.table()
    second = await rig.client.open_table("t")
    for table in (first, second):
        result = await table.push(ONE)
        assert not result.duplicate
    assert (await first.pull() == -2).all()


async def test_expired_dedup_record_rejects_a_retry_but_not_a_new_push(
    rig: Rig, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(dedup, "MAX_WORKERS", 4)
    slow = await rig.table()
    idle = await rig.client.open_table("t")
    await slow.push(ONE)
    await rig.send(rig.push(), ONE)
    for _ in range(5):
        await (await rig.client.open_table("t")).push(ONE)
    with pytest.raises(StaleSequence, match="records expired"):
        await rig.send(rig.push(), ONE)
    assert (await slow.pull() == -7).all()
    await slow.push(ONE)  # neither client has a deduplication record
    await idle.push(ONE)
    assert (await slow.pull() == -9).all()
    assert len(rig.shard.store.table("t").dedup._windows) == 4


async def test_push_is_not_retried_after_its_dedup_record_expired(
    rig: Rig, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The shard cannot know whether the push was applied, so the caller gets an error."""
    monkeypatch.setattr(dedup, "MAX_WORKERS", 1)
    table = await rig.table()
    await table.push(ONE)
    pool = table.router.pool
    lost = []
    real = pool.request

    async def request(address: str, message: Any, *body: Any, **how: Any) -> Any:
        if isinstance(message, Push) and not lost:
            lost.append(message)
            await real(address, message, *body, **how)
            await (await rig.client.open_table("t")).push(ONE)
            raise ConnectionLost("the reply is lost")
        return await real(address, message, *body, **how)

    monkeypatch.setattr(pool, "request", request)
    with pytest.raises(StaleSequence, match="may be a duplicate"):
        await table.push(ONE)
    monkeypatch.undo()
    await table.push(ONE)
    assert (await table.pull() == -4).all()


@pytest.mark.parametrize("lost", [0, 1])
@pytest.mark.parametrize("arrives", [False, True])
async def test_new_client_retries_its_first_push_after_other_records_expired(
    rig: Rig, monkeypatch: pytest.MonkeyPatch, lost: int, arrives: bool
) -> None:
    """Request 0 has no ticket and is rejected, and request 1 has one. One of them goes unanswered."""
    monkeypatch.setattr(dedup, "MAX_WORKERS", 2)
    table = await rig.table()
    for _ in range(5):
        await (await rig.client.open_table("t")).push(ONE)
    pool = table.router.pool
    numbers = itertools.count()
    real = pool.request

    async def request(address: str, message: Any, *body: Any, **how: Any) -> Any:
        if isinstance(message, Push) and next(numbers) == lost:
            with contextlib.suppress(StaleSequence):
                if arrives:
                    await real(address, message, *body, **how)
            raise ConnectionLost("no reply")
        return await real(address, message, *body, **how)

    monkeypatch.setattr(pool, "request", request)
    await table.push(ONE)
    assert (await table.pull() == -6).all()


async def test_invalid_staging_ends_only_its_request(rig: Rig) -> None:
    table = await rig.client.create_table(
        "t", 0 * ONE, optimizer=PLAIN, microbatches=1, min_slice_bytes=MIN_SLICE_BYTES
    )
    first, *_ = rig.slices()
    part = ONE[: table.router.entry.spec.bounds[1]]
    stage = StageSums("t", "w", 5, 0, 0, 1)
    push: Any = PushSums("t", "w", 5, 0, 1, [(0, 1, 1, None, [])], [first], 0.0, staged=1)
    assert not (await rig.send(replace(stage, table="other"), part)).stored
    assert not (await rig.send(stage, part, attempt_offset=1)).stored
    assert not (await rig.send(stage, ONE, ONE, ONE)).stored
    attempts: list[tuple[Floats, Any, type[Exception]]] = [
        (part, replace(push, staged=2), NotStaged),
        (part, replace(push, incarnation=6), NotStaged),
        (part, replace(push, slices=[]), BadMessage),
        (part, replace(push, slices=rig.slices()), BadMessage),
        (part, replace(push, subtrees=[]), BadMessage),
        (part, replace(push, encoded=True), BadMessage),
        (part[1:], push, BadMessage),
        (np.nan * part, push, NonFinite),
        (part, replace(stage, token=-1), BadMessage),
        (part, PullBackup("t", [first], 0, 0.0), Moved),
        (part, PullBackup("t", [(1 << 40, 0)], 0, 0.0), Moved),
        (part, PullBackup("t", [(-1, 0)], 0, 0.0), Moved),
        (part, PullBackup("t", [first], 0, math.nan), BadMessage),
        (part, PullBackup("other", [first], 0, 0.0), UnknownTable),
    ]
    for body, message, error in attempts:
        assert (await rig.send(stage, body)).stored
        with pytest.raises(error):
            await rig.send(message)
        assert rig.held == 0, message
    with pytest.raises(BadMessage, match="multiple of 4"):
        await rig.send(stage, np.zeros(3, np.uint8))
    assert (await table.pull() == 0).all()
    assert (await rig.send(stage, part)).stored
    assert (await rig.send(replace(push, wait=3.0))).closed
    assert rig.shard.store.table("t").slices[0].weights.array.tolist() == (-part).tolist()
