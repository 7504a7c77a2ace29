"""A live worker that makes no progress is reported as a straggler and its work is reassigned."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from pathlib import Path
from typing import Any

import pytest

from paramserver.rpc.tcp import network
from tests.harness.cluster import cluster, plan_of, recipe_of
from tests.harness.computes import StartTogether, Wrapped
from tests.harness.faults.proxy import Proxy


class ReplyDroppingProxy(Proxy):
    """A proxy that, once ``silent`` is set, drops all replies, also on new connections."""

    silent = False

    def _forwarders(
        self,
        reader: asyncio.StreamReader,
        there: asyncio.StreamWriter,
        back: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
    ) -> tuple[Coroutine[Any, Any, None], Coroutine[Any, Any, None]]:
        return self._forward(reader, there), self._forward_replies(back, writer)

    async def _forward_replies(
        self, source: asyncio.StreamReader, sink: asyncio.StreamWriter
    ) -> None:
        while chunk := await source.read(65536):
            if not self.silent:
                sink.write(chunk)
                await sink.drain()


@pytest.mark.parametrize("consistency", ["bsp", pytest.param("ssp", marks=pytest.mark.long), "asp"])
async def test_work_is_reassigned_from_a_worker_cut_off_from_a_shard(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, consistency: str
) -> None:
    wide = [{"units": 64, "activation": "relu"}, {"units": 10}]  # so that both shards hold slices
    recipe = recipe_of(
        consistency=consistency,
        mode="gradient",
        model__layers=wide,
        train__epochs=2,
        cluster__timeout=1.0,
    )
    plan = plan_of(recipe)
    named: dict[str, str] = {}
    proxies: list[ReplyDroppingProxy] = []

    def drop_replies() -> None:
        proxies[0].silent = True

    start = StartTogether(2)
    wrap = {
        "worker-2": start.wrap,
        "worker-3": lambda inner: start.wrap(Wrapped(inner, drop_replies, lambda: None)),
    }
    async with cluster(shards=2, workers=2, timeout=1.0, wrap=wrap) as running:
        shard = running.peers[1].address
        proxy = ReplyDroppingProxy(shard)
        proxies.append(proxy)
        detour = await proxy.start()
        connect = network.connect

        async def dial(address: str, identity: Any, *rest: Any, **more: Any) -> Any:
            cut_off = (identity.name, address) == ("worker-3", shard)
            return await connect(detour if cut_off else address, identity, *rest, **more)

        monkeypatch.setattr(network, "connect", dial)

        def on_progress(state: dict[str, Any]) -> None:
            start.observe(state)
            for event in state["events"]:
                if event["kind"] in ("straggling", "evicted"):
                    named[event["worker"]] = event["reason"]

        spec = plan.spec(workers=2, min_workers=2, min_shards=2)
        try:
            result, _ = await running.train(plan, spec, tmp_path, on_progress)
        finally:
            await proxy.close()
    assert (result.status, result.examples) == ("done", 2 * 1438)
    assert list(named) == ["worker-3"]
    assert "no progress" in named["worker-3"]
    assert result.longest_pause < spec.recovery_timeout / 2
