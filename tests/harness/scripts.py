"""Trains scripts: through `paramserver run`, or within the test's process."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import re
import signal
import threading
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock

from nodes.frameworks.description import Description
from nodes.frameworks.settings import load_script_config
from nodes.frameworks.task import ScriptTask
from nodes.frameworks.worker.compute import ScriptBackend
from paramserver.base.identity import new_identity
from paramserver.checkpoint.rows import MappedRows
from paramserver.config.sections import PeerConfig
from paramserver.peer.peer import Peer
from paramserver.training.driver.driver import Driver
from paramserver.training.driver.plan import Plan
from paramserver.training.driver.restarts import drive
from paramserver.training.events import EventStream
from paramserver.training.result import Result
from paramserver.training.worker.role import WorkerRole
from paramserver_kernels.factory import open_optimizer_device
from tests.harness.gate import Gate
from tests.harness.process import Running, run

PATIENCE = 300.0
"""Seconds for each stage of a run, in which several processes may have to import a framework."""
THREADS = ("--cpus", "1")


def train(directory: Path, *arguments: str) -> dict[str, Any]:
    """Run ``paramserver run --json`` to its end, and return the result."""
    command = ("run", "--json", *THREADS, *arguments)
    done = run("paramserver", *command, cwd=directory, seconds=PATIENCE)
    assert done.returncode == 0, done.stderr
    result: dict[str, Any] = json.loads(done.stdout)
    return result


def train_with_faults(directory: Path, script: Path, *arguments: str) -> dict[str, Any]:
    """Train on three workers through a worker's and a shard's death, a late joiner and a resume.

    The script must call `tests.harness.gate.gate`, and train for 50 steps of 4 microbatches.

    Returns:
        The result of the resumed run.
    """
    gate, command = Gate(directory / "gate", 4), (str(script), *arguments)
    options = ("--json", *THREADS, "--workers", "3", "--shards", "2", "--output", "disturbed")
    with Running("paramserver", "run", *options, *command, cwd=directory, **gate.env) as running:

        def advance(step: int, *, crawl: bool = False) -> None:
            gate.move(step, crawl=crawl)
            running.wait_until(lambda: bool(gate.arrived()), PATIENCE)

        advance(4)
        os.kill(gate.arrived()[0], signal.SIGKILL)
        advance(8)
        os.kill(running.children()["shard-0"], signal.SIGKILL)
        advance(12)
        # The others stay blocked, so the joiner must take over their microbatches.
        own = Gate(directory / "joiner", 16)
        (join,) = set(re.findall(r"paramserver worker (--run \S+)", running.stderr))
        env = {**own.env, "OMP_NUM_THREADS": "1"}
        with Running(
            "paramserver", "worker", *join.split(), *command, cwd=directory, **env
        ) as late:
            late.wait_until(lambda: bool(own.arrived()), PATIENCE)
            # A stop waits for the assigned steps, which may be twice as many as those done.
            own.move(17, crawl=True)
            advance(17, crawl=True)
            running.signal(signal.SIGINT)
            _, stopped = running.finish(PATIENCE)
    assert stopped["status"] == "stopped", running.stderr
    assert 16 <= stopped["steps"] < 50
    return train(directory, "--peers", "1", "--resume", "disturbed", *command)


def outer_momenta(sets: Sequence[str], rounds: int) -> list[float]:
    """Return the momentum that DiLoCo's settings ask for in each of the first rounds."""
    outer = load_script_config(sets, {}).diloco.build_optimizer()
    return [outer.hyperparameters_at(index)[1] for index in range(rounds)]


@dataclass
class LocalRun:
    """What `in_process` records.

    Attributes:
        result: The run's result.
        events: Its events.
    """

    result: Result
    events: list[Any] = field(default_factory=list)


@contextlib.contextmanager
def in_process(output: Path, *sets: str) -> Iterator[LocalRun]:
    """Let the calling thread be the only worker of a script, with real peers in another thread.

    ``sets`` are the run's settings, as for ``--set``.
    """
    settings = load_script_config(sets, {})
    diloco = settings.mode == "diloco"
    output.mkdir(exist_ok=True)
    record = LocalRun(Result("script", "script", output=str(output)))
    threads: list[threading.Thread] = []
    left = threading.Event()

    async def serve(description: Description, backend: ScriptBackend) -> None:
        config = PeerConfig()
        device = partial(open_optimizer_device, "numpy")
        shard = Peer(config, new_identity("shard"), b"", shard=True, open_optimizer_device=device)
        async with shard.running():
            role = WorkerRole(backend, task="script")
            worker = Peer(config, new_identity("worker"), b"", join=shard.address, role=role)
            peer = Peer(config, new_identity("driver"), b"", join=shard.address, candidate=False)
            async with worker.running(), peer.running():
                task = ScriptTask(description, settings)
                plan = Plan(task, "script", 600, 1)
                spec = plan.spec(workers=1, min_workers=1, min_shards=1)
                driver = Driver(plan, spec, peer, output, EventStream(record.events.append))
                driving = asyncio.create_task(
                    drive(driver, record.result, lambda _: None, restarts=0)
                )
                while not driving.done() and not left.is_set():
                    await asyncio.wait([driving], timeout=0.02)
                if not driving.done():
                    driving.cancel()
                    await asyncio.wait([driving])
                    return
                result = await driving
        assert result.model_file is not None, result.error
        path = Path(result.model_file)
        backend.finish(plan.task.load(path), MappedRows.open(path, writable=True))

    def join_run(description: Description, backend: ScriptBackend) -> None:
        def target() -> None:
            try:
                asyncio.run(serve(description, backend))
            except BaseException as error:
                backend.abort(error)

        threads.append(threading.Thread(target=target))
        threads[-1].start()

    try:
        with (
            mock.patch("nodes.frameworks.worker.loop.join_run", join_run),
            mock.patch("nodes.frameworks.worker.loop.uses_diloco", return_value=diloco),
        ):
            yield record
    finally:
        left.set()
        for thread in threads:
            thread.join(PATIENCE)
