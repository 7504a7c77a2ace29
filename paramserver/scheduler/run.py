"""A run's state machine: its phases, what each worker does next, and when the run ends.

The scheduler, not the cluster's leader, lends work: `paramserver.scheduler.assignment` chooses it.
`paramserver.scheduler.step` assigns the microbatches of a step (bsp), `paramserver.scheduler.leases` lends
ranges of an epoch (ssp, asp), and `paramserver.scheduler.evaluation` lends ranges of a split. A microbatch
that a lost worker left undone is assigned to another; the identity of its push is (step, microbatch), so a
repeat does no harm.

Times are seconds of a monotonic clock given by the caller as ``now``.
"""

from __future__ import annotations

import math

from paramserver.base.identity import PeerId
from paramserver.errors import ParamserverError, UserError
from paramserver.scheduler.commands.instructions import (
    EvictWorker,
    Instruction,
    SnapshotDue,
)
from paramserver.scheduler.early_stopping import EarlyStopping, divergence
from paramserver.scheduler.evaluation import Evaluations, Split
from paramserver.scheduler.leases import Leases
from paramserver.scheduler.state import Checkpoints, MetricSums, Worker
from paramserver.scheduler.statistics import Statistics
from paramserver.scheduler.step import BspStep
from paramserver.scheduler.workers import Workers
from paramserver.spec.run import Phase, RunSpec
from paramserver.wire.messages.scheduler import SnapshotAt

FORMAT = 4


