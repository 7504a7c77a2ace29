"""Leader writes stay ordered under random network, server and process faults."""

from __future__ import annotations

import asyncio
import json
import os
import random
import signal
import subprocess
import sys
from collections import Counter
from itertools import chain, pairwise
from pathlib import Path
from typing import Any

import pytest

from tests.harness.faults.proxy import FaultProxy, Proxy
from tests.harness.process import ROOT, environment
from tests.harness.zookeeper.jars import ZooKeeperNotInstalled
from tests.harness.zookeeper.server import LocalEnsemble, ZooKeeperServer

pytestmark = pytest.mark.usefixtures("no_orphans")

SECONDS = float(os.environ.get("PARAMSERVER_CHAOS_SECONDS", "12"))
T = 1.0
NAMES = "abcd"
MEAN_FAULT_INTERVAL = 0.35
"""Mean time between faults, in seconds."""
FAULTS = {
    "reset": 3,
    "end": 3,
    "refuse": 4,
    "half-close": 3,
    "black hole": 4,
    "expire": 3,
    "stop a candidate": 3,
    "freeze a server": 2,
    "kill a server": 1,
    "partition a server": 2,
    "heal": 4,
}
"""Relative frequency of each fault."""


class FaultInjector:
    """Injects and heals faults in links, candidate processes and ZooKeeper servers."""

    def __init__(
        self,
        chance: random.Random,
        folder: Path,
        ways: dict[str, list[FaultProxy]],
        candidates: dict[str, subprocess.Popen[bytes]],
        servers: list[ZooKeeperServer],
        between: dict[tuple[int, int], list[Proxy]],
    ) -> None:
        self._chance = chance
        self._folder = folder
        self._ways = ways
        self._candidates = candidates
        self._servers = servers
        self._between = between
        self._unwell: ZooKeeperServer | None = None
        self.done: Counter[str] = Counter()

    async def inject(self, seconds: float) -> None:
        """Inject random faults for ``seconds``, then heal all of them."""
        loop = asyncio.get_running_loop()
        end = loop.time() + seconds
        while loop.time() < end:
            await asyncio.sleep(min(self._chance.expovariate(1 / MEAN_FAULT_INTERVAL), 3.0))
            await self._one()
        await self._heal()

    async def _one(self) -> None:
        kind = self._chance.choices(list(FAULTS), list(FAULTS.values()))[0]
        name = self._victim()
        if kind == "expire" and not await self._expire(name):
            return
        if kind != "heal":
            self.done[kind] += 1
        for way in self._ways[name]:
            match kind:
                case "reset" | "end":
                    way.cut(refuse=False, reset=kind == "reset")
                case "refuse":
                    way.cut(refuse=True)
                case "half-close":
                    way.half_close()
                case "black hole":
                    way.frozen = True
        match kind:
            case "stop a candidate":
                self._candidates[name].send_signal(signal.SIGSTOP)
            case "freeze a server" | "kill a server" | "partition a server" if self._unwell is None:
                # One at a time: no election is possible without a quorum.
                place = self._chance.randrange(len(self._servers))
                self._unwell = self._servers[place]
                if kind == "freeze a server":
                    self._unwell.freeze()
                elif kind == "kill a server":
                    self._unwell.kill()
                else:
                    self._partition(place)
            case "heal":
                await self._heal()

    async def _expire(self, name: str) -> bool:
        """Force a candidate's session to expire, through any server that knows the session."""
        for way in self._ways[name]:
            way.cut(refuse=True)
        return any([await way.expire() for way in self._ways[name]])

    def _partition(self, place: int) -> None:
        """Partition a server from the ensemble; it keeps serving clients for a while."""
        silent = self._chance.random() < 0.5
        for pair, ways in self._between.items():
            for way in ways if place in pair else ():
                if silent:
                    way.frozen = True
                else:
                    way.cut(refuse=True)

    def _victim(self) -> str:
        """Choose a candidate, usually the leader (the most recent writer)."""
        if self._chance.random() < 0.4:
            return self._chance.choice(NAMES)
        return max(self._folder.glob("*.jsonl"), key=lambda log: log.stat().st_mtime).stem

    async def _heal(self) -> None:
        for way in chain(*self._ways.values(), *self._between.values()):
            way.refuses = way.frozen = False
        for candidate in self._candidates.values():
            candidate.send_signal(signal.SIGCONT)
        unwell = self._unwell
        self._unwell = None
        if unwell is not None:
            unwell.thaw()
            unwell.start()
            await asyncio.to_thread(unwell.wait)


