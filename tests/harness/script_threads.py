"""Executes a script's workers as threads of the test's process, with joins and failures."""

from __future__ import annotations

import contextlib
import sys
import threading
from collections.abc import Callable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from functools import cache
from pathlib import Path
from typing import Any
from unittest import mock

import numpy as np

from nodes.frameworks.group import (
    Collective,
    Contribute,
    LocalGroup,
    Place,
    SaveState,
    StepSummary,
    Total,
)
from nodes.frameworks.loop.script import Script
from nodes.frameworks.settings import load_script_config
from nodes.frameworks.state import NUMPY, Generators
from paramserver.base import Span
from paramserver.errors import UserError
from paramserver.shard import (
    STORAGE_TYPES,
    Elements,
    compress,
    decompress,
    factor_of,
    round_into,
    widen,
)
from paramserver.shard.reducer.messages import FloatType, Weighting
from paramserver_kernels.codec import Codec, CodecName


class Threads:
    """A run whose workers take turns. A worker's turn ends only while it waits for the others.

    The worker "a" founds the run, and the oldest live worker is the main one. A worker fails by
    raising an exception.

    Args:
        directory: Holds the state files.
        joins: For each further worker, the kind and the number, from 1, of the boundary that admits it.

    Attributes:
        computed: The labels of the collectives in which each worker has computed arrays.
        confirmed: The workers that have passed the admission check.
    """

    def __init__(self, directory: Path, **joins: tuple[Place, int]) -> None:
        self.directory = directory
        self.joins = joins
        self.turn = threading.Condition()
        self.live = ["a"]
        self.workers = {name: _Worker(self, name) for name in ("a", *joins)}
        self.collectives: dict[int, _Shared] = {}
        self.computed: dict[str, list[str]] = {name: [] for name in self.workers}
        self.confirmed: set[str] = set()

    def take_local_steps(self, *sets: str) -> None:
        """Give the workers these settings, which ask for local steps, and equal shares of each step."""
        count = len(self.workers)
        for rank, worker in enumerate(self.workers.values()):
            worker.settings = load_script_config(sets, {})
            worker.own_parts = slice(rank, None, count)

    def run(self, script: Callable[[str], Any]) -> dict[str, Future[Any]]:
        """Call ``script`` with each worker's name, and return how the calls have ended."""
        local = threading.local()

        def work(name: str) -> Any:
            with self.turn:
                local.group = self.workers[name]
                local.script_of = cache(Script)
                self.wait(lambda: name in self.live or not self.live)
                assert name in self.live, "the run has ended before this worker could join"
                Generators(NUMPY).seed(0)
                try:
                    return script(name)
                finally:
                    self.live.remove(name)
                    self.turn.notify_all()

        with (
            contextlib.ExitStack() as patches,
            mock.patch(
                "nodes.frameworks.loop.script.current_group", side_effect=lambda: local.group
            ),
            # A worker's group is not that of a script that was started with plain Python.
            mock.patch("nodes.frameworks.loop.script.LocalGroup", type("Alone", (LocalGroup,), {})),
            ThreadPoolExecutor(len(self.workers)) as pool,
        ):
            for path, module in list(sys.modules.items()):
                if path.startswith("nodes.frameworks.") and "script_of" in vars(module):
                    patch = mock.patch.object(module, "script_of", lambda one: local.script_of(one))
                    patches.enter_context(patch)
            return {name: pool.submit(work, name) for name in self.workers}

    def wait(self, condition: Callable[[], object]) -> None:
        """Let the other workers run until a condition holds. Each keeps its own random generators."""
        with Generators(NUMPY).seeded(0):
            self.turn.notify_all()
            assert self.turn.wait_for(condition, 60)


