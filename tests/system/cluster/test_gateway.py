"""A run's driver forwards connections to its members, and to nothing else."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from paramserver.base import new_identity
from paramserver.cli import behind_tunnel
from paramserver.errors import ConfigurationError
from paramserver.peer.peer import Peer
from paramserver.rpc.tcp.gateway import Routes
from paramserver.rpc.wire.handshake import Identity
from tests.harness.cluster import SECRET, cluster, plan_of, recipe_of, until
from tests.harness.computes import worker_role
from tests.harness.wire import SECONDS, echo, serving


async def test_worker_behind_a_tunnel_trains_and_is_no_neighbor(tmp_path: Path) -> None:
    async with cluster(shards=2) as running:
        config = behind_tunnel(running.host.config)
        join = running.host.address
        with pytest.raises(ConfigurationError, match="cannot be a shard"):
            Peer(config, new_identity("far"), SECRET, shard=True, join=join)
        worker = Peer(config, new_identity("far"), SECRET, role=worker_role(), join=join)
        async with worker.running():
            plan = plan_of(recipe_of())
            spec = plan.spec(workers=1, min_workers=1, min_shards=2)
            result, _ = await running.train(plan, spec, tmp_path, lambda _: None)
            members = running.host.coordinator.members.current
            assert members["far"].host != members["shard-0"].host
            assert worker.requests.leader is None
    assert result.status == "done"


async def test_gateway_is_no_proxy_to_other_services() -> None:
    stranger = Identity("local", "stranger", 1)
    async with cluster(shards=1) as running, serving(echo, identity=stranger) as service:
        routes = Routes(SECRET, running.host.address)
        (shard,) = running.peers
        seen = running.host.coordinator.members
        own = shard.coordinator.members
        await until(lambda: shard.me.name in seen.current)
        (await routes.connect(shard.address, SECONDS)).close()
        with pytest.raises(OSError, match="gateway"):
            await routes.connect(service.address, SECONDS)

        await own.register(replace(own.own_info, address=service.address))
        await until(lambda: seen.current[shard.me.name].address == service.address)
        with pytest.raises(OSError, match="gateway"):
            await routes.connect(service.address, SECONDS)
