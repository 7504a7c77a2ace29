"""Tables of a real shard under clients that slip: what they break is theirs alone."""

from __future__ import annotations

import contextlib
import math
from collections.abc import AsyncIterator
from dataclasses import replace
from typing import Any

import numpy as np
import pytest

from paramserver.base.arrays import Floats
from paramserver.client.connect import Client, connect
from paramserver.client.table import TableClient
from paramserver.errors import (
    BadMessage,
    ConnectionLost,
    Evicted,
    NonFinite,
    OutOfMemory,
    ParamserverError,
    Quarantined,
    Rejected,
    StaleSequence,
    UserError,
    WrongAttempt,
)
from paramserver.peer.peer import Peer
from paramserver.shard import dedup, memory
from paramserver.spec.table import Optimizer, TableSpec
from paramserver.wire.messages.cluster import CreateTable
from paramserver.wire.messages.shard import (
    Capture,
    Evict,
    Initialize,
    Pull,
    Push,
    PushMicrobatch,
    Restore,
)
from paramserver_kernels.optimizer import OptimizerRunner, Update
from tests.harness.cluster import SECRET, cluster

SIZE = 3000
ONE = np.ones(SIZE, np.float32)
PLAIN = Optimizer(learning_rate=1.0)


class Bench:
    """One shard, and a client of it that may also send messages of its own making."""

    def __init__(self, shard: Peer, client: Client) -> None:
        self.shard = shard
        self.client = client

    async def table(self, name: str = "t", optimizer: Optimizer = PLAIN) -> TableClient:
        return await self.client.create_table(name, 0 * ONE, optimizer=optimizer)

    async def send(self, message: Any, *body: Floats, later: int = 0) -> Any:
        """Send a message to the shard, as if for an attempt so much later than the table's."""
        entry = self.shard.view.map.tables.get(getattr(message, "table", ""))
        return await self.client._pool.request(
            self.shard.address,
            message,
            [array.data.cast("B") for array in body],
            timeout=4.0,
            attempt=(entry.attempt if entry is not None else 0) + later,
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
async def bench(tmp_path: Any) -> AsyncIterator[Bench]:
    secret = tmp_path / "secret"
    secret.write_bytes(SECRET)
    secret.chmod(0o600)
    async with cluster(shards=1) as running:
        (shard,) = running.peers
        async with connect(shard.address, secret_file=secret, timeout=4.0) as client:
            yield Bench(shard, client)


async def test_an_optimizer_out_of_range_is_refused_at_every_door(bench: Bench) -> None:
    with pytest.raises(UserError, match="less than 1"):
        Optimizer(name="adam", beta1=1.0)
    spec = TableSpec(size=SIZE).model_dump(mode="json")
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
            await bench.send(CreateTable("t", {**spec, "optimizer": optimizer}))


@pytest.mark.parametrize("name", ["", "x" * 100_000, "a\nb", "a b", "\x1b[2J", "run-1/model"])
async def test_a_name_that_no_table_may_have_is_refused(bench: Bench, name: str) -> None:
    spec = TableSpec(size=SIZE).model_dump(mode="json")
    for asking in (bench.client.create_table(name, ONE), bench.send(CreateTable(name, spec))):
        with pytest.raises(UserError, match="invalid table name") as caught:
            await asking
        assert len(str(caught.value)) < 300
        assert str(caught.value).isprintable()


async def test_a_failed_update_quarantines_its_table_and_no_other(
    bench: Bench, monkeypatch: pytest.MonkeyPatch
) -> None:
    real = OptimizerRunner.apply

    def apply(runner: OptimizerRunner, updates: list[Update]) -> bool:
        if runner.spec.name == "adagrad":
            raise IndexError("a fault that nobody thought of")
        return real(runner, updates)

    monkeypatch.setattr(OptimizerRunner, "apply", apply)
    bad, good = await bench.table("bad", Optimizer(name="adagrad")), await bench.table("good")
    for _ in range(2):
        with pytest.raises(
            Quarantined, match="'bad' is quarantined because .* a fault that nobody"
        ):
            await bad.push(ONE)
        await good.push(ONE)
    assert (await good.pull() == -2).all()
    assert (await bad.pull() == 0).all()
    tables = bench.shard._status.document()["map"]["tables"]
    assert tables["good"]["stopped"] is None
    assert "quarantined" in tables["bad"]["stopped"]
    assert "quarantined" in bench.shard._status.ready()[1]


async def test_no_push_makes_weights_that_are_not_finite(bench: Bench) -> None:
    table = await bench.table()
    for scale in (math.inf, -math.inf, math.nan, 1e300):
        with pytest.raises(UserError, match="scale must be a finite"):
            await table.push(ONE, scale=scale)
        with pytest.raises(BadMessage, match=r"Push\.scale"):
            await bench.send(bench.push(scale=scale), ONE)
    huge = 1e30 * ONE
    with pytest.raises(NonFinite, match="shard-0 did not apply it"):
        await table.push(huge, scale=1e30)
    with pytest.raises(NonFinite, match="did not apply it"):
        await bench.send(bench.push(), np.nan * ONE)
    assert (await table.pull() == 0).all()
    await table.push(huge)
    assert (await table.pull() == -huge).all(), "what is finite is applied, however large"


async def test_requests_that_fail_leave_nothing_behind(bench: Bench) -> None:
    """More of them than a peer has memory for."""
    table = await bench.table()
    slices = bench.slices()
    fresh = np.zeros(10, np.float32)
    await bench.client.create_table("fresh", fresh)
    attempts: list[tuple[Any, Floats]] = [
        (Restore("t", slices, [(-5, 0)] * len(slices)), ONE),
        (Restore("t", slices, [(1 << 60, 0)] * len(slices)), ONE),
        (Restore("t", slices, [(0, 0)]), ONE),
        (bench.push(sequence=-1), ONE),
        (bench.push(acknowledged_below=1), ONE),
        (bench.push(sequence=1 << 20), ONE),
        (bench.push(slices=bench.slices("t", -1)), ONE),
        (bench.push(slices=[slices[0] + (0,)] * len(slices)), ONE),
        (bench.push(slices=[]), ONE[:0]),
        (bench.push(worker="w" * 1000), ONE),
        (bench.push(), ONE[:-1]),
        (bench.push(), np.inf * ONE),
        (PushMicrobatch("t", "w", 5, 0, 0, 1, slices), ONE),
        (PushMicrobatch("t", "w", 5, 0, -1, 1, slices), ONE),
        (PushMicrobatch("t", "w", 5, 0, 0, -1, slices), ONE),
        (Initialize("t", [slices[0]] * len(slices)), ONE),
        (Pull("t", [slices[0]] * 2, None), ONE[:0]),
        (Pull("t", slices, 3), ONE[:0]),
        (Capture("t", slices, 3), ONE[:0]),
        (Capture("t", [], None), ONE[:0]),
    ]
    for message, body in attempts:
        for _ in range(3):
            with pytest.raises(ParamserverError) as caught:
                await bench.send(message, body)
            assert isinstance(caught.value, BadMessage | Rejected), (message, caught.value)
            assert "internal error" not in str(caught.value)
        assert bench.held == 0, message
    assert (await table.pull() == 0).all()
    await table.push(ONE)
    assert (await table.pull() == -1).all()


async def test_a_shard_that_lacks_memory_for_a_while_is_asked_again(
    bench: Bench, monkeypatch: pytest.MonkeyPatch
) -> None:
    table = await bench.table(optimizer=Optimizer(name="momentum", learning_rate=1.0))
    real, left = memory.aligned, [3]

    def give(count: int) -> Floats:
        if left[0]:
            left[0] -= 1
            raise MemoryError
        return real(count)

    monkeypatch.setattr(memory, "aligned", give)
    result = await table.push(ONE)
    assert (left, result.duplicate, result.slices) == ([0], False, len(bench.slices()))
    assert (await table.pull() == -1).all()
    left[0], bench.client._timeout = -1, 0.3
    with pytest.raises(OutOfMemory, match="cannot allocate .* more bytes: start another shard"):
        await bench.client.create_table("more", ONE)


async def test_an_earlier_attempt_s_scheduler_evicts_nobody(bench: Bench) -> None:
    await bench.table()
    with pytest.raises(WrongAttempt):
        await bench.send(Evict("t", "w", 5), later=-1)
    await bench.send(bench.push(), ONE)
    assert (await bench.send(Evict("t", "w", 5))).highest == 0
    with pytest.raises(Evicted):
        await bench.send(bench.push(sequence=1), ONE)


async def test_two_handles_of_one_table_push_on_their_own(bench: Bench) -> None:
    first = await bench.table()
    second = await bench.client.open_table("t")
    for table in (first, second):
        result = await table.push(ONE)
        assert not result.duplicate
    assert (await first.pull() == -2).all()


async def test_a_late_retry_of_a_forgotten_client_is_refused_and_a_slow_client_is_not(
    bench: Bench, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(dedup, "MAX_WORKERS", 2)
    slow, idle = await bench.table(), await bench.client.open_table("t")
    await slow.push(ONE)
    await bench.send(bench.push(), ONE)
    for _ in range(5):
        await (await bench.client.open_table("t")).push(ONE)
    with pytest.raises(StaleSequence, match="records expired"):
        await bench.send(bench.push(), ONE)
    assert (await slow.pull() == -7).all()
    await slow.push(ONE)  # both are forgotten, or were never known
    await idle.push(ONE)
    assert (await slow.pull() == -9).all()
    assert len(bench.shard.store.table("t").dedup._windows) == 2


async def test_a_push_that_is_recovery_timeout_its_client_was_forgotten_is_not_repeated(
    bench: Bench, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Nobody can tell then whether it was applied: its caller is told so."""
    monkeypatch.setattr(dedup, "MAX_WORKERS", 1)
    table = await bench.table()
    await table.push(ONE)
    await (await bench.client.open_table("t")).push(ONE)
    pool, lost = table._pool, []
    real = pool.request

    async def request(address: str, message: Any, *body: Any, **how: Any) -> Any:
        if isinstance(message, Push) and not lost:
            lost.append(message)
            with contextlib.suppress(StaleSequence):
                await real(address, message, *body, **how)
            raise ConnectionLost("the answer is lost")
        return await real(address, message, *body, **how)

    monkeypatch.setattr(pool, "request", request)
    with pytest.raises(StaleSequence, match="may be a duplicate"):
        await table.push(ONE)
    monkeypatch.undo()
    await table.push(ONE)
    assert (await table.pull() == -3).all()
