"""Training while processes are killed, against PyTorch under torchrun, and against no kills."""

from __future__ import annotations

import asyncio
import itertools
import json
import os
import random
import signal
import time
from collections.abc import Callable
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np

from benchmarks.harness.environments import others
from benchmarks.harness.frameworks import is_installed
from benchmarks.harness.printing import Sheet
from benchmarks.harness.rows import Case, Taken, compared
from benchmarks.harness.suite import Settings, Suite
from benchmarks.harness.tied import command
from benchmarks.suites import torchrun_rank
from benchmarks.suites.networks import RATE
from benchmarks.suites.running import (
    BATCH,
    NETWORK,
    PEERS,
    RUN_WITHIN,
    Command,
    Event,
    end,
    events_of,
    find_data,
    leave_alone,
    words_of,
)
from nodes.data import load_dataset
from nodes.data.config import DataConfig
from paramserver.base.wording import pluralize
from paramserver.errors import NotReady
from tests.harness.faults.pause import children_of, peers_of

TURNS = 3
EPOCHS = 8
QUICK_EPOCHS = 5
EVERY = 15.0
"""Seconds between two kills; the first comes so long after the first step."""
QUICK_KILL = 0.5
"""Seconds from the first step to the only kill."""
LOOK_EVERY = 0.05
CHECKPOINT_EVERY = 50
"""Steps of the other side, half a second. A checkpoint takes it some 5 ms, and a kill costs it half of
these steps."""
MAX_RESTARTS = 1000
TORCHRUN = "torchrun"
ENVIRONMENT = {
    "GLOO_SOCKET_IFNAME": "lo",
    "OMP_NUM_THREADS": "1",
    # Else the ranks find the addresses of dead ones in the store that all attempts share.
    "TORCH_DISABLE_SHARE_RDZV_TCP_STORE": "1",
}


async def run(settings: Settings, sheet: Sheet) -> None:
    """Measure our disturbed run beside the other side's, and beside our undisturbed one."""
    epochs = QUICK_EPOCHS if settings.quick else EPOCHS
    with TemporaryDirectory(prefix="bench-") as name:
        folder = Path(name)
        data, words = find_data(folder, quick=settings.quick)
        sheet.note(f"data: {words}")
        cores = tuple(dict.fromkeys(settings.pair))
        trained = Command(folder, settings, cores, data, **{"train.epochs": epochs})
        killers = {"ours": Killer(quick=settings.quick)}
        ours = Peers(trained, killers["ours"])
        rivals: dict[str, Peers | Ranks] = {}
        if is_installed("torch", sheet):
            killers[TORCHRUN] = Killer(quick=settings.quick)
            rivals[TORCHRUN] = Ranks(folder, settings.pair, data, epochs, killers[TORCHRUN])
        rivals["no kills"] = Peers(trained, None)
        sides = [ours, *rivals.values()]
        turns = 1 if settings.quick else TURNS
        taken: list[list[dict[str, float]]] = [[] for _ in sides]
        for turn in range(turns):
            sheet.begin(f"{SUITE.name}, all sides", turn + 1, turns)
            for one, its in zip(sides, taken, strict=True):
                its.append({"seconds": await one.measure()})
        sheet.note("; ".join(f"{name}: {killer}" for name, killer in killers.items()))
        for against, its in zip(rivals, taken[1:], strict=True):
            case = Case(f"{against.replace(' ', '-')}/{NETWORK}/batch{BATCH}", "examples/s", 1.0)
            sheet.add(compared(SUITE.name, case, Taken(taken[0]), {against: Taken(its)}))


SUITE = Suite(
    "faults",
    "`node train mnist` while peers are killed, against torchrun's DDP and a run without kills",
    (
        f"every {EVERY:g} s one of two processes is killed, at the same moments on both sides",
        "examples in the final model a second, from the first step to the last, with all pauses",
        f"torchrun's ranks go on from a checkpoint, written every {CHECKPOINT_EVERY} steps",
    ),
    run,
)


class Killer:
    """Kills processes of runs: each killer the same ones, at the same times after the first step."""

    def __init__(self, *, quick: bool) -> None:
        self._quick = quick
        self._runs = 0
        self._kills = 0

    def __repr__(self) -> str:
        return f"<Killer, {self}>"

    def __str__(self) -> str:
        return f"{pluralize(self._kills, 'kill')} in {pluralize(self._runs, 'run')}"

    async def disturb(self, victims: Callable[[], list[int]]) -> None:
        """Kill one of ``victims()`` at a time, from a run's first step on, until this is cancelled."""
        self._runs += 1
        begun, chance = time.monotonic(), random.Random(self._runs)
        for after in (QUICK_KILL,) if self._quick else itertools.count(EVERY, EVERY):
            await asyncio.sleep(begun + after - time.monotonic())
            if found := victims():
                os.kill(chance.choice(found), signal.SIGKILL)
                self._kills += 1


