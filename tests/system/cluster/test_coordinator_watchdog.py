"""A peer exits if the coordinator stays unreachable, but not while a run is in progress."""

from __future__ import annotations

import asyncio

import pytest

from paramserver.base.identity import new_identity
from paramserver.cluster.map_entries import RunEntry
from paramserver.config.sections import ClusterConfig, PeerConfig
from paramserver.errors import TryAgain
from paramserver.peer.peer import Peer
from paramserver.peer.watchdog import watch_coordinator
from tests.harness.cluster import SECRET, until

CONFIG = PeerConfig(cluster=ClusterConfig(timeout=2.0, recovery_timeout=0.5))


async def test_exits_after_recovery_timeout_without_a_run() -> None:
    host = Peer(CONFIG, new_identity("host"), SECRET)
    async with host.running():
        other = Peer(CONFIG, new_identity("other"), SECRET, join=host.address)
        other_runs = other.running()
        await other_runs.__aenter__()
        watching = asyncio.ensure_future(watch_coordinator(other))
        await until(lambda: other.coordinator.state == "connected")
    try:
        with pytest.raises(
            TryAgain, match=f"{host.address} was unreachable for 0.5 s and no run is"
        ) as got:
            await asyncio.wait_for(watching, 30.0)
        assert got.value.exit_code == 75
    finally:
        await other_runs.__aexit__(None, None, None)


@pytest.mark.parametrize("last", ["finished", None])
async def test_waits_for_the_active_run_to_finish(
    last: str | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    phases = ["train", None, "validate", last, last]

    async def fetch_summary(run: str) -> dict[str, str] | None:
        phase = phases.pop(0)
        return {"phase": phase} if phase is not None else None

    host = Peer(CONFIG, new_identity("host"), SECRET)
    async with host.running():
        other = Peer(CONFIG, new_identity("other"), SECRET, join=host.address)
        other_runs = other.running()
        await other_runs.__aenter__()
    monkeypatch.setattr(other.runs, "fetch_summary", fetch_summary)
    active = RunEntry(name="r", attempt=1, tables=("r/model",), chain=(0,), chain_version=1)
    other.view.map = other.view.map.model_copy(update={"runs": {"r": active}})
    try:
        with pytest.raises(TryAgain):
            await asyncio.wait_for(watch_coordinator(other), 30.0)
        assert phases == [], (
            "the peer must wait for the scheduler's reply and the driver's last pull"
        )
    finally:
        await other_runs.__aexit__(None, None, None)