class _Worker(LocalGroup):
    """One worker's `Group`.

    Attributes:
        own_parts: Its share of a local step's microbatches.
        wanted_boundaries: The steps after which it asks for a boundary.
        boundaries: The steps that it had taken at each of its boundaries.
        dies_after: The label of the sum after which it fails.
    """

    microbatches = initial_microbatches = 2

    def __init__(self, threads: Threads, name: str) -> None:
        self._threads = threads
        self.name = name
        self.members = [name]
        self.own_parts = slice(None)
        self.wanted_boundaries = set[int]()
        self.boundaries = list[int]()
        self.dies_after = ""
        self._steps = 0
        self._finish_sum: Callable[[], object] = lambda: None
        self._number = 0
        self._places = list[Place]()
        self._wants_step_barriers = False
        self._oldest = "a"  # as of the last collective

    @property
    def is_main(self) -> bool:  # type: ignore[override]
        return self.name == self._oldest

    def share(self, parts: int) -> Sequence[int]:
        return range(parts)[self.own_parts]

    def join(self, description: object) -> Path | None:
        return None if self.name == "a" else self._threads.directory / self.name

    def request_step_barriers(self) -> None:
        self._wants_step_barriers = True

    def confirm(self) -> None:
        self._threads.confirmed.add(self.name)

    def report_step(self, summary: StepSummary) -> None:
        self._steps = summary.step + 1

    def wants_boundary(self, steps: int) -> bool:
        return self._steps in self.wanted_boundaries

    def start_sum(
        self, label: str, size: int, codec: CodecName | None, contribute: Contribute
    ) -> Callable[[], Total]:
        """Begin a sum that makes no progress until its result is needed, the latest that it may."""
        self._finish_sum()

        @cache
        def wait() -> Total:
            self._finish_sum = lambda: None
            array, note = contribute()
            collective = self.begin(label, 0, [size], note)
            shared = self._threads.collectives[self._number]
            if array is not None:
                values = np.empty(size, np.float32)
                decompress(codec or "int8", array.view(np.uint8).data, values)
                shared.terms.append(values)
            total = collective.next()
            assert isinstance(total, Total)
            if label == self.dies_after:
                raise OSError("killed")
            summed = np.sum([np.zeros(size, np.float32), *shared.terms], 0)
            return total._replace(arrays=[compress(Codec(codec), summed) if codec else summed])

        self._finish_sum = wait
        return wait

    def boundary(self, save: SaveState, *, checkpoint: bool = False, place: Place = "step") -> None:
        threads = self._threads
        collective = self.begin("a boundary", 0, ())
        total = collective.next()
        assert isinstance(total, Total)
        self._places.append(place)
        self.boundaries.append(self._steps)
        newcomers = [k for k, v in threads.joins.items() if v == (place, self._places.count(place))]
        self.members = [*total.workers, *newcomers]
        for name in newcomers if self.is_main else ():
            save(threads.directory / name)
            newcomer = threads.workers[name]
            newcomer.members = self.members
            newcomer._number = self._number
            newcomer._places = list(self._places)
            threads.live.append(name)

    def begin(
        self,
        label: str,
        parts: int,
        sizes: Sequence[int],
        note: bytes = b"",
        stream: str = "",
        dtypes: Sequence[FloatType] = (),
        exact: int = 0,
        any_order: bool = False,
    ) -> Collective:
        self._finish_sum()
        self._number += 1
        shared = self._threads.collectives.setdefault(self._number, _Shared())
        shared.calls[self.name] = (label, parts, list(sizes)), note
        shared.dtypes = dtypes
        shared.has_step_barriers |= self._wants_step_barriers
        return _Collective(self, shared)


class _Shared:
    """What the workers have given to one collective."""

    def __init__(self) -> None:
        self.calls: dict[str, tuple[tuple[str, int, list[int]], bytes]] = {}
        self.parts: dict[int, tuple[dict[int, Any], bytes]] = {}
        self.dtypes: Sequence[FloatType] = ()
        self.weightings: dict[int, Weighting] = {}
        self.terms: list[Elements] = []  # of `start_sum`
        self.total: Total | None = None
        self.has_step_barriers = False

    def add(self, index: int, terms: Sequence[Elements]) -> Elements:
        """Return the total of an array, as a reducer would."""
        total = np.asarray(sum(map(widen, terms)))
        if not self.dtypes or self.dtypes[index] == "float32":
            return total
        out = np.empty(total.size, STORAGE_TYPES[self.dtypes[index]])
        round_into(out, total, factor_of(self.weightings.values()) if self.weightings else None)
        return out


class _Collective:
    """One worker's side of a collective. The live workers take the parts in turn."""

    def __init__(self, worker: _Worker, shared: _Shared) -> None:
        self._worker = worker
        self._threads = worker._threads
        self._shared = shared
        self._call = shared.calls[worker.name][0]

    def next(self) -> Span | Total:
        self._threads.wait(self._poll)
        work = self._poll()
        assert work is not None
        if isinstance(work, Total):
            self._worker.has_step_barriers = self._shared.has_step_barriers
            self._worker._oldest = next(iter(work.workers))
        else:
            self._part = work.start
            self._arrays = dict[int, Any]()
        return work

    def _poll(self) -> Span | Total | None:
        shared = self._shared
        live = self._threads.live
        _, parts, sizes = self._call
        if shared.total is not None or not shared.calls.keys() >= {*live}:
            return shared.total
        if (expected := shared.calls[live[0]][0]) != self._call:
            raise UserError(f"the workers' scripts have diverged: {self._call} and {expected}")
        if len(live) == 1 and parts and not shared.parts:
            shared.weightings.clear()
            return Span(0, parts)
        for part in range(parts):
            if part not in shared.parts and live[part % len(live)] == self._worker.name:
                return Span(part, part + 1)
        if len(shared.parts) == parts and all(shared.calls[one][0] == expected for one in live):
            done = [shared.parts[part] for part in range(parts)]
            terms = [[own[i] for own, _ in done if i in own] for i in range(len(sizes))]
            shared.total = Total(
                [shared.add(i, each) if each else None for i, each in enumerate(terms)],
                [data for _, data in done],
                {name: shared.calls[name][1] for name in live},
            )
            self._threads.turn.notify_all()
        return shared.total

    def weigh(self, weighting: Weighting) -> None:
        self._shared.weightings[self._part] = weighting

    def send(self, index: int, array: Any) -> None:
        if array is not None:
            self._arrays[index] = array.copy()

    def finish(self, parts: Sequence[bytes], examples: int) -> None:
        for offset, data in enumerate(parts):
            self._shared.parts[self._part + offset] = {} if offset else self._arrays, data
        if self._arrays:
            self._threads.computed[self._worker.name].append(self._call[0])
