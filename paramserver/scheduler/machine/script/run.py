"""The state of a script's run."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from paramserver.config import MAX_TABLE_MICROBATCHES, ScriptRunSpec
from paramserver.scheduler.dispatch.worker_group import WorkerGroup
from paramserver.scheduler.gaps import Gap
from paramserver.scheduler.machine.run import BaseRun, Details
from paramserver.scheduler.machine.saved import convert
from paramserver.scheduler.machine.script.saved import SavedScriptProgress, SavedScriptTotals
from paramserver.scheduler.state.serialization import Spec
from paramserver.scheduler.state.statistics import ScriptStatistics, ScriptTotals


@dataclass(init=False, repr=False, kw_only=True)
class ScriptRun(BaseRun):
    """The state of a run whose workers execute a script, which owns the data and the optimizer.

    The scheduler assigns no examples. It decides who takes part, and counts what the script reports.
    `batch_size` is the most examples that a step has had, and 0 before the first step.

    Attributes:
        group: The script's workers, with their plan and their roles.
        first_microbatches: The microbatches per step with which this attempt starts.
        first_step: The step at which this attempt starts.
        main_gaps: The steps whose code under ``is_main`` may not have completed. A return to a
            checkpoint repeats the later steps, and so forgets their gaps.
        not_bit_identical: Why the script's result is not bit-identical to that of other runs.
        warnings: The first of each kind of warning that the workers have logged about the script.
        turned_away: Why each of the script's workers that was turned away had to go, by name.
        local_steps: The number of local steps, or 0 until the workers have reported one.
        has_announced_local_steps: True once the user has been told the settled number.
    """

    spec: Spec[ScriptRunSpec]
    statistics: ScriptStatistics
    group: WorkerGroup
    first_microbatches: int
    first_step: int = 0
    main_gaps: list[Gap]
    not_bit_identical: list[str]
    warnings: list[str]
    turned_away: dict[str, str]
    local_steps: int = 0
    has_announced_local_steps: bool = False

    def __init__(self, spec: ScriptRunSpec, now: float) -> None:
        command = "paramserver worker --join ADDRESS script.py"
        super().__init__(spec, ScriptStatistics(last_step_at=now), now, worker_command=command)
        self.batch_size = 0
        self.group = WorkerGroup()
        self.main_gaps = []
        self.not_bit_identical = []
        self.warnings = []
        self.turned_away = {}
        self.first_microbatches = spec.microbatches
        self.journal.record_phase(self.phase, "waiting for the script's workers", now)

    @property
    def microbatches(self) -> int:
        """The number of microbatches per step in the newest plan."""
        plan = self.group.plan
        return self.first_microbatches if plan is None else plan.microbatches

    @property
    def max_microbatches(self) -> int:
        """The most microbatches into which a step may be divided."""
        return self.group.max_microbatches

    @property
    def is_switching(self) -> bool:
        """True while the workers in use are changing, including while one waits for the next epoch."""
        group = self.group
        if super().is_switching or group.handover is not None or group.lacks_main:
            return True
        in_use = {peer for peer in self.workers.active if peer.name not in self.workers.spares}
        return bool(group.awaiting_state or group.newcomers) or in_use != set(group.starts)

    @property
    def main_worker(self) -> str | None:
        """The name of the main worker, or None if the run has none."""
        plan = self.group.plan
        if plan is None or plan.main is None:
            return None
        return plan.main.name

    @property
    def has_main_code(self) -> bool:
        """True if any worker has reported code that only the main worker runs."""
        return any(progress.has_main_code for progress in self.group.progress.values())

    @property
    def required_workers(self) -> frozenset[str]:
        """The names of the workers that may not become spares at present."""
        required = self.group.required_until
        return frozenset(peer.name for peer, until in required.items() if self.time < until)

    def details(self) -> Details:
        """Return the part of the status that is specific to a script's run."""
        reasons = list(self.not_bit_identical)
        if len(self.kinds) > 1:
            reasons.insert(0, "its workers have had unlike devices or libraries")
        return Details(
            consistency="bsp",
            step=self.statistics.steps,
            final_step=self.statistics.steps,
            validation={"last": self.statistics.last_validation, "best": None},
            local_steps=self.local_steps or None,
            waits_for="a main worker" if self.group.lacks_main else None,
            deferred=sorted(peer.name for peer in self.group.deferred),
            main_gaps=self.main_gaps,
            not_bit_identical=reasons,
            warnings=self.warnings,
            turned_away=self.turned_away,
            lost=self.group.lost,
        )

    def progress(self, now: float) -> dict[str, Any]:
        """Return the run's `SavedScriptProgress` as JSON-compatible values."""
        return SavedScriptProgress(
            **vars(self._save_shared(now)),
            **vars(convert(self.statistics, SavedScriptTotals)),
            batch_size=self.batch_size,
            main_gaps=self.main_gaps,
            not_bit_identical=self.not_bit_identical,
            warnings=self.warnings,
            turned_away=self.turned_away,
        ).to_dict()

    def restore(self, state: Mapping[str, object], now: float) -> None:
        """Resume a new attempt from `state`, the untrusted output of `progress`.

        Raises:
            BadCheckpoint: The state is corrupt.
        """
        saved = SavedScriptProgress.parse(state, self.spec)
        self._restore_shared(saved, now)
        vars(self.statistics).update(vars(convert(saved, ScriptTotals)))
        self.first_step = saved.steps
        self.main_gaps = saved.main_gaps
        self.not_bit_identical = saved.not_bit_identical
        self.warnings = saved.warnings
        self.turned_away = saved.turned_away
        self.batch_size = saved.batch_size
        if self.spec.elastic_microbatches:
            count = min(saved.microbatches, MAX_TABLE_MICROBATCHES)
            if saved.batch_size:
                count = min(count, saved.batch_size)
            self.first_microbatches = max(count, self.spec.microbatches)
        self._continue_training(now)
