"""Access roles on a real cluster: every message with each role, and the clients' view of them."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any
from unittest import mock

import numpy as np
import pytest

from paramserver import connect, connect_sync
from paramserver.client.connect import Client
from paramserver.cluster.messages import DropTable, GetMap, MapVersion
from paramserver.config import AccessRole, TableSpec, write_credential
from paramserver.errors import BadMessage, ParamserverError, PermissionDenied, Unsupported
from paramserver.peer.authorization import PERMISSIONS, authorize
from paramserver.peer.peer import Peer
from paramserver.rpc import Identity, Request
from paramserver.shard.messages import WRITER_IDS, CheckpointTable, HoldStep, Pull, Push
from paramserver.shard.slice import MAX_HELD_STEPS
from tests.harness.cluster import SECRET, cluster, plan_of, recipe_of
from tests.harness.keyrings import new_credential, write_secrets
from tests.harness.messages import example_of, message_classes
from tests.harness.wire import SECONDS, connected

# These lists repeat the product's on purpose: opening a message to a role takes a change in both.
READS = {
    "AwaitRestore",
    "AwaitVersion",
    "CountUnloaded",
    "GetLayout",
    "GetMap",
    "HoldStep",
    "ListRows",
    "Pull",
    "PullRows",
    "PullVersion",
    "ReleaseStep",
}
WRITES = {
    "CheckpointTable",
    "ClaimTable",
    "CreateTable",
    "Initialize",
    "Push",
    "PushSums",
    "ReleaseShadows",
    "WriteVersion",
}

ONE = np.ones(4, np.float32)
IDS = np.arange(4)


@dataclass
class Rig:
    """A coordinator, a shard with a table of each kind, and a client with each access role."""

    host: Peer
    shard: Peer
    admin: Client
    writer: Client
    reader: Client

    def aimed_at(self, table: str, cls: type) -> Any:
        """Return a message that names this shard and the table, wherever it has such fields."""
        entry = self.shard.view.map.tables[table]
        ref = 0, entry.chain_versions[0]
        return example_of(
            cls,
            table=table,
            name={"DropTable": table, "CreateTable": "new"}.get(cls.__name__, self.shard.me.name),
            incarnation=self.shard.me.incarnation,
            attempt=entry.attempt,
            slices=[(*ref, 0) if cls is Push else ref],
            spec=TableSpec(size=4).model_dump(mode="json"),
            subtrees=[(0, 1, 1, None, ())],
            wait=0.0,
            token=2 * WRITER_IDS,
            version=1,
        )

    async def send(self, client: Client, message: Any, to: Peer | None = None) -> Any:
        """Send a message with a gradient as its body, and return the reply or the error."""
        entry = self.shard.view.map.tables.get(getattr(message, "table", ""))
        channel = await client._pool.connection((to or self.shard).address, SECONDS)
        try:
            return await channel.request(
                message,
                [ONE.tobytes()],
                timeout=SECONDS,
                attempt=entry.attempt if entry else 0,
            )
        except ParamserverError as error:
            return error

    async def state(self) -> object:
        """Return the map, the members, and all weights, rows, versions and records of pushes."""
        slices = [
            (one.name, one.n, one.step, one.weights.array.tobytes(), table.dedup.entries(one.index))
            for table in self.shard.store.tables.values()
            for one in table.slices.values()
        ]
        writer = self.shard.store.tables["versioned"].slices[0].vectors.owner
        keys = self.shard.store.tables["rows"].slices[0].rows.stores[0].keys()
        rows = await (await self.admin.open_sparse_table("rows")).pull(IDS)
        members = await self.host.coordinator.members.read()
        return self.shard.view.map.dump(), members, slices, writer, sorted(keys), rows.tobytes()


@pytest.fixture
async def rig(tmp_path: Path) -> AsyncIterator[Rig]:
    write_secrets(tmp_path / "secret", [SECRET])
    async with cluster(shards=1) as running, contextlib.AsyncExitStack() as stack:
        (shard,) = running.peers

        async def holder(role: AccessRole) -> Client:
            write_credential(tmp_path / role, new_credential(role, [SECRET], "local"))
            return await stack.enter_async_context(
                connect(shard.address, credential_file=tmp_path / role)
            )

        writer = await holder("writer")
        await writer.create_table("asp", ONE)
        await writer.create_table("bsp", ONE, microbatches=1)
        await writer.create_table("versioned", ONE, versioned=True)
        rows = await writer.create_sparse_table("rows", dim=4, slices=1, expire_after=2)
        await rows.push(IDS, np.eye(4, dtype=np.float32))
        async with connect(shard.address, secret_file=tmp_path / "secret") as admin:
            yield Rig(running.host, shard, admin, writer, await holder("reader"))


async def test_every_message_with_each_access_role(rig: Rig) -> None:
    messages = [rig.aimed_at("asp", cls) for cls in message_classes()]
    everything = {type(message).__name__ for message in messages}
    assert len(everything) > 150
    real = dict(rig.host.handlers)

    def handle(request: Request[Any]) -> Any:
        if request.connection.remote.kind == "client":
            raise Unsupported("reached its handler")
        return real[type(request.message)](request)

    rig.host.handlers.update(dict.fromkeys(map(type, messages), handle))
    permitted = {rig.reader: READS, rig.writer: READS | WRITES, rig.admin: everything}
    for client, names in permitted.items():
        for message in messages:
            expected = Unsupported if type(message).__name__ in names else PermissionDenied
            outcome = await rig.send(client, message, rig.host)
            assert type(outcome) is expected, (message, outcome)


async def test_a_reader_changes_nothing(rig: Rig) -> None:
    classes = {cls.__name__: cls for cls in message_classes()}
    before = await rig.state()
    for table in await rig.reader.tables():
        for name, cls in classes.items():
            message = rig.aimed_at(table, cls)
            for peer in (rig.host, rig.shard):
                outcome = await rig.send(rig.reader, message, peer)
                assert isinstance(outcome, PermissionDenied) == (name not in READS), outcome
    await (await rig.reader.open_sparse_table("rows")).pull(np.arange(100))
    assert await rig.state() == before

    # The same messages take effect if their sender may send them.
    for client, table, name in (
        (rig.writer, "asp", "Push"),
        (rig.writer, "bsp", "PushSums"),
        (rig.writer, "versioned", "ClaimTable"),
        (rig.writer, "versioned", "WriteVersion"),
        (rig.admin, "asp", "Evict"),
        (rig.admin, "asp", "DropTable"),
    ):
        outcome = await rig.send(client, rig.aimed_at(table, classes[name]))
        assert not isinstance(outcome, ParamserverError)
        after = await rig.state()
        assert after != before, name
        before = after


async def test_runs_and_the_fields_of_peers_are_for_administrators(rig: Rig) -> None:
    pull = rig.aimed_at("asp", Pull)
    checkpoint = rig.aimed_at("asp", CheckpointTable)
    for message in (
        replace(pull, uncommitted=True),
        replace(checkpoint, leaving=rig.shard.me),
    ):
        assert isinstance(await rig.send(rig.writer, message), PermissionDenied)
    compressed = replace(pull, worker="worker-1", shadows=(0,))
    assert isinstance(await rig.send(rig.reader, compressed), PermissionDenied)
    # A timer that is set to NaN would disorder all timers of the event loop.
    assert isinstance(await rig.send(rig.reader, GetMap(MapVersion(), np.nan)), BadMessage)

    spec = plan_of(recipe_of()).spec(workers=1, min_workers=1, min_shards=1)
    with_run = rig.shard.view.map.with_run(spec, rig.shard.view.map.members, replicas=1)
    grant = new_credential("writer", [SECRET], "local").grant
    for cls in PERMISSIONS:
        message = example_of(cls, table=spec.table_name, name=spec.table_name)
        if spec.table_name in vars(message).values():
            with pytest.raises(PermissionDenied, match="belongs to a run"):
                authorize(grant, message, with_run)


async def test_the_name_of_a_peer_grants_nothing(rig: Rig) -> None:
    credential = new_credential("writer", [SECRET], "local")
    claimed = Identity("local", *rig.host.me)
    async with connected(rig.shard.address, identity=claimed, secret=credential) as channel:
        with pytest.raises(PermissionDenied):
            await channel.request(rig.aimed_at("asp", DropTable), timeout=SECONDS)


async def test_a_readers_holds_give_way_to_a_writer(rig: Rig) -> None:
    table = await rig.writer.open_table("bsp")
    hold = rig.aimed_at("bsp", HoldStep)
    for step in range(MAX_HELD_STEPS):
        await rig.send(rig.reader, replace(hold, step=step, reader=f"r{step}", seconds=3600.0))
        await table.push_microbatch(ONE, step=step, microbatch=0)
    newest = replace(hold, step=MAX_HELD_STEPS)
    assert (await rig.send(rig.reader, newest)).steps == [MAX_HELD_STEPS - 1]
    assert (await rig.send(rig.writer, replace(newest, reader="w"))).steps == [MAX_HELD_STEPS]


async def test_a_denied_call_is_sent_once_and_leaves_the_client_usable(
    rig: Rig, tmp_path: Path
) -> None:
    def use() -> None:
        with connect_sync(rig.shard.address, credential_file=tmp_path / "reader") as client:
            table = client.open_table("asp")
            with pytest.raises(PermissionDenied, match=r"reader's .* 'asp': that needs a writer's"):
                table.push(ONE)
            with pytest.raises(PermissionDenied):
                client.create_table("new", ONE)
            with pytest.raises(PermissionDenied, match="needs the cluster's secret"):
                client.drop_table("asp")
            assert np.array_equal(table.pull(), ONE)

    with mock.patch("paramserver.peer.requests.authorize", wraps=authorize) as spy:
        await asyncio.to_thread(use)
    sent = [type(call.args[1]).__name__ for call in spy.call_args_list if call.args[0]]
    assert [name for name in sent if name not in READS] == ["Push", "CreateTable", "DropTable"]
