"""Replaces a table run's choice of spares, so that switches happen at any moment of a simulation."""

from __future__ import annotations

import contextlib
from collections import Counter
from collections.abc import Callable, Collection, Iterator
from random import Random
from unittest import mock

from paramserver.scheduler.machine.table import review
from paramserver.scheduler.machine.table.run import TableRun

SWITCH_RATE = 0.1
"""The fraction of a scheduler's ticks at which `random_spares` chooses anew."""

Choice = Callable[[TableRun], Collection[str] | None]
"""Returns the names of a run's spares, or None to keep them. All replicas must get the same result."""


@contextlib.contextmanager
def chosen_spares(choose: Choice) -> Iterator[None]:
    """Let ``choose`` set the spares of each BSP run at every tick, in every phase."""

    def review_spares(run: TableRun, now: float) -> None:
        names = choose(run) if run.in_bsp else None
        if names is not None and set(names) != run.workers.spares.keys():
            run.set_spares(dict.fromkeys(names, "the simulation chose it"), now)

    with mock.patch.object(review, "review_spares", review_spares):
        yield


def random_spares(seed: int, min_hosts: int, events: Counter[str]) -> Choice:
    """Return a choice of random spares that leaves at least ``min_hosts`` hosts in use."""

    def choose(run: TableRun) -> list[str] | None:
        rng = Random(f"{seed} {run.commands}")
        if rng.random() >= SWITCH_RATE:
            return None
        workers = run.workers.enabled
        names = [worker.id.name for worker in workers if rng.random() < 0.5]
        if len({worker.host for worker in workers if worker.id.name not in names}) < min_hosts:
            return []
        events["switches to spares"] += bool(names)
        return names

    return choose
