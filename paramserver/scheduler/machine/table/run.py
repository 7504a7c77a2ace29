"""The state of a table run and its phase transitions.

`paramserver.scheduler.machine.table.handlers` applies events to this state, and
`paramserver.scheduler.machine.table.assignment` chooses each worker's next task. A lost worker's
microbatches are reassigned; pushes are identified by (step, microbatch), so duplicates are harmless.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import Any

from paramserver.base import PeerId, report_interval
from paramserver.config import MAX_TABLE_MICROBATCHES, Phase, TableRunSpec
from paramserver.errors import Diverged, UserError
from paramserver.scheduler.advice import learning_rate_key, stale_gradient_advice
from paramserver.scheduler.dispatch.evaluation import Evaluations, Split
from paramserver.scheduler.dispatch.ranges import EpochQueue, RangeAssigner
from paramserver.scheduler.dispatch.staleness import StalenessBound
from paramserver.scheduler.dispatch.step import BspSteps
from paramserver.scheduler.machine.instructions import SnapshotDue
from paramserver.scheduler.machine.run import BaseRun, Details
from paramserver.scheduler.machine.saved import SavedSums, convert
from paramserver.scheduler.machine.table.saved import (
    SavedPushTotals,
    SavedQueue,
    SavedTableProgress,
    SavedValidations,
)
from paramserver.scheduler.messages import BestWeights, SnapshotAt
from paramserver.scheduler.run_document import EvictionCause
from paramserver.scheduler.state.early_stopping import EarlyStopping, ValidationHistory, divergence
from paramserver.scheduler.state.records import MetricSums, Worker
from paramserver.scheduler.state.serialization import Peer, Spec
from paramserver.scheduler.state.statistics import PushTotals, TableStatistics


@dataclass(init=False, repr=False, kw_only=True)
class TableRun(BaseRun):
    """The state of a run in which the scheduler assigns the examples, and the shards update a table.

    Attributes:
        step: Training progress in BSP.
        ranges: Training progress in SSP and ASP.
        local_steps: The local steps between two pushes of a weight, as last reported.
        evaluations: Validation and test passes.
        early_stopping: Validation history and stopping criteria.
        idle: Workers that wait for a task, in request order.
        initializer: The worker that creates the initial weights.
        needs_scheduling: Whether a task may have become available for an idle worker.
        solver_ended: Whether the solver has converged or used up its passes.
        snapshot_step: BSP step at whose start `snapshot` is to be taken.
        switch_step: The first BSP step that was assigned after the workers in use last changed.
        has_named_surplus: Whether the user has been told that some workers get no share.
    """

    spec: Spec[TableRunSpec]
    statistics: TableStatistics
    step: BspSteps
    ranges: RangeAssigner
    local_steps: int
    evaluations: Evaluations
    early_stopping: EarlyStopping
    idle: dict[Peer, None]
    initializer: Peer | None = None
    needs_scheduling: bool = False
    solver_ended: bool = False
    snapshot_step: int | None = None
    switch_step: int = 0
    has_named_surplus: bool = False

    def __init__(self, spec: TableRunSpec, now: float) -> None:
        statistics = TableStatistics(spec=spec, last_step_at=now)
        super().__init__(spec, statistics, now, worker_command="paramserver worker")
        self.batch_size = spec.batch_size
        self.step = BspSteps(spec, spec.table.microbatches)
        self.ranges = RangeAssigner(spec, StalenessBound(spec.staleness))
        self.local_steps = spec.local_steps
        self.evaluations = Evaluations()
        self.early_stopping = EarlyStopping(spec)
        self.idle = {}
        message = f"{'restoring' if spec.resumed else 'initializing'} the weights"
        self.journal.record_phase(self.phase, message, now)

    @property
    def microbatches(self) -> int:
        """The number of microbatches in the BSP steps that are assigned next."""
        return self.step.microbatches

    @property
    def max_microbatches(self) -> int:
        """See `BaseRun.max_microbatches`."""
        return self.step.max_microbatches(self.stride)

    @property
    def waits_for_driver(self) -> bool:
        """True if the driver must fetch the result, or save the best model."""
        return self.phase is Phase.FINISHED or self.evaluations.pending_best is not None

    @property
    def unfenced(self) -> Collection[PeerId]:
        """The evicted workers whose assignments are withheld until `confirm_eviction`."""
        return self.ranges.withheld

    @property
    def in_bsp(self) -> bool:
        """True if the run's consistency model is BSP."""
        return self.spec.table.consistency == "bsp"

    @property
    def may_have_spares(self) -> bool:
        """True in plain BSP, and False with averaging, SSP or ASP."""
        return self.in_bsp and self.spec.local_steps == 1

    @property
    def stopped_because(self) -> str | None:
        """Why the run is ending before its last epoch, or None if nothing has stopped it."""
        return self.stop_reason if self.stop_reason is not None else self.early_stopping.reason

    @property
    def stride(self) -> int:
        """The number of examples in one BSP step, or in one gradient of SSP or ASP."""
        return self.batch_size * self.spec.local_steps

    @property
    def final_step(self) -> int | None:
        """The BSP step from which the run's newest weights can be pulled, or None in SSP and ASP."""
        return self.step.number if self.in_bsp else None

    @property
    def halted(self) -> bool:
        """True if the run will not take another step by itself, so nobody should wait for one.

        That is the case if it has no enabled worker, or is not training. A validation counts as
        training, except with a solver, where the driver has to begin the next step.
        """
        resumes = self.phase is Phase.VALIDATE and not self.spec.uses_solver
        return not (self.phase is Phase.TRAIN or resumes) or not self.workers.enabled_count

    @property
    def _is_complete(self) -> bool:
        """True if the last epoch is done."""
        return self.statistics.epochs_done >= self.spec.epochs

    @property
    def _should_validate(self) -> bool:
        """True if there is a validation set and the last epoch trained the whole model."""
        past_pretraining = self.statistics.epochs_done > self.spec.pretraining_epochs
        return past_pretraining and self.spec.validation_examples > 0

    @property
    def _should_validate_start(self) -> bool:
        """True if the initial weights of a warm start still have to be validated.

        They are a candidate for the best model, because training may only make them worse.
        """
        spec = self.spec
        is_candidate = spec.warm_start and spec.validation_examples > 0 and not spec.pretraining
        return (
            is_candidate and not self.statistics.steps and self.early_stopping.history.last is None
        )

    def details(self) -> Details:
        """Return the part of the status that is specific to a table run."""
        history = self.early_stopping.history
        layer = self.statistics.pretrained
        save_best = None
        if self.evaluations.pending_best and history.last:
            save_best = BestWeights(
                self.evaluations.pending_best,
                self.final_step,
                history.last,
                self.ranges.bound.chain_version,
            )
        return Details(
            consistency=self.spec.table.consistency,
            step=self.step.number,
            final_step=self.final_step,
            validation={"last": history.last, "best": history.best},
            pretraining=layer.name if layer is not None else None,
            test_metrics=self.statistics.test.means(),
            pushes=self.statistics,
            staleness_bound=self.spec.staleness if self.spec.table.consistency == "ssp" else None,
            local_steps=None if self.spec.mode == "gradient" else self.local_steps,
            save_best=save_best,
        )

    def seconds(self, now: float) -> float:
        """Return the training time so far in seconds, excluding validation."""
        validating = self.phase is Phase.VALIDATE
        return self.statistics.seconds(self.evaluations.started_at if validating else now)

    def reschedule(self) -> None:
        """Record that the run's state has changed, so that idle workers are offered tasks again."""
        self.revision += 1
        self.needs_scheduling = True

    # Spares

    def set_spares(self, spares: dict[str, str], now: float) -> None:
        """Replace the run's spares, and redistribute the steps that no worker has reached yet.

        A new spare finishes the window that it has begun. A returning worker is calibrated like a
        newcomer, because its old speed may be the very reason why it got no share.
        """
        changed = self.workers.spares.keys() ^ spares.keys()
        super().set_spares(spares, now)
        for worker in self.workers.active.values():
            if worker.id.name in changed and not self.workers.is_spare(worker):
                worker.speed = None
                worker.planned_speed = None
                worker.calibrations = 0
                worker.calibrate_at = now
        if changed:
            self.step.redistribute(self.workers)
            self.switch_step = self.step.horizon

    @property
    def is_switching(self) -> bool:
        """True while slices move, a worker awaits its calibration, or steps have outdated shares."""
        # A takeover also clears a worker's speed, and may recur in a steady run.
        returning = [worker for worker in self.workers.in_use if worker.step < self.switch_step]
        is_calibrating = any(w.speed is None and w.straggling is None for w in returning)
        return super().is_switching or is_calibrating or self.step.number < self.switch_step

    # Training

    def set_batch_size(self, size: int) -> None:
        """Change the batch size of all work that is assigned from now on. The schedule counts on."""
        statistics = self.statistics
        if self.spec.has_async_deltas:
            before = statistics.minibatches(self.batch_size)
            statistics.schedule_offset += before - statistics.minibatches(size)
        self.batch_size = size

    def set_learning_rate(self, rate: float, now: float) -> None:
        """Replace the schedule with a constant rate in all work that is assigned from now on.

        The rate travels with the work and then with its pushes. So all slices use the same rate for
        an update, also if they repeat it after a failover, and the shards need not remember it.
        """
        self.step.learning_rate = rate
        self.statistics.fixed_rate = self.step.next_rate
        self.journal.record_learning_rate(rate, self.step.horizon if self.in_bsp else None, now)
        self.revision += 1

    def advance_steps(self, now: float, reference: Worker | None = None) -> None:
        """Record the BSP steps that are complete, and assign further steps; see `BspSteps.extend`."""
        while self.phase is Phase.TRAIN and self.step.can_close(self.workers):
            # One report may complete hundreds of short steps, which are cheaper to count together.
            limit = self.statistics.training.room
            if self.snapshot_step is not None and self.snapshot_step > self.step.number:
                limit = min(limit, self.snapshot_step - self.step.number)
            self.close_steps(now, self.step.closable(limit))
        if self.phase is Phase.TRAIN and (self.stopped_because is None or self.spec.uses_solver):
            self.needs_scheduling |= self.step.extend(self.stride, self.workers, now, reference)

    def close_steps(self, now: float, count: int = 1) -> None:
        """Record the oldest `count` unfinished BSP steps as done; the shards have committed them."""
        epochs = self.statistics.epochs_done
        self.step.close(self.statistics, self.journal, now, count)
        self.early_stopping.check_time_limit(self.statistics.seconds(now))
        self.revision += 1
        if self.step.number == self.snapshot_step:
            self.snapshot = self.progress(now)
            self.snapshot_step = None
            self.instructions.append(SnapshotDue())
        if self.finished:
            return
        if self.spec.uses_solver:
            self.phase = Phase.SOLVE
            self.reschedule()
        else:
            self._after_update(self.statistics.epochs_done > epochs, now)

    def solver_step_done(self, step: int, now: float, *, next_minibatch: bool, last: bool) -> None:
        """Continue the run after the driver's solver, such as L-BFGS, has set the weights for `step`.

        If `last` is True, training ends. A run that is asked to stop continues until the driver has
        restored the best weights and sets `last`. If there is a validation set, the weights are
        validated whenever the solver moves on to the next minibatch.
        """
        if self.phase is not Phase.SOLVE or step != self.step.number:
            return
        if next_minibatch:
            self.step.advance_minibatch()
        self.solver_ended = last and self.stopped_because is None
        completed = last and self.stop_reason is None
        if (next_minibatch or completed) and self.spec.validation_examples:
            self._evaluate("validation", now)
        elif last:
            self._end_training(now)
        else:
            self.phase = Phase.TRAIN
            self.step.extend(self.stride, self.workers, now)
            self.reschedule()

    def range_done(
        self, worker: Worker, number: int, position: int, sums: MetricSums, now: float
    ) -> None:
        """Record that an SSP or ASP worker has trained on its assignment `number` up to `position`."""
        assignment = self.ranges.record(worker, number, position, sums, self.statistics, now)
        if assignment is None:
            return
        epochs = self.ranges.pop_finished_epochs()
        for epoch_sums in epochs:
            self.statistics.count_epoch(epoch_sums, self.journal, now)
        self.early_stopping.check_time_limit(self.statistics.seconds(now))
        self.revision += 1
        stopping = self.stopped_because is not None
        # A worker that pushes deltas keeps its ranges even if it must stop: it may have trained them.
        keeps_ranges = self.spec.has_async_deltas
        if stopping and not keeps_ranges:
            self.ranges.release(worker)
        elif self.workers.is_disabled(worker) and not keeps_ranges:
            self.ranges.release(worker)
            self.needs_scheduling = True
        elif assignment.position >= assignment.span.stop:
            self.ranges.finish(worker)
        if stopping or epochs:
            self._after_update(bool(epochs), now)

    def _after_update(self, epoch_done: bool, now: float) -> None:
        """Decide what the run does after a weight update: train on, validate, finish or fail.

        Divergence is checked, and a validation is started, only at the end of an epoch.
        """
        if epoch_done:
            self.needs_scheduling = True
            if self._fail_if_diverged(now, final=False):
                return
            if self.stop_reason is None and self._should_validate:
                self._evaluate("validation", now)
                return
        if not self.in_bsp:
            self._end_if_drained(now)
        elif not self.step.assignments:
            self._continue_training(now)

    def _fail_if_diverged(self, now: float, *, final: bool) -> bool:
        """Fail the run and return True if it has diverged; see `divergence`."""
        error = divergence(
            self.statistics, self.journal.epochs, self.spec.untrained_loss, final=final
        )
        if error is not None:
            self.fail_diverged(error, now)
        return error is not None

    def fail_diverged(self, error: str, now: float) -> None:
        """Fail a run that has diverged, and add a remedy if stale gradients may be the cause."""
        self.fail(Diverged(error + stale_gradient_advice(self.spec)), now)

    def _continue_training(self, now: float) -> None:
        """Enter the training phase, or end training if the run is complete or stopping."""
        self.phase = Phase.TRAIN
        complete = self._is_complete and not self.spec.uses_solver
        if complete or self.solver_ended or self.stopped_because is not None:
            self._end_training(now)
        elif self.in_bsp:
            # A lone worker's speed still holds after a validation, so its next burst need not be short.
            in_use = self.workers.in_use
            reference = in_use[0] if len(in_use) == 1 else None
            self.step.extend(self.stride, self.workers, now, reference)
        self.reschedule()

    def _end_if_drained(self, now: float) -> None:
        """End SSP or ASP training if no work is left.

        That is the case after the last epoch, or when the run is stopping and no worker has an
        assignment.
        """
        if self.phase is not Phase.TRAIN or self.in_bsp:
            return
        stopped = self.stopped_because is not None and self.ranges.bound.min_step is None
        if self.statistics.epochs_done >= self.spec.epochs or stopped:
            self._end_training(now)

    def _end_training(self, now: float) -> None:
        self.statistics.ended = now
        self.revision += 1
        if self.stop_reason is not None:
            self.finish("stopped", now)
            return
        # A solver's last trial point may be far worse than its best weights.
        if not self.spec.uses_solver and self._fail_if_diverged(now, final=True):
            return
        if self.spec.test_examples:
            self.journal.record_phase(Phase.EVALUATE, "evaluating on the test data", now)
            self._evaluate("test", now)
        else:
            self.finish("done", now)

    # Evaluation

    def _evaluate(self, split: Split, now: float) -> None:
        """Start an evaluation pass over a split."""
        validating = split == "validation"
        self.phase = Phase.VALIDATE if validating else Phase.EVALUATE
        examples = self.spec.validation_examples if validating else self.spec.test_examples
        # The driver fetches the statistics of a test by range, so those ranges stay apart.
        merged = self._examples_at_once(examples) if validating else 0
        self.evaluations.start(split, examples, merged, now)
        self.reschedule()

    def _examples_at_once(self, examples: int) -> int:
        """Return how many of a validation's examples may be merged into its first task.

        A lone worker gets as many as it trains on between two reports. With sparse tables it gets none,
        because it would have to pull the rows of all of them at once.
        """
        in_use = self.workers.in_use
        speed = in_use[0].speed if len(in_use) == 1 else None
        if speed is None or not speed.example or self.spec.table.rows:
            return 0
        return int(min(report_interval(1) / speed.example, examples))

    def range_evaluated(self, worker: Worker, number: int, sums: MetricSums, now: float) -> None:
        """Record the result of evaluation assignment `number`, and end the pass if it is complete."""
        if not self.evaluations.record(worker, number, sums):
            return
        self.revision += 1
        evaluation = self.evaluations.current
        assert evaluation is not None
        if evaluation.remaining:
            return
        total = evaluation.total()
        self.journal.warn_of_omissions(total, now)
        epochs = self.statistics.epochs_done
        if not math.isfinite(total.loss):
            what = f"the {evaluation.split} loss after epoch {epochs} is {total.loss}"
            pretraining = 0 < epochs <= self.spec.pretraining_epochs
            rate = learning_rate_key(self.spec, pretraining=pretraining)
            error = f"training diverged: {what}: lower {rate}"
            self.fail_diverged(error, now)
        elif evaluation.split == "validation":
            self._record_validation(evaluation.number, total, now)
        else:
            self._record_test(total, now)

    def _record_test(self, total: MetricSums, now: float) -> None:
        """Record the metrics of the test data, and finish the run."""
        self.statistics.test = total
        self.finish("done" if self.stop_reason is None else "stopped", now)

    def _record_validation(self, pass_id: int, total: MetricSums, now: float) -> None:
        """Record a validation; if it is the best so far, wait for the driver to save the model."""
        error = self.early_stopping.missing_metric(total)
        if error is not None:
            self.fail(UserError(error), now)
            return
        epochs = self.statistics.epochs_done
        self.statistics.count_validation(total)
        reason = self.early_stopping.record(epochs, self.statistics.steps, total)
        is_best = self.early_stopping.is_best
        self.journal.record_validation(
            epochs, self.statistics.steps, total.means(), now, best=is_best
        )
        if reason is not None and not self._is_complete and not self.solver_ended:
            self.early_stopping.reason = reason
        if self.early_stopping.is_best:
            self.evaluations.pending_best = pass_id
            self.evaluations.pending_since = now
        else:
            self.end_validation(now)

    def best_model_saved(self, pass_id: int, now: float) -> None:
        """Resume training after the driver saved the weights of validation pass `pass_id`."""
        if self.phase is Phase.VALIDATE and self.evaluations.pending_best == pass_id:
            self.end_validation(now)

    def end_validation(self, now: float) -> None:
        """Resume training, and exclude the validation's duration from the training time."""
        self.evaluations.pending_best = None
        self.evaluations.current = None
        self.statistics.exclude_time(self.evaluations.started_at, now)
        self._continue_training(now)

    # Termination

    def finish(self, status: str, now: float) -> None:
        """End the run with ``status``, unless it has already ended, and release all assignments."""
        if not self.finished:
            super().finish(status, now)
            for worker in self.workers.active.values():
                self.ranges.release(worker)

    def stop(self, reason: str, now: float) -> None:
        """Stop the run gracefully: assign no new work and let work in progress finish."""
        if self.stop_reason is not None:
            return
        super().stop(reason, now)
        self._end_if_drained(now)

    # Checkpoints

    def progress(self, now: float) -> dict[str, Any]:
        """Return the part of the run's state that a checkpoint saves, as JSON-compatible values.

        `SavedTableProgress` defines the format.
        """
        stopping = self.early_stopping
        # Until the best model is saved, a resumed run must repeat the validation that found it.
        history = stopping.history if self.evaluations.pending_best is None else stopping.previous
        totals = convert(self.statistics, SavedPushTotals)
        if self.spec.has_async_deltas:  # as if all workers were lost now
            held = [one for worker in self.workers.active.values() for one in worker.training]
            totals.repeated_examples += sum(len(one.remaining) for one in held)
        return SavedTableProgress(
            **vars(self._save_shared(now)),
            **vars(totals),
            consistency=self.spec.table.consistency,
            examples_per_epoch=self.spec.examples,
            total_epochs=self.spec.epochs,
            batch_size=self.batch_size,
            learning_rate=self.step.learning_rate,
            step=self.step.number,
            epoch=self.step.epoch,
            position=self.step.position,
            epoch_sums=convert(self.step.epoch_sums, SavedSums),
            queue=convert(self.ranges.checkpoint_queue(self.workers.active.values()), SavedQueue),
            early_stopping=convert(history, SavedValidations),
            solver_ended=self.solver_ended,
        ).to_dict()

    def restore(self, state: Mapping[str, object], updates: int, now: float) -> None:
        """Resume a new attempt from a checkpoint.

        Args:
            state: Untrusted output of `progress`.
            updates: Number of updates in the restored weights. In SSP and ASP they may include
                pushes that `state` does not count; those examples are trained again and counted as
                repeated.
            now: Current time in seconds.

        Raises:
            BadCheckpoint: The state is corrupt, or belongs to a different run.
        """
        saved = SavedTableProgress.from_dict(state, self.spec)
        statistics = self.statistics
        step = self.step
        stopping = self.early_stopping
        self._restore_shared(saved, now)
        vars(statistics).update(vars(convert(saved, PushTotals)))
        step.number = saved.step
        step.committed = saved.step
        step.first = saved.step
        step.epoch = saved.epoch
        step.position = saved.position
        step.epoch_sums = convert(saved.epoch_sums, MetricSums)
        self.ranges.queue = convert(saved.queue, EpochQueue)
        self.batch_size = saved.batch_size
        stopping.history = convert(saved.early_stopping, ValidationHistory)
        stopping.previous = stopping.history
        if self.spec.epochs <= saved.total_epochs:  # raising the epochs restarts a stopped run
            stopping.reason = stopping.check_patience()
            self.solver_ended = saved.solver_ended
        counts_pushes = not self.in_bsp and not self.spec.has_async_deltas
        uncounted = (updates - saved.steps) * self.stride if counts_pushes else 0
        statistics.repeated_examples = max(saved.repeated_examples, uncounted)
        if self.spec.resumed:  # the user may change the batch size between attempts
            self.set_batch_size(self.spec.batch_size)
        if self.spec.elastic_microbatches:
            step.microbatches = min(saved.microbatches, self.batch_size, MAX_TABLE_MICROBATCHES)
        if saved.learning_rate is not None:
            self.set_learning_rate(saved.learning_rate, now)
        stopping.check_time_limit(statistics.seconds(now))
        unvalidated = saved.epochs_done > stopping.validated_epochs
        is_due = (unvalidated and self._should_validate) or self._should_validate_start
        if is_due and not self.spec.uses_solver:
            self._evaluate("validation", now)
        else:
            self._continue_training(now)

    def request_snapshot(self, ahead: int) -> int:
        """Choose the BSP step at which the scheduler's state is captured for a checkpoint.

        The returned step is at least `ahead` steps from now. It is never before the first unassigned
        step, because the shards may already have passed an assigned one.
        """
        self.snapshot = None
        self.snapshot_step = max(self.step.number + ahead, self.step.horizon)
        return self.snapshot_step

    def snapshot_at(self, step: int) -> SnapshotAt | None:
        """Return the reply to a driver that waits for the scheduler's state at `step`, to save it.

        The result is None if the run has not reached that step yet, so that the driver must keep
        waiting.
        """
        if self.snapshot is not None and self.snapshot["step"] == step:
            return SnapshotAt(step=step, state=self.snapshot)
        if self.halted or self.step.number >= step:  # a later request may have replaced this one
            return SnapshotAt(step=step, state=None, unavailable=True)
        return None

    # Eviction

    def _after_eviction(self, worker: Worker, cause: EvictionCause, now: float) -> None:
        """Reassign an evicted worker's microbatches at once.

        Its range of examples is reassigned only after `confirm_eviction`, once the shards reject its
        pushes.
        """
        peer = worker.id
        self.idle.pop(peer, None)
        self.ranges.bound.waiting.pop(peer, None)
        if self.spec.has_async_deltas and cause != "left":
            # Some fragments may have carried any of these examples, even since its last report.
            self.statistics.repeated_examples += sum(len(x.remaining) for x in worker.training)
        self.ranges.withhold(worker)
        self.step.reclaim(worker, self.workers)
        if self.initializer == peer:
            self.initializer = None
        super()._after_eviction(worker, cause, now)
        if self.in_bsp:
            self.advance_steps(now)  # steps may have been waiting for its metrics
        elif self.stopped_because is not None:
            self._end_if_drained(now)

    def confirm_eviction(self, peer: PeerId, highest: int) -> None:
        """Requeue an evicted worker's assignment, now that every primary has fenced off the worker.

        Args:
            peer: The evicted worker.
            highest: Highest push sequence number that any primary accepted from it, or -1. If that
                push was never reported, its minibatch is trained again and counted as repeated.
        """
        if peer not in self.ranges.withheld:
            return
        assignment, pushes = self.ranges.withheld.pop(peer)
        if assignment.evaluate:
            self.evaluations.requeue(assignment)
        else:
            if highest >= pushes and not self.spec.has_async_deltas:
                self.statistics.repeated_examples += min(self.stride, len(assignment.remaining))
            self.ranges.requeue(assignment)
        self.reschedule()