async def play(folder: Path, ensemble: LocalEnsemble, seconds: float, seed: int) -> Counter[str]:
    """Run four candidates under random faults; each logs to ``folder``/name.jsonl."""
    chance = random.Random(seed)
    servers = ensemble.servers
    between: dict[tuple[int, int], list[Proxy]] = {}
    ways: dict[str, list[FaultProxy]] = {}
    candidates: dict[str, subprocess.Popen[bytes]] = {}
    try:
        for one in ensemble.links:
            proxy = Proxy(one.target, one.port)
            await proxy.start()
            between.setdefault((one.here, one.there), []).append(proxy)
        await asyncio.to_thread(ensemble.__enter__)
        for name in NAMES:
            ways[name] = [FaultProxy(server.address) for server in servers]
            address = ",".join([await way.start() for way in ways[name]])
            log = folder / f"{name}.jsonl"
            errors = folder / f"{name}.txt"
            command = [sys.executable, "-m", "tests.harness.candidate", address, name, str(log)]
            with errors.open("wb") as stderr:
                candidates[name] = subprocess.Popen(  # noqa: ASYNC220
                    [*command, str(T)], cwd=ROOT, env=environment(), stderr=stderr
                )
        trouble = FaultInjector(chance, folder, ways, candidates, servers, between)
        await wait_for_writes(folder, 0)
        await trouble.inject(seconds)
        # All faults are healed, so a leader must emerge.
        await wait_for_writes(folder, written(folder) + 10)
        ended = {name: process.poll() for name, process in candidates.items()}
        said = {name: (folder / f"{name}.txt").read_text()[-2000:] for name in NAMES}
        assert set(ended.values()) == {None}, (ended, said)
    finally:
        for process in candidates.values():
            process.kill()
            process.wait()
        ensemble.__exit__()
        for way in chain(*ways.values(), *between.values()):
            await way.close()
    return trouble.done


async def wait_for_writes(folder: Path, than: int, seconds: float = 30.0) -> None:
    """Wait until the number of successful writes exceeds ``than``."""
    async with asyncio.timeout(seconds):
        while written(folder) <= than:
            await asyncio.sleep(0.1)  # other processes write them


def written(folder: Path) -> int:
    """Return the number of successful writes so far."""
    return sum(one["outcome"] == "written" for one in lines(folder))


def lines(folder: Path) -> list[dict[str, Any]]:
    """Return the write attempts of all candidates, sorted by end time."""
    found = [
        json.loads(line)
        for log in folder.glob("*.jsonl")
        for line in log.read_text().splitlines()
        if line.endswith("}")
    ]
    return sorted(found, key=lambda one: float(one["ended"]))


def verify_history(tries: list[dict[str, Any]]) -> dict[str, Any]:
    """Assert that the writes are correctly ordered, and return summary statistics."""
    written = [one for one in tries if one["outcome"] == "written"]
    by_number = sorted(written, key=lambda one: one["n"])
    numbers = [one["n"] for one in by_number]
    assert len(set(numbers)) == len(numbers), "a number was written twice"
    terms = [tuple(one["term"]) for one in by_number]
    assert terms == sorted(terms), "a term wrote after a later one had"
    owners = {(tuple(one["term"]), one["name"]) for one in tries}
    assert len(owners) == len({term for term, _ in owners}), "two candidates had one term"
    for before, after in pairwise(by_number):
        assert before["began"] < after["ended"], "a later number was written before"
        if before["term"] != after["term"]:
            # A term starts only after the previous leader's session has stopped being valid.
            assert before["began"] < after["began"]
    times = [one["ended"] for one in by_number]
    return {
        "writes": len(written),
        "terms": len(set(terms)),
        "rejected": sum(one["outcome"] in ("Fenced", "BadVersion") for one in tries),
        "unknown": sum(one["outcome"] == "unknown" for one in tries),
        "longest gap": max(b - a for a, b in pairwise(times)),
    }


@pytest.mark.long
@pytest.mark.timeout(SECONDS + 120)
def test_leaders_write_in_order_through_faults(tmp_path: Path, seed: int) -> None:
    try:
        ensemble = LocalEnsemble(tmp_path / "zookeeper", 3, tick=200, apart=True)
        done = asyncio.run(play(tmp_path, ensemble, SECONDS, seed))
    except ZooKeeperNotInstalled as error:
        pytest.skip(f"NO ZOOKEEPER: {error}")
    found = verify_history(lines(tmp_path))
    print(f"{sum(done.values())} faults in {SECONDS:g} s: {dict(done)}; {found}")
    assert found["terms"] > max(2, SECONDS / 20), "hardly anybody lost a term"
    assert found["writes"] > SECONDS
    assert sum(done.values()) > SECONDS
