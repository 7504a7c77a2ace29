"""Trains scripts: through `paramserver run`, or within the test's process."""

from __future__ import annotations

import contextlib
import json
import os
import re
import signal
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from unittest import mock

from nodes.frameworks.group import LocalGroup, Place, SaveState
from nodes.frameworks.loop.script import script_of
from nodes.frameworks.memory import MemoryLimits, find_memory_error
from nodes.frameworks.settings import load_script_config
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


def train_with_faults(
    directory: Path, script: Path, *arguments: str, kills_itself: bool = False
) -> dict[str, Any]:
    """Train on three workers through a worker's and a shard's death, a newcomer and a resume.

    The script must train for 50 steps of 4 microbatches, and call `tests.harness.gate.gate` in each
    step before its loop over the microbatches. With ``kills_itself``, the script has one of its
    workers die between the steps 4 and 8.

    Returns:
        The result of the resumed run, which has one worker.
    """
    gate = Gate(directory / "gate", 4)
    command = (str(script), *arguments)
    options = ("--json", *THREADS, "--workers", "3", "--shards", "2", "--output", "disturbed")
    with Running("paramserver", "run", *options, *command, cwd=directory, **gate.env) as running:

        def advance(step: int, workers: int, *, crawl: bool = False) -> None:
            gate.move(step, crawl=crawl)
            running.wait_until(lambda: len(gate.arrived()) >= workers, PATIENCE)

        def registrations() -> int:
            events = (directory / "disturbed/events.jsonl").read_text()
            return len(re.findall(r'"kind": ?"(?:joined|recovered)"', events))

        advance(4, 3)
        if not kills_itself:
            os.kill(running.children()["worker-0"], signal.SIGKILL)
        advance(8, 2)
        os.kill(running.children()["shard-0"], signal.SIGKILL)
        advance(12, 2)
        # The launcher replaces the worker, which is admitted at one of the next boundaries.
        running.wait_until(lambda: registrations() > 3, PATIENCE)
        advance(13, 3, crawl=True)
        running.signal(signal.SIGINT)
        _, stopped = running.finish(PATIENCE)
    assert stopped["status"] == "stopped", running.stderr
    assert 13 <= stopped["steps"] < 50
    return train(directory, "--peers", "1", "--resume", "disturbed", *command)


class SavingGroup(LocalGroup):
    """A group of one worker that can save its state at boundaries, and start from such a file.

    Args:
        directory: Where to save the state at every ``every``-th boundary, or None to save nothing.
        every: See ``directory``.
        start: The file from which the script starts, as a joining or resumed worker does.

    Attributes:
        saved: The files, in order.
    """

    def __init__(
        self, directory: Path | None = None, every: int = 1, start: Path | None = None
    ) -> None:
        super().__init__()
        self._directory = directory
        self._every = every
        self._start = start
        self._boundaries = 0
        self.saved: list[Path] = []

    def join(self, description: object) -> Path | None:
        return self._start

    def boundary(self, save: SaveState, *, checkpoint: bool = False, place: Place = "step") -> None:
        if place == "epoch_start":  # no checkpoint is saved there
            return
        self._boundaries += 1
        if self._directory is not None and self._boundaries % self._every == 0:
            self.saved.append(self._directory / f"boundary-{self._boundaries}")
            save(self.saved[-1])


@contextlib.contextmanager
def new_script(group: LocalGroup | None = None) -> Iterator[None]:
    """Let the block run as a script that was started with plain ``python``, or in ``group``."""
    script_of.cache_clear()
    try:
        with mock.patch("nodes.frameworks.loop.script.current_group", return_value=group):
            yield
    finally:
        script_of.cache_clear()


def search_for_size(script: Callable[[], Any], *sets: str) -> tuple[Any, list[str]]:
    """Start a sole worker's script again whenever it runs out of memory, as its process would.

    Returns:
        The script's result, or None if the worker gives up, and the message about each failure.
    """
    memory = MemoryLimits()
    messages: list[str] = []
    while True:
        with script_with(*sets), mock.patch.object(LocalGroup, "memory", memory):
            try:
                return script(), messages
            except Exception as error:
                if find_memory_error(error) is None or memory.diagnose is None:
                    raise
            shortage = memory.diagnose()
        messages.append(shortage.message)
        if shortage.limit is None:
            return None, messages
        memory.found = [shortage.limit]


def script_with(*sets: str) -> contextlib.AbstractContextManager[None]:
    """Let a block run as the only worker of a run with these ``--set`` options."""
    group = LocalGroup()
    group.settings = load_script_config(sets, {})
    return new_script(group)
