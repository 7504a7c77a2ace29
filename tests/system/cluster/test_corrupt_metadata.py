"""Corrupt or unknown documents in the coordination store stop neither peers nor training."""

from __future__ import annotations

import asyncio
import contextlib
import json
import secrets
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from paramserver.coordination.connecting import open_store
from paramserver.coordination.store.interface import ANY, MAX_ZNODE_BYTES
from paramserver.coordination.store.session import CoordinationStore
from paramserver.errors import NodeExists, NoNode
from paramserver.peer.peer import Peer
from paramserver.rpc.tcp.network import TcpNetwork
from paramserver.rpc.wire.handshake import Identity
from paramserver.training.driver.driver import Driver
from tests.harness.cluster import SECRET, Cluster, cluster, plan_of, recipe_of, until

BASE = "/local/1"
JUNK = (b"", b"\xff\xfe", b"[1, 2]", b'{"value": 1}', b"{" * 10_000, b"x" * MAX_ZNODE_BYTES)


@pytest.fixture(params=["embedded", "zookeeper"])
def zookeeper_address(request: pytest.FixtureRequest) -> str | None:
    """The cluster's ZooKeeper address, or None for the embedded coordinator."""
    if request.param == "embedded":
        return None
    return f"{request.getfixturevalue('zookeeper')}/corrupt-{secrets.token_hex(4)}"


@contextlib.asynccontextmanager
async def raw_store(host: Peer) -> AsyncIterator[CoordinationStore]:
    """Open a direct connection to the cluster's coordination store, bypassing the peers."""
    cluster = host.config.cluster
    join = host.address if cluster.zookeeper.address is None else None
    store = await open_store(
        cluster,
        join,
        TcpNetwork(Identity(cluster.name, "intruder", 1), SECRET),
        timeout=cluster.timeout,
    )
    try:
        yield store
    finally:
        await store.close()


async def write(store: CoordinationStore, path: str, data: bytes) -> None:
    try:
        await store.create(path, data)
    except NodeExists:
        await store.set(path, data, ANY)


async def value_of(store: CoordinationStore, name: str) -> Any:
    """Return the value of one of the cluster's documents, None if there is none."""
    try:
        return json.loads((await store.get(f"{BASE}/{name}"))[0])["value"]
    except NoNode:
        return None


def faults(peer: Peer) -> dict[str, str]:
    """Return a peer's errors by document name; check that it is degraded exactly if it has any."""
    found = {
        path.removeprefix(f"{BASE}/"): reason for path, reason in peer.coordinator.faults.items()
    }
    assert (peer._status.ready()[0] == "degraded") == bool(found)
    return found


class Training:
    """A background run that continues until it is stopped."""

    def __init__(self, running: Cluster, output: Path) -> None:
        plan = plan_of(recipe_of(consistency="asp", train__epochs=1_000_000))
        spec = plan.spec(workers=2, min_workers=2, min_shards=2)
        self._states: list[dict[str, Any]] = []
        self._drivers: list[Driver] = []
        self.name = plan.run
        self.task = asyncio.create_task(
            running.train(plan, spec, output, self._states.append, self._drivers.append)
        )

    async def wait_for_progress(self) -> None:
        steps = self._steps()
        await until(lambda: self.task.done() or self._steps() > steps)
        assert not self.task.done(), self.task.result()

    def _steps(self) -> int:
        return int(self._states[-1]["steps"]) if self._states else 0

    async def stop(self) -> None:
        self._drivers[0].stop("enough")
        result, _ = await self.task
        assert (result.status, result.repeated_examples) == ("stopped", 0)


