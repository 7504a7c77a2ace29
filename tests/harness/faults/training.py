"""Runs whose peers are killed, and what must hold: ``scripts/chaos training``.

The same run is trained undisturbed first. Then its peers are killed one after the other, while every
slice has all of its copies. `node train` replaces them, so nothing may be lost.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import json
import os
import random
import signal
import sys
import time
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from dataclasses import dataclass, field
from itertools import dropwhile
from pathlib import Path
from typing import Any

from nodes.driver.session import RECIPE_HEADER
from nodes.models.file import MODEL_FILE
from nodes.recipe.loading import RECIPE_FILE
from paramserver.base.identity import PeerId
from paramserver.client.connect import Client, open_client
from paramserver.errors import ParamserverError
from paramserver.launch.local_runs import find_local_run
from paramserver.training.events.event_log import EVENTS_FILE
from tests.harness.faults.pause import ROOT, peers_of

COPIES = 2
LOOK_EVERY = 0.05
TIMEOUT = 10.0
"""Seconds for one question about the map."""
SPREAD = 0.02
"""The share of test examples by which two runs differ that are not the same to the last bit."""
SETBACK = 2.0
"""A loss that is so many times that of the epoch before, and of the undisturbed run, is one."""
CONFIDENT = 3.0
"""After n kills that broke nothing, fewer than 3/n of all kills do, with 95 % confidence."""


@dataclass(frozen=True, slots=True)
class Training:
    """A run of `node train` on ``peers`` peers."""

    recipe: str
    epochs: int
    peers: int
    consistency: str

    def command(self, output: Path) -> list[str]:
        """Return the command line, which ends by an error if slices are lost."""
        microbatches = (
            ("--set", f"train.microbatches={self.peers}") if self.consistency == "bsp" else ()
        )
        return [
            *(sys.executable, "-m", "nodes", "train", self.recipe, "--json"),
            *("--epochs", str(self.epochs), "--peers", str(self.peers)),
            *("--consistency", self.consistency, "--output", str(output), *microbatches),
            *("--set", f"cluster.replicas={COPIES}", "--set", "train.max_restarts=0"),
        ]


@dataclass(frozen=True, slots=True)
class Trained:
    """How a run ended: its exit code, its result, its model's SHA-256 and the seconds it took."""

    code: int
    result: dict[str, Any]
    model: str | None
    seconds: float

    @property
    def speed(self) -> float:
        """The examples that it trained in a second."""
        return float(self.result["examples"]) / self.seconds if self.seconds else 0.0


@dataclass(slots=True)
class Outcome:
    """A disturbed run beside the undisturbed one; ``wrong`` has the promises that did not hold.

    ``goodput`` is its speed as a share of the other's. ``kills_until_now`` counts those of earlier
    runs too, and fewer than ``bound`` of all kills do harm, with 95 % confidence.
    """

    consistency: str
    kills: int
    examples: int
    repeated_examples: int
    accuracy: float | None
    undisturbed_accuracy: float | None
    examples_per_second: float
    goodput: float
    longest_pause: float
    kills_until_now: int
    bound: float
    wrong: list[str] = field(default_factory=list)


async def play(
    training: Training, every: float, kills: int, chance: random.Random, folder: Path
) -> AsyncIterator[Outcome]:
    """Kill a peer every so many seconds, in as many runs as it takes to have so many kills."""
    undisturbed = await _train(training, folder / "undisturbed", _nothing)
    if undisturbed.code:
        raise ParamserverError(f"the undisturbed run failed: {undisturbed.result['error']}")
    number = done = 0
    while done < kills:
        number += 1
        killer = Killer(every, kills - done, chance)
        trained = await _train(training, folder / f"disturbed-{number}", killer.disturb)
        done += killer.kills
        outcome = Outcome(
            consistency=training.consistency,
            kills=killer.kills,
            examples=trained.result["examples"],
            repeated_examples=trained.result["repeated_examples"],
            accuracy=trained.result["accuracy"],
            undisturbed_accuracy=undisturbed.result["accuracy"],
            examples_per_second=trained.speed,
            goodput=trained.speed / undisturbed.speed,
            longest_pause=trained.result["longest_pause"],
            kills_until_now=done,
            bound=min(CONFIDENT / max(done, 1), 1.0),
            wrong=faults_of(trained, undisturbed, killer.kills, training.consistency),
        )
        yield outcome
        if outcome.wrong:
            return


def faults_of(trained: Trained, undisturbed: Trained, kills: int, consistency: str) -> list[str]:
    """Return the promises that a disturbed run broke."""
    result = trained.result
    if trained.code or result["status"] != "done":
        return [f"code {trained.code}, {result['status']}: {result['error']}"]
    wrong = []
    if not kills:
        wrong.append("the run was over before a peer could be killed: give it more --epochs")
    if result["examples"] != undisturbed.result["examples"]:
        wrong.append(f"{result['examples']} examples, not {undisturbed.result['examples']}")
    if consistency == "bsp" and result["repeated_examples"]:
        wrong.append(f"{result['repeated_examples']} examples count twice")
    if consistency == "bsp" and trained.model != undisturbed.model:
        wrong.append("the model's SHA-256 is not that of the undisturbed run")
    if consistency != "bsp":
        wrong += _setbacks(result, undisturbed.result)
    return wrong


