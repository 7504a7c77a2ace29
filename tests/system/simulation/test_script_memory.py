"""How a run treats the workers whose scripts run out of memory."""

from __future__ import annotations

from collections import Counter
from functools import partial
from typing import Any
from unittest import mock

import pytest

from nodes.frameworks.member.member import ScriptMember
from nodes.frameworks.memory import Shortage
from nodes.frameworks.messages import SizeLimit
from tests.harness.simulation.scripts import scenario
from tests.harness.simulation.scripts.run import ScriptRun
from tests.harness.simulation.scripts.worker import current_worker
from tests.system.simulation.test_scripts import attempts_of, kinds, train

HALVINGS = 5
"""More than any limit on failures allows."""


class SmallDevices:
    """From step ``since`` on, the first ``count`` main workers have memory for only one example."""

    def __init__(self, count: int, since: int, *, may_shrink: bool = True) -> None:
        self._count = count
        self._since = since
        self._may_shrink = may_shrink
        self.failures = Counter[str]()
        self.announced = set[int | None]()

    async def __call__(self, run: ScriptRun, member: ScriptMember, step: int) -> None:
        name = member.me.name
        memory = current_worker.get().peer.memory
        size = memory.max_examples(name, "", step) or 1 << HALVINGS
        self.announced.add(member.out_of_memory_at)
        is_small = name in self.failures or (member.is_main and len(self.failures) < self._count)
        if is_small and step >= self._since and size > 1:
            self.failures[name] += 1
            limit = SizeLimit(name, "", size // 2, step) if self._may_shrink else None
            memory.diagnose = partial(Shortage, "out of memory", limit)
            run.disturb(self._crash_once(run, name))
            raise MemoryError

    async def _crash_once(self, run: ScriptRun, name: str) -> None:
        if self.failures[name] == 2 and self._since == 1:
            run.crash(name, at=0.05, seconds=0.1)


def train_without_restarts(devices: SmallDevices, workers: int, **changes: Any) -> ScriptRun:
    with mock.patch.object(scenario, "MAX_RESTARTS", 0):
        run = train(devices, workers, work=0.4, **changes)
    assert run.sessions == 1
    assert not kinds(run, "deferred", "rejected")
    return run


@pytest.mark.parametrize(("workers", "since"), [(1, 2), (2, 0)])
def test_attempts_that_lack_memory_are_not_counted(workers: int, since: int) -> None:
    devices = SmallDevices(workers, since)
    run = train_without_restarts(devices, workers, steps=8)
    assert attempts_of(run) > 1
    assert max(devices.failures.values()) == HALVINGS
    assert not run.results[0].turned_away


@pytest.mark.parametrize("main_setup", [pytest.param(False, marks=pytest.mark.long), True])
def test_main_worker_keeps_its_limit_through_a_crash_and_comes_back(main_setup: bool) -> None:
    devices = SmallDevices(1, since=1)
    run = train_without_restarts(devices, 2, steps=24, main_setup=main_setup, in_place=False)
    assert attempts_of(run) == 1
    assert list(devices.failures.values()) == [HALVINGS]
    assert devices.announced == {None, 1}
    assert not run.results[0].turned_away


def test_worker_that_must_not_shrink_leaves_at_once_and_is_named() -> None:
    devices = SmallDevices(1, since=2, may_shrink=False)
    run = train_without_restarts(devices, 2, steps=16)
    assert list(devices.failures.values()) == [1]
    assert run.results[0].turned_away == dict.fromkeys(devices.failures, "out of memory")