async def test_training_continues_while_the_map_is_corrupt(
    zookeeper_address: str | None, tmp_path: Path
) -> None:
    async with (
        cluster(both=2, zookeeper=zookeeper_address) as running,
        raw_store(running.host) as store,
    ):
        training = Training(running, tmp_path)
        await training.wait_for_progress()
        peers = (running.host, *running.peers)
        known = running.host.view.map
        document = json.loads((await store.get(f"{BASE}/map"))[0])
        value = document["value"]

        def with_value(value: object) -> bytes:
            return json.dumps({**document, "value": value}).encode()

        gone = {"name": "r", "attempt": 1, "tables": ["r/model"], "chain": [9], "chain_version": 1}
        for data, reason in [
            (b"", "invalid JSON: Expecting value"),
            (b"[1]", "not a JSON object"),
            (b"\xff\xfe\x00", "codec can't decode"),
            (b'{"value": 1}', "missing key 'request'"),
            (b"[" * 100_000, "nested too deeply"),
            (b"x" * MAX_ZNODE_BYTES, "invalid JSON: Expecting value"),
            (with_value([]), "must be a table of keys, not []"),
            (with_value({}), "revision: missing"),
            (with_value({**value, "revision": 1 << 70}), "revision: must be at most"),
            (with_value({**value, "tables": {"x": None}}), "tables.x: must be a table of keys"),
            (
                with_value({**value, "runs": {"r": gone}}),
                "run 'r' has an invalid chain (9,) for 2 members",
            ),
        ]:
            await store.set(f"{BASE}/map", data, ANY)
            await until(
                lambda reason=reason: all(reason in faults(one).get("map", "") for one in peers)
            )  # type: ignore[misc]
            await training.wait_for_progress()
            assert (await store.get(f"{BASE}/map"))[0] == data, "the leader overwrote the map"
        older = {"revision": 0, "members": [], "tables": {}, "runs": {}}
        for corrupt in (
            store.delete(f"{BASE}/map", ANY),
            write(store, f"{BASE}/map", with_value(older)),
        ):
            await corrupt
            async with asyncio.timeout(30.0):
                while (await value_of(store, "map") or {}).get("tables") != value["tables"]:
                    await asyncio.sleep(0.01)
            await until(lambda: not any(faults(one) for one in peers))
        assert all(one.view.map.chains == known.chains for one in peers)
        await training.wait_for_progress()
        await training.stop()


async def test_training_continues_while_invalid_documents_are_written(
    zookeeper_address: str | None, tmp_path: Path
) -> None:
    async with (
        cluster(both=2, zookeeper=zookeeper_address) as running,
        raw_store(running.host) as store,
    ):
        training = Training(running, tmp_path)
        await training.wait_for_progress()
        (leader,) = (one for one in running.peers if one.coordinator.election.leads)
        text = json.dumps({"request": "", "value": "text"}).encode()
        names = [*(f"{number}" for number in range(len(JUNK))), "text", "a name", "\u00e9"]
        for directory in ("outcomes", "config", "members"):
            paths = [f"{directory}/{directory}-{name}" for name in names]
            for path, data in zip(paths, (*JUNK, text, text, text), strict=True):
                await write(store, f"{BASE}/{path}", data)
            await until(lambda paths=paths: faults(leader).keys() >= {*paths})  # type: ignore[misc]
            await training.wait_for_progress()
        await write(store, f"{BASE}/outcomes/{training.name}", text)
        for name in ("peer-0", "peer-1"):
            await store.set(f"{BASE}/members/{name}", b"junk", ANY)
        for name in await store.children(f"{BASE}/election"):
            await store.set(f"{BASE}/election/{name}", b"junk", ANY)
        async with asyncio.timeout(30.0):
            while (outcome := await value_of(store, "outcomes/config-2")) is None:
                await asyncio.sleep(0.01)
        assert outcome["error"] == (
            "run config-2 was rejected: invalid configuration: not a JSON object"
        )
        await training.wait_for_progress()
        await training.stop()


async def test_peers_start_despite_invalid_documents(
    zookeeper_address: str | None, tmp_path: Path
) -> None:
    async def write_junk(host: Peer) -> None:
        async with raw_store(host) as store:
            for number, data in enumerate(JUNK):
                for directory in ("members", "election", "config", "outcomes"):
                    await write(store, f"{BASE}/{directory}/{number}", data)
            await write(store, f"{BASE}/members/peer-0", b"junk")
            await write(store, f"{BASE}/map", b"junk")

    async with (
        cluster(both=2, zookeeper=zookeeper_address, before=write_junk) as running,
        raw_store(running.host) as store,
    ):
        for peer in running.peers:
            await until(lambda peer=peer: "No run can start" in faults(peer).get("map", ""))  # type: ignore[misc]
            assert "/local/1/map: invalid cluster map" in peer._status.ready()[1]
        training = Training(running, tmp_path)
        await store.delete(f"{BASE}/map", ANY)
        await training.wait_for_progress()
        await training.stop()