class Run:
    """The state machine of one run: `handle` takes events, and returns instructions.

    ``commands`` counts the events, ``serial`` the changes that people see. ``idle`` has the workers
    that wait for work, in the order in which they asked; ``turned`` is True if there may be some for
    them. ``maker`` makes the initial weights. ``kinds`` are those of the devices that have worked on
    the run, in all of its attempts. ``solver_ended`` is True if its solver has used all of its passes,
    or can find no lower point.
    """

    def __init__(self, spec: RunSpec, now: float) -> None:
        self.spec = spec
        self.in_bsp = spec.table.consistency == "bsp"
        self.phase = Phase.INITIALIZE
        self.status = "running"
        self.error: str | None = None
        self.exit_code = 0
        self.serial = 0
        self.batch_size = spec.batch_size
        self.kinds: set[str] = set()
        self.workers = Workers(spec, now)
        self.statistics = Statistics(spec, now)
        self.step = BspStep(spec, self.workers, self.statistics)
        self.leases = Leases(spec, self.workers, self.statistics)
        self.evaluations = Evaluations(spec, self.leases, now)
        self.early_stopping = EarlyStopping(spec.early_stopping)
        self.checkpoints = Checkpoints()
        self.snapshot: dict[str, object] | None = None
        self.snapshot_step: int | None = None
        self.commands = 0
        self.instructions: list[Instruction] = []
        self.idle: dict[PeerId, None] = {}
        self.maker: PeerId | None = None
        self.turned = False
        self.solver_ended = False
        self._stop_reason: str | None = None
        message = f"{'restoring' if spec.resumed else 'initializing'} the weights"
        self.workers.journal.record_phase(self.phase, message, now)

    def __repr__(self) -> str:
        return (
            f"<Run {self.spec.name}: {self.phase.value}, {self.status}, step {self.step.number}, "
            f"{self.statistics.examples} examples, {len(self.workers.active)} workers>"
        )

    @property
    def finished(self) -> bool:
        """True if the run has ended."""
        return self.phase is Phase.FINISHED

    @property
    def stopped_because(self) -> str | None:
        """The reason why the run ends before its epochs are over, None if it does not."""
        return self._stop_reason if self._stop_reason is not None else self.early_stopping.reason

    @property
    def stride(self) -> int:
        """The positions of an epoch that one step (bsp) or one push (ssp, asp) covers."""
        return self.batch_size * self.spec.local_steps

    @property
    def final_step(self) -> int | None:
        """The step whose weights are the newest in bsp; None in ssp and asp: those of now are."""
        return self.step.number if self.in_bsp else None

    @property
    def halted(self) -> bool:
        """True if no step closes now."""
        return self.phase is not Phase.TRAIN or not self.workers.active

    def seconds(self, now: float) -> float:
        """Return the seconds spent in training so far, without the validation under way."""
        validates = self.phase is Phase.VALIDATE
        return self.statistics.seconds(self.evaluations.began if validates else now)

    def turn(self) -> None:
        """Note a turn in the run: idle workers may get work by it."""
        self.serial += 1
        self.turned = True

    # Training

    def initialized(self, now: float) -> None:
        """Begin to train: the initial weights are made."""
        if self.phase is Phase.INITIALIZE:
            self.workers.journal.record_phase(Phase.TRAIN, "training started", now)
            self.statistics.start(now)
            self._train_on(now)

    def microbatch_done(
        self, worker: Worker, step: int, microbatch: int, sums: MetricSums, now: float
    ) -> None:
        """Record a microbatch of a step (bsp); the last one closes the step."""
        if self.phase is not Phase.TRAIN:
            self.step.record_replayed(step, microbatch, sums)
        elif self.step.record(worker, step, microbatch, sums):
            self.close_step(now)

    def close_step(self, now: float) -> None:
        """Count the open step (bsp), which the shards have closed, and train on unless the run ended.

        If a worker pushed the last microbatch and was dropped before it reported, its result is not counted.
        """
        epochs = self.statistics.epochs_done
        self.step.close(now)
        self.early_stopping.check_time_limit(self.statistics.seconds(now))
        self.serial += 1
        if self.step.number == self.snapshot_step:
            self.snapshot, self.snapshot_step = self.progress(now), None
            self.instructions.append(SnapshotDue())
        if self.finished:
            return
        if self.spec.uses_solver:
            self.phase = Phase.SOLVE
            self.turn()
        else:
            self._go_on(self.statistics.epochs_done > epochs, now)

    def solved(self, step: int, now: float, *, next_minibatch: bool, over: bool) -> None:
        """Train on with the weights that the driver's solver has made for a step, or end training.

        A run that stops goes on until its driver has brought the best weights. What the solver made of
        a minibatch is validated.
        """
        if self.phase is not Phase.SOLVE or step != self.step.number:
            return
        if next_minibatch:
            self.step.advance_minibatch()
        self.solver_ended = over and self.stopped_because is None
        ends = over and self._stop_reason is None
        if (next_minibatch or ends) and self.spec.validation_examples:
            self._evaluate("validation", now)
        elif over:
            self._end_training(now)
        else:
            self.phase = Phase.TRAIN
            self.step.open(self.stride)
            self.turn()

    def range_done(
        self, worker: Worker, number: int, reached: int, sums: MetricSums, now: float
    ) -> None:
        """Record a worker's progress in its lease (ssp, asp)."""
        epochs = self.statistics.epochs_done
        lease = self.leases.record(worker, number, reached, sums, now)
        if lease is None:
            return
        self.early_stopping.check_time_limit(self.statistics.seconds(now))
        self.serial += 1
        epoch_over, stops = self.statistics.epochs_done > epochs, self.stopped_because is not None
        if stops or lease.done >= lease.span.stop:
            self.leases.end(worker)
        if stops or epoch_over:
            self._go_on(epoch_over, now)

    def _go_on(self, epoch_over: bool, now: float) -> None:
        """Go on after a step: after the last one of an epoch, judge and validate the run."""
        if epoch_over:
            self.turned = True
            if self._diverged(now, over=False):
                return
            if self._stop_reason is None and self.evaluations.validates(self.statistics):
                self._evaluate("validation", now)
                return
        if self.in_bsp:
            self._train_on(now)
        else:
            self._end_if_all_is_done(now)

    def _diverged(self, now: float, *, over: bool) -> bool:
        """Fail the run if it has diverged; see `divergence`."""
        epochs = self.workers.journal.epochs
        error = divergence(self.statistics, epochs, self.spec.untrained_loss, over=over)
        if error is not None:
            self.fail(error, ParamserverError.exit_code, now)
        return error is not None

    def _train_on(self, now: float) -> None:
        """Train on, or end training if its epochs are over or the run stops."""
        self.phase = Phase.TRAIN
        epochs_over = self.statistics.epochs_done >= self.spec.epochs and not self.spec.uses_solver
        if epochs_over or self.solver_ended or self.stopped_because is not None:
            self._end_training(now)
        elif self.in_bsp:
            self.step.open(self.stride)
        self.turn()

    def _end_if_all_is_done(self, now: float) -> None:
        if self.phase is not Phase.TRAIN or self.in_bsp:
            return
        stopped = self.stopped_because is not None and self.leases.bound.min_step is None
        if self.statistics.epochs_done >= self.spec.epochs or stopped:
            self._end_training(now)

    def _end_training(self, now: float) -> None:
        self.statistics.ended = now
        self.serial += 1
        if self._stop_reason is not None:
            self._finish("stopped", now)
        # A solver's last trial may be far worse than its best weights.
        elif self.spec.uses_solver or not self._diverged(now, over=True):
            if self.spec.test_examples:
                self.workers.journal.record_phase(
                    Phase.EVALUATE, "evaluating on the test data", now
                )
                self._evaluate("test", now)
            else:
                self._finish("done", now)

    # Evaluation

    def _evaluate(self, split: Split, now: float) -> None:
        """Begin a pass over a split."""
        self.phase = Phase.VALIDATE if split == "validation" else Phase.EVALUATE
        self.evaluations.begin(split, now)
        self.turn()

    def range_evaluated(self, worker: Worker, number: int, sums: MetricSums, now: float) -> None:
        """Record the result of a range of the pass under way; the last one ends the pass."""
        if not self.evaluations.record(worker, number, sums):
            return
        self.serial += 1
        evaluation = self.evaluations.current
        assert evaluation is not None
        if not evaluation.done:
            return
        found, epochs = evaluation.total(), self.statistics.epochs_done
        if not math.isfinite(found.loss):
            what = f"the {evaluation.split} loss after epoch {epochs} is {found.loss}"
            section = "pretrain" if 0 < epochs <= self.spec.pretraining_epochs else "train"
            error = f"training diverged: {what}: lower {section}.learning_rate"
            self.fail(error, ParamserverError.exit_code, now)
        elif evaluation.split == "validation":
            self._validated(found, now)
        else:
            self.statistics.test = found
            self._finish("stopped" if self._stop_reason is not None else "done", now)

    def _validated(self, found: MetricSums, now: float) -> None:
        """Record a validation. Its weights are kept by the driver if they are the best so far."""
        if (error := self.early_stopping.missing_metric(found)) is not None:
            self.fail(error, UserError.exit_code, now)
            return
        epochs = self.statistics.epochs_done
        self.statistics.count_validation(found)
        reason = self.early_stopping.record(epochs, self.statistics.steps, found)
        journal = self.workers.journal
        journal.validations.append(
            {
                **journal.stamp(now),
                "kind": "validation",
                "epoch": epochs,
                "step": self.statistics.steps,
                "metrics": found.means(),
                "best": self.early_stopping.is_best,
            }
        )
        if reason is not None and epochs < self.spec.epochs and not self.solver_ended:
            self.early_stopping.reason = reason
        if self.early_stopping.is_best:
            self.evaluations.keep(now)
        else:
            self.end_validation(now)

    def kept(self, number: int, now: float) -> None:
        """Train on: the driver has kept the weights that pass ``number`` found best."""
        if self.phase is Phase.VALIDATE and self.evaluations.to_keep == number:
            self.end_validation(now)

    def end_validation(self, now: float) -> None:
        """Train on, and leave the time of the validation out of the training time."""
        self.evaluations.end()
        self.statistics.leave_out(self.evaluations.began, now)
        self._train_on(now)

    # The end

    def _finish(self, status: str, now: float) -> None:
        if self.finished:
            return
        if self.statistics.started is not None and self.statistics.ended is None:
            self.statistics.ended = now
        self.phase = Phase.FINISHED
        self.status = status
        self.workers.journal.record_phase(self.phase, f"run {status}", now)
        for worker in self.workers.active.values():
            self.leases.end(worker)
        self.turn()

    def fail(self, error: str, exit_code: int, now: float) -> None:
        """End the run as failed."""
        if not self.finished:
            self.error = error
            self.exit_code = exit_code
            self._finish("failed", now)

    def stop(self, reason: str, now: float) -> None:
        """End the run in good order: nothing more is lent, and work under way is finished."""
        if self.finished or self._stop_reason is not None:
            return
        self._stop_reason = reason
        self.serial += 1
        if self.phase is Phase.INITIALIZE or not self.workers.active:
            self._finish("stopped", now)
        self._end_if_all_is_done(now)

    # Snapshots, checkpoints and changes under way

    def progress(self, now: float) -> dict[str, object]:
        """Return the state that a later attempt of the run goes on from, as JSON-able values."""
        statistics, stopping = self.statistics, self.early_stopping
        # If the best weights are not kept yet, the next attempt repeats the validation that found them.
        kept = self.evaluations.to_keep is None
        return {
            "format": FORMAT,
            "consistency": self.spec.table.consistency,
            "examples_an_epoch": self.spec.examples,
            "batch_size": self.batch_size,
            "step": self.step.number,
            "epoch": self.step.epoch,
            "position": self.step.position,
            "epochs_done": statistics.epochs_done,
            "steps": statistics.steps,
            "examples": statistics.examples,
            "repeated_examples": statistics.repeated_examples,
            "pushes": list(statistics.pushes),
            "versions": list(statistics.versions),
            "staleness": statistics.staleness.save(),
            "last_epoch": statistics.last_epoch.save(),
            "epoch_sums": self.step.epoch_sums.save(),
            "leases": self.leases.snapshot(),
            "early_stopping": stopping.snapshot() if kept else stopping.snapshot_before_last(),
            "total_epochs": self.spec.epochs,
            "solver_ended": self.solver_ended,
            "seconds": self.seconds(now),
            "longest_pause": statistics.longest_pause,
            "kinds": sorted(self.kinds),
            "curves": [statistics.training.save(), statistics.validation.save()],
        }

    def request_snapshot(self, ahead: int) -> int:
        """Take a snapshot of a bsp run ``ahead`` steps from now; return that step."""
        self.snapshot = None
        self.snapshot_step = self.step.number + ahead
        return self.snapshot_step

    def resume(self, seconds: float, now: float) -> None:
        """Train on from a restored snapshot, after ``seconds`` of training."""
        self.phase = Phase.TRAIN
        self.statistics.start(now, spent=seconds)
        self.workers.go_on(seconds)
        self.workers.journal.record_phase(
            self.phase, f"training resumed after {seconds:.0f} s", now
        )
        self.early_stopping.check_time_limit(self.statistics.seconds(now))
        left = self.statistics.epochs_done > self.early_stopping.validated
        if left and not self.spec.uses_solver and self.evaluations.validates(self.statistics):
            self._evaluate("validation", now)
        else:
            self._train_on(now)

    def snapshot_at(self, step: int) -> SnapshotAt | None:
        """Return the snapshot as of a step, or that there will be none; None: it has not come yet."""
        if self.snapshot is not None and self.snapshot["step"] == step:
            return SnapshotAt(step=step, state=self.snapshot)
        if self.halted or self.step.number >= step:  # a later request may have taken its place
            return SnapshotAt(step=step, state=None, unavailable=True)
        return None

    # Workers that leave, die or go wrong

    def drop(self, who: PeerId, reason: str, now: float, *, bar: bool = False) -> None:
        """Evict an incarnation; its lease is lent again after `confirm_eviction`.

        The worker may join anew as another incarnation, unless ``bar`` tells it to stay away.
        """
        worker = self.workers.remove(who, reason, now, bar=bar)
        if worker is None:
            return
        self.turn()
        self.instructions.append(EvictWorker(who, self.workers.refusal(who)))
        self.idle.pop(who, None)
        self.leases.bound.forget(who)
        self.leases.withhold(worker)
        self.step.take_from(who)
        if self.maker == who:
            self.maker = None
        if self._stop_reason is not None and not self.workers.active:
            self._finish("stopped", now)
        elif self.stopped_because is not None:
            self._end_if_all_is_done(now)

    def confirm_eviction(self, who: PeerId, highest: int) -> None:
        """Lend a dropped worker's lease again: every primary refuses its incarnation now.

        ``highest`` is the highest push sequence that any primary took of it. A push beyond what was
        reported was in flight: its minibatch will be trained again, and is counted as repeated.
        """
        kept = self.leases.pop_withheld(who)
        if kept is None:
            return
        lease, pushes = kept
        left = lease.span.stop - lease.done
        if lease.evaluate:
            self.evaluations.give_back(lease)
        elif left:
            if highest >= pushes:
                self.statistics.repeated_examples += min(self.stride, left)
            self.leases.give_back(lease)
        self.turn()
