"""Drives one run of a simulated cluster from its specification to its last weights."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from pathlib import Path

from safetensors.numpy import load_file, save_file

from nodes.driver.solving.objective import RunObjective
from paramserver.base.arrays import Floats
from paramserver.checkpoint.checkpointer import Checkpointer
from paramserver.checkpoint.files import MODEL_FILE, load_latest
from paramserver.client.capture import CaptureClient, TableState
from paramserver.client.retry import SCHEDULER_UNAVAILABLE
from paramserver.client.table import TableClient
from paramserver.client.vectors import WEIGHTS
from paramserver.errors import (
    BadCheckpoint,
    ParamserverError,
    SlicesLost,
    StoreError,
    UnknownTable,
)
from paramserver.peer.peer import Peer
from paramserver.spec.run import RunSpec
from paramserver.wire.messages.run_document import RunDocument
from paramserver.wire.messages.scheduler import WatchRun

PAUSE = 0.1


class Lost(Exception):
    """The attempt's slices are lost: another one is needed."""


@dataclass(slots=True)
class Ending:
    """How a run ended: its last state and weights, and the attempts that it took."""

    spec: RunSpec
    state: RunDocument
    weights: Floats


class RunDriver:
    """Drives a run through ``peer``; ``folder`` takes its checkpoints, one every ``every`` seconds."""

    def __init__(self, peer: Peer, spec: RunSpec, folder: Path, every: float) -> None:
        self._peer = peer
        self._spec = spec.model_copy(update={"driver": tuple(peer.me)})
        self._folder = folder
        self._every = every
        self.state: RunDocument | None = None
        """The run's last state that is known."""

    def __repr__(self) -> str:
        return f"<RunDriver of {self._spec.name}, attempt {self._spec.attempt}>"

    @property
    def attempt(self) -> int:
        """The number of the attempt under way."""
        return self._spec.attempt

    async def run(self) -> Ending:
        """Drive the run to its end, in as many attempts as it takes."""
        while True:
            try:
                return await self._attempt()
            except Lost:
                attempt = self._spec.attempt + 1
                self._spec = self._spec.model_copy(update={"attempt": attempt})

    async def _attempt(self) -> Ending:
        spec, peer = self._spec, self._peer
        records = peer.coordinator.records
        try:
            found = load_latest(self._folder, lambda _: None)
        except BadCheckpoint:
            found = None
        self._spec = spec = spec.model_copy(update={"resumed": found is not None})
        client = CaptureClient(
            peer.bulk_links,
            peer.maps,
            spec.table_name,
            spec.attempt,
            peer.me,
            timeout=spec.timeout,
        )
        checkpointer = Checkpointer(
            spec,
            peer.pool,
            client,
            lambda: peer.runs.address(spec.name),
            self._folder,
            lambda path, snapshot: save_file({"weights": snapshot.table.weights}, path),
            keep=2,
        )
        await records.put_config(spec.name, spec.model_dump(mode="json"))
        await records.drop_outcome(spec.name)
        other = self._solve() if spec.uses_solver else self._save(checkpointer)
        beside = asyncio.create_task(other)
        try:
            serial = -1
            while True:
                try:
                    answer = await peer.pool.request(
                        peer.runs.address(spec.name),
                        WatchRun(run=spec.name, after=serial),
                        timeout=spec.timeout,
                    )
                    if answer.state["attempt"] != spec.attempt:
                        raise UnknownTable("the run is still at an earlier attempt")
                    if found is not None:
                        if answer.state["phase"] == "initialize":
                            weights = load_file(found.directory / MODEL_FILE)["weights"]
                            table = TableState(weights, found.states(), found.versions)
                            await checkpointer.restore(found, table)
                        found = None
                except SCHEDULER_UNAVAILABLE:
                    await self._look_for_outcome()
                    await peer.maps.wait_for_newer(peer.view.map.serial, PAUSE)
                    continue
                self.state, serial = answer.state, answer.serial
                if self.state["phase"] == "finished":
                    break
                await asyncio.sleep(PAUSE)
        finally:
            beside.cancel()
            await asyncio.wait({beside})
        try:
            snapshot = await checkpointer.take_snapshot()
        except UnknownTable:
            await self._look_for_outcome()
            raise
        return Ending(spec, self.state, snapshot.table.weights)

    async def withdraw(self) -> None:
        """Withdraw the run from the cluster."""
        await self._peer.coordinator.records.drop_config(self._spec.name)

    async def _save(self, checkpointer: Checkpointer) -> None:
        """Take checkpoints until cancelled."""
        while True:
            await asyncio.sleep(self._every)
            if self.state is not None and self.state["phase"] == "train":
                try:
                    await checkpointer.write(await checkpointer.take_snapshot())
                except ParamserverError:
                    continue  # the next one may succeed

    async def _solve(self) -> None:
        """Make the weights as SGD would with learning rate 1, by vectors on the shards."""
        spec, peer = self._spec, self._peer
        table = TableClient(
            peer.pool,
            peer.maps,
            spec.table_name,
            spec.attempt,
            peer.me,
            timeout=spec.recovery_timeout,
        )
        steps = spec.epochs * spec.examples // spec.batch_size
        async with table.vectors() as vectors:
            objective = RunObjective(spec, peer, vectors, 0.0, 0)
            await objective.begin(used=True)
            await vectors.compute({"0": {WEIGHTS: 1.0}})
            for step in range(steps):
                here, there, gradient = str(step), str(step + 1), f"gradient {step}"
                await objective.evaluate(here, gradient)
                made = {there: {here: 1.0, gradient: -1.0 / spec.batch_size}}
                await vectors.compute(made, drop=[here, gradient])
                objective.move_on()
            await objective.begin_step(str(steps), over=True)

    async def _look_for_outcome(self) -> None:
        """Raise Lost if the leader ended this attempt because slices are gone."""
        try:
            outcome = await self._peer.coordinator.records.get_outcome(self._spec.name)
        except StoreError:
            return
        if outcome is not None and outcome.get("attempt") == self._spec.attempt:
            if outcome.get("exit_code") != SlicesLost.exit_code:
                raise AssertionError(f"the leader ended the run: {outcome}")
            raise Lost
