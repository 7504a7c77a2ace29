"""The members train on while a newcomer gets ready, but wait for a new main worker."""

from __future__ import annotations

from dataclasses import dataclass, field
from itertools import pairwise
from typing import Any

import pytest

from nodes.frameworks.member.member import ScriptMember
from tests.harness.simulation.scripts.run import ScriptRun
from tests.system.simulation.test_scripts import attempts_of, kinds, lose_main, messages, train

WORK = 0.2


@dataclass
class Steps:
    """Records when each step began, and how many members it had."""

    times: dict[int, float] = field(default_factory=dict)
    members: dict[int, int] = field(default_factory=dict)

    async def __call__(self, run: ScriptRun, member: ScriptMember, step: int) -> None:
        self.times.setdefault(step, run.loop.time())
        self.members[step] = len(member.members)

    @property
    def longest(self) -> float:
        return max(later - earlier for earlier, later in pairwise(self.times.values()))


def replace_worker(killed_in: int, steps: int, **changes: Any) -> tuple[ScriptRun, Steps]:
    watched = Steps()
    run = train(
        watched, 2, steps, kills_main_in=killed_in, replaced_after=0.1, work=WORK, **changes
    )
    return run, watched


@pytest.mark.parametrize("position", [2, 32])
def test_members_do_not_wait_for_a_newcomers_seek(position: int) -> None:
    run, steps = replace_worker(position, 20 + position // 8 * 12, seek=0.1)
    assert run.events["previews"] == 1
    assert [*steps.members.values()][-1] == 2
    assert steps.longest < 1.5


def test_newcomer_that_never_gets_ready_delays_neither_a_step_nor_the_end() -> None:
    run, steps = replace_worker(2, 16, seek=100.0)
    assert run.events["previews"] == 1
    assert steps.longest < 1.5
    assert run.loop.time() < steps.times[15] + 10


def test_newcomer_that_falls_behind_says_so_and_joins_at_the_start_of_an_epoch() -> None:
    run, steps = replace_worker(1, 24, route="falls_behind")
    joined = [step for step in range(1, 24) if steps.members[step] > steps.members[step - 1]]
    assert [step % 4 for step in joined] == [0]
    assert "cannot catch up" in messages(run)
    assert kinds(run, "deferred", "rejected") == ["deferred"]


def test_run_waits_for_a_new_main_worker_whose_seek_outlasts_every_timeout() -> None:
    steps = Steps()
    run = lose_main(steps, kills_main_in=5, seek=10.0)
    assert steps.longest > 50
    assert (attempts_of(run), run.closed) == (1, {4, 8, 12})
    assert kinds(run, "evicted") == ["evicted"]


def test_workers_of_a_resumed_run_seek_at_the_same_time() -> None:
    steps = Steps()
    run = train(steps, steps=8, work=1.0, stops_after=1, seek=10.0)
    assert run.events["resumes"] == 1
    (resumed,) = [step for step in range(1, 8) if steps.times[step] > steps.times[step - 1] + 10]
    assert steps.longest < 10 * (resumed + 1)
    assert set(steps.members.values()) == {2}