class Peers:
    """Our side: `node train`, which replaces the peers that ``killer`` kills, if there is one."""

    def __init__(self, trained: Command, killer: Killer | None) -> None:
        self._command = trained
        self._killer = killer

    async def measure(self) -> float:
        """Train; return the seconds from the first step to the last, for one example.

        Raises:
            NotReady: the command failed or did not end in time.
        """
        disturb = leave_alone if self._killer is None else self._disturb
        result, events = await self._command.train(disturb)
        begun, *_ = _times(events, "phase", "train")
        *_, done = _times(events, "epoch")
        return (done - begun) / int(result["examples"])

    async def _disturb(self, launcher: int, output: Path) -> None:
        assert self._killer is not None
        while not _times(events_of(output), "phase", "train"):  # noqa: ASYNC110
            await asyncio.sleep(LOOK_EVERY)
        await self._killer.disturb(lambda: [pid for _, pid in sorted(peers_of(launcher).items())])


def _times(events: list[Event], kind: str, phase: str | None = None) -> list[float]:
    """Return when the events of a kind happened, in Unix seconds."""
    return [one["time"] for one in events if (one["kind"], one.get("phase")) == (kind, phase)]


class Ranks:
    """The other side: DistributedDataParallel's ranks, which torchrun starts again after each kill."""

    def __init__(
        self,
        folder: Path,
        cores: tuple[int, int],
        data: dict[str, Any],
        epochs: int,
        killer: Killer,
    ) -> None:
        self._folder = folder
        self._cores = tuple(dict.fromkeys(cores))
        self._killer = killer
        self._checkpoint = folder / "checkpoint.pt"
        dataset = load_dataset(DataConfig.model_validate(data))
        inputs, labels = folder / "x.npy", folder / "y.npy"
        np.save(inputs, dataset.train_x.astype(np.float32) * np.float32(dataset.scale))
        np.save(labels, dataset.train_y.astype(np.int64))
        self._steps = len(dataset.train_x) // BATCH * epochs
        self._told = {
            "x": str(inputs),
            "y": str(labels),
            "widths": [int(width) for width in NETWORK.split("-")],
            "batch": BATCH,
            "steps": self._steps,
            "rate": RATE,
            "checkpoint": str(self._checkpoint),
            "every": CHECKPOINT_EVERY,
            "cores": cores,
        }

    async def measure(self) -> float:
        """Train; return the seconds from the first step to the last, for one example.

        Raises:
            NotReady: torchrun failed or did not end in time.
        """
        self._checkpoint.unlink(missing_ok=True)
        log = self._folder / "torchrun.log"
        with log.open("wb") as errors:
            process = await asyncio.create_subprocess_exec(
                *command(self._cores, "torch.distributed.run"),
                *("--standalone", f"--nproc-per-node={PEERS}", f"--max-restarts={MAX_RESTARTS}"),
                *("--module", torchrun_rank.__name__, json.dumps(self._told)),
                stdin=asyncio.subprocess.DEVNULL,
                stdout=asyncio.subprocess.PIPE,
                stderr=errors,
                start_new_session=True,
                env=others() | ENVIRONMENT,
            )
        try:
            async with asyncio.timeout(RUN_WITHIN):
                await _hear(process, torchrun_rank.BEGUN)
                begun = time.monotonic()
                killing = asyncio.create_task(self._killer.disturb(lambda: _ranks_of(process.pid)))
                try:
                    await _hear(process, torchrun_rank.DONE)
                    seconds = time.monotonic() - begun
                finally:
                    killing.cancel()
        except TimeoutError:
            raise NotReady(f"torchrun: no end after {RUN_WITHIN:g} s") from None
        except EOFError:
            raise NotReady(f"torchrun ended: {words_of(log)}") from None
        finally:
            await end(process)
        return seconds / (self._steps * BATCH)


async def _hear(process: asyncio.subprocess.Process, word: str) -> None:
    """Wait until a process prints a line; raise EOFError if it ends before."""
    assert process.stdout is not None
    while line := await process.stdout.readline():
        if line.decode().strip() == word:
            return
    raise EOFError


def _ranks_of(agent: int) -> list[int]:
    """Return the ranks that torchrun's agent started."""
    return [pid for pid, words in children_of(agent).items() if torchrun_rank.__name__ in words]