def _setbacks(result: dict[str, Any], undisturbed: dict[str, Any]) -> Iterator[str]:
    """Yield what shows that a death took something back of what had been learned."""
    if result["accuracy"] < undisturbed["accuracy"] - SPREAD:
        yield f"accuracy {result['accuracy']:.4f}, and {undisturbed['accuracy']:.4f} undisturbed"
    losses, others = result["history"]["loss"], undisturbed["history"]["loss"]
    for epoch, (before, loss, other) in enumerate(
        zip(losses, losses[1:], others[1:], strict=False)
    ):
        if loss > SETBACK * max(before, other):
            yield f"the loss went from {before:.4f} to {loss:.4f} in epoch {epoch + 2}"


Disturb = Callable[[int, str], Coroutine[Any, Any, None]]
"""Disturbs the run of a launcher, a process id, and a name until it is cancelled."""


async def _nothing(_launcher: int, _run: str) -> None:
    pass


async def _train(training: Training, folder: Path, disturb: Disturb) -> Trained:
    """Train to the end; ``disturb`` works from the first step on."""
    paths = os.pathsep.join(filter(None, (os.environ.get("PYTHONPATH"), str(ROOT))))
    process = await asyncio.create_subprocess_exec(
        *training.command(folder),
        env={**os.environ, "PYTHONPATH": paths},
        stdin=asyncio.subprocess.DEVNULL,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.DEVNULL,
        start_new_session=True,
    )
    disturbing = asyncio.create_task(_once_it_trains(process.pid, folder, disturb))
    try:
        out, _ = await process.communicate()
    finally:
        disturbing.cancel()
        if process.returncode is None:
            process.kill()
        with contextlib.suppress(asyncio.CancelledError, ParamserverError):  # the run has ended
            await disturbing
    assert process.returncode is not None
    return Trained(process.returncode, json.loads(out), _digest(folder), _seconds(folder))


def _digest(folder: Path) -> str | None:
    """Return the SHA-256 of the model in a run's folder."""
    with contextlib.suppress(FileNotFoundError):
        return hashlib.sha256((folder / MODEL_FILE).read_bytes()).hexdigest()
    return None


async def _once_it_trains(launcher: int, folder: Path, disturb: Disturb) -> None:
    while not _phases(folder):
        await asyncio.sleep(LOOK_EVERY)
    await disturb(launcher, _name(folder))


def _name(folder: Path) -> str:
    """Return the name of the run in a folder, which the head of its recipe has."""
    head, *_ = (folder / RECIPE_FILE).read_text().splitlines()
    return head.removeprefix(RECIPE_HEADER).rstrip(".")


def _phases(folder: Path) -> list[float]:
    """Return when each phase of a run began, in Unix seconds, from its first training on."""
    with contextlib.suppress(FileNotFoundError):
        events = map(json.loads, (folder / EVENTS_FILE).read_text().splitlines())
        phases = [(one["time"], one["phase"]) for one in events if one["kind"] == "phase"]
        return [at for at, _ in dropwhile(lambda phase: phase[1] != "train", phases)]
    return []


def _seconds(folder: Path) -> float:
    """Return the seconds from the first step to the evaluation's end, with every pause.

    A scheduler that takes over from a dead one counts fewer.
    """
    phases = _phases(folder)
    return phases[-1] - phases[0] if phases else 0.0


class Killer:
    """Kills one peer of a run every so many seconds, ``most`` of them.

    It waits for each slice and the run's scheduler to have all copies on living peers.
    """

    def __init__(self, every: float, most: int, chance: random.Random) -> None:
        self._every = every
        self._most = most
        self._chance = chance
        self._dead: set[PeerId] = set()
        self.kills = 0

    def __repr__(self) -> str:
        return f"<Killer, {self.kills} of {self._most} kills>"

    async def disturb(self, launcher: int, run: str) -> None:
        """Kill peers of a run; ``launcher`` is the process that started them."""
        here = find_local_run(run)
        secret = bytes.fromhex(here.secret)
        async with open_client(
            Client, [here.address], cluster=here.cluster, secret=secret, timeout=TIMEOUT
        ) as client:
            due = time.monotonic() + self._every
            while self.kills < self._most:
                await asyncio.sleep(max(due - time.monotonic(), LOOK_EVERY))
                holders, processes = await self._holders(client), peers_of(launcher)
                holders = [one for one in holders if one.name in processes]  # none as the run ends
                if holders:
                    victim = self._chance.choice(holders)
                    os.kill(processes[victim.name], signal.SIGKILL)
                    self._dead.add(victim)
                    self.kills += 1
                    due = time.monotonic() + self._every

    async def _holders(self, client: Client) -> list[PeerId]:
        """Return the peers that hold slices; none while a copy is missing."""
        chains = (await client.cluster_map()).chains_of_run
        members = {one.id for chain in chains for one in chain.members}
        whole = all(one.joining is None and len(one.members) == COPIES for one in chains)
        return sorted(members) if whole and not members & self._dead else []
