"""A worker that lives and brings nothing: others do its work, and it is named."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from pathlib import Path
from typing import Any

import pytest

from paramserver.transport.tcp import network
from tests.harness.cluster import cluster, plan_of, recipe_of
from tests.harness.computes import Wrapped
from tests.harness.faults.proxy import Proxy


class Way(Proxy):
    """A way to a peer; once ``silent``, its answers are lost, and those of new connections too."""

    silent = False

    def _ways(
        self,
        reader: asyncio.StreamReader,
        there: asyncio.StreamWriter,
        back: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
    ) -> tuple[Coroutine[Any, Any, None], Coroutine[Any, Any, None]]:
        return self._pass(reader, there), self._answers(back, writer)

    async def _answers(self, source: asyncio.StreamReader, sink: asyncio.StreamWriter) -> None:
        while chunk := await source.read(65536):
            if not self.silent:
                sink.write(chunk)
                await sink.drain()


@pytest.mark.parametrize("consistency", ["bsp", "ssp", "asp"])
async def test_the_others_do_the_work_of_a_worker_that_gets_no_answer_from_a_shard(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, consistency: str
) -> None:
    wide = [{"units": 64, "activation": "relu"}, {"units": 10}]  # so that both shards hold slices
    recipe = recipe_of(
        consistency=consistency, model__layers=wide, train__epochs=2, cluster__timeout=1.0
    )
    plan = plan_of(recipe)
    named: dict[str, str] = {}
    ways: list[Way] = []

    def fall_silent() -> None:
        ways[0].silent = True

    wrap = {"worker-3": lambda inner: Wrapped(inner, fall_silent, lambda: None)}
    async with cluster(shards=2, workers=2, timeout=1.0, wrap=wrap) as running:
        shard = running.peers[1].address
        way = Way(shard)
        ways.append(way)
        detour, connect = await way.start(), network.connect

        async def dial(address: str, identity: Any, *rest: Any, **more: Any) -> Any:
            cut_off = (identity.name, address) == ("worker-3", shard)
            return await connect(detour if cut_off else address, identity, *rest, **more)

        monkeypatch.setattr(network, "connect", dial)

        def note(state: dict[str, Any]) -> None:
            for event in state["events"]:
                if event["kind"] in ("straggling", "evicted"):
                    named[event["worker"]] = event["reason"]

        spec = plan.spec(workers=2, min_workers=2, min_shards=2)
        try:
            result, _ = await running.train(plan, spec, tmp_path, note)
        finally:
            await way.close()
    assert (result.status, result.examples) == ("done", 2 * 1438)
    assert list(named) == ["worker-3"]
    assert "no progress" in named["worker-3"]
    assert result.longest_pause < 5.0
