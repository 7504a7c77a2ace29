"""With local steps, a script's worker without a share becomes a spare, and returns when needed."""

from __future__ import annotations

from typing import Any

from paramserver.base import PeerId
from paramserver.config import ScriptRunSpec
from paramserver.scheduler.machine.report import describe
from paramserver.scheduler.machine.script.run import ScriptRun
from paramserver.scheduler.messages import (
    LocalStepsReport,
    MemberProgress,
    ScriptRecord,
    SetSafeguard,
    SetWorkerEnabled,
    Speed,
)
from tests.harness.runs import apply_event, report, tick


class Workers:
    """A run with a host for each worker. ``seconds`` has each one's time for a whole step."""

    def __init__(self, seconds: dict[str, float], microbatches: int = 0, **fields: Any) -> None:
        spec = ScriptRunSpec(
            name="run",
            takes_local_steps=True,
            min_workers=len(seconds),
            microbatches=microbatches or len(seconds),
            elastic_microbatches=not microbatches,
            **fields,
        )
        self.run = ScriptRun(spec, 0.0)
        self.seconds = seconds
        self.now = 0.0
        self.step = 0
        self.report = LocalStepsReport(10)

    def train(self, seconds: int) -> None:
        """Report a step in each second."""
        for _ in range(seconds):
            for name in self.seconds:
                self._report(name)
            self.step += self.run.group.plan is not None and not self.run.group.awaiting_state
            self.now += 1
            tick(self.run, self.now)

    def _report(self, name: str) -> None:
        plan = self.run.group.plan
        peer = PeerId(name, 1)
        while peer in self.run.workers.evicted:  # a spare starts its script again
            peer = PeerId(name, peer.incarnation + 1)
        speed = Speed(self.seconds[name] / 64) if peer in self.run.group.starts else None
        records = [ScriptRecord("step", self.step - 1, examples=64)] if self.step else []
        progress = MemberProgress(
            plan.generation if plan else 0,
            *(0, self.step, 0, "script", 0.0, 0.0, 0.0, False, speed, records),
            published=plan if self.run.group.awaiting_state else None,
            published_at="prepare",
            readiness="step",
            switch=plan.switch.number if plan and plan.switch else 0,
            local_steps=self.report,
        )
        apply_event(self.run, report(peer, member=progress, host=name), self.now)

    @property
    def spares(self) -> list[str]:
        return sorted(self.run.workers.spares)

    @property
    def messages(self) -> list[str]:
        return [str(event.get("message")) for event in describe(self.run, self.now)["events"]]


def test_only_the_worker_without_a_share_is_set_aside() -> None:
    workers = Workers({"a": 0.1, "b": 0.1, "half": 0.2, "slow": 2.0})
    workers.train(10)
    assert workers.spares == ["slow"]
    assert [peer.name for peer in workers.run.group.plan.members] == ["a", "b", "half"]
    assert any(
        "setting aside slow" in one and "it gets no examples" in one for one in workers.messages
    )
    workers.train(200)
    assert sum("aside" in one or "again" in one for one in workers.messages) == 1


def test_several_slow_workers_are_set_aside() -> None:
    workers = Workers({"a": 0.1, "b": 0.1, "slow": 2.0, "slower": 2.5})
    workers.train(20)
    assert workers.spares == ["slow", "slower"]


def test_spare_returns_after_a_loss() -> None:
    workers = Workers({"a": 1.0, "b": 1.2, "c": 1.0, "d": 0.9}, microbatches=3)
    workers.train(20)
    assert workers.spares == ["d"]
    del workers.seconds["b"]
    workers.run.evict(PeerId("b", 1), "killed", workers.now)
    workers.train(20)
    assert workers.spares == []


def test_slow_spare_is_tried_again_when_the_run_can_afford_that() -> None:
    workers = Workers({"a": 0.1, "b": 0.1, "slow": 2.0})
    workers.train(10)
    workers.seconds["slow"] = 0.1
    workers.train(600)
    assert workers.spares == ["slow"]
    workers.train(100)
    assert workers.spares == []
    assert all(workers.run.group.plan.shares)


def test_faster_worker_takes_over_a_share_instead_of_being_set_aside() -> None:
    workers = Workers({"a": 1.0, "slow": 8.0, "fast": 1.0}, microbatches=2)
    workers.train(20)
    assert workers.spares == ["slow"]


def test_worker_that_must_stay_is_named_once() -> None:
    workers = Workers({"a": 0.1, "b": 0.1, "slow": 2.0}, min_in_use=3)
    workers.train(20)
    warning = (
        "slow gets no examples, and delays the others, but stays in use: cluster.min_in_use is 3"
    )
    assert (workers.spares, workers.messages.count(warning)) == ([], 1)


def test_last_other_host_stays_until_a_second_machine_has_the_checkpoints() -> None:
    workers = Workers({"a": 0.1, "slow": 2.0})
    workers.train(20)
    assert workers.spares == []
    number = workers.run.safeguard.lone.number
    apply_event(workers.run, SetSafeguard("run", number, "on slow", None), workers.now)
    workers.train(1)
    assert workers.spares == ["slow"]


def test_disabled_worker_is_a_spare_until_it_is_enabled() -> None:
    workers = Workers(dict.fromkeys("abc", 1.0))
    workers.train(5)
    for enabled, spares in ((False, ["c"]), (True, [])):
        apply_event(workers.run, SetWorkerEnabled("run", "c", enabled), workers.now)
        workers.train(5)
        assert workers.spares == spares


def test_settled_length_is_announced_once_and_shown() -> None:
    workers = Workers({"a": 1.0, "b": 1.0})
    for sent in (
        LocalStepsReport(10),
        LocalStepsReport(120, 0.8),
        LocalStepsReport(10),
        LocalStepsReport(300, 0.8),
    ):
        workers.report = sent
        workers.train(3)
    assert [one for one in workers.messages if "settled" in one] == [
        "settled at cycles of 120 local steps; workers compute for 80% of their time"
    ]
    assert describe(workers.run, workers.now)["local_steps"] == 300
