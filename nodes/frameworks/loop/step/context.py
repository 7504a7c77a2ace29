"""`StepContext`, which a `Run` shares with the code that computes and checks its steps."""

from __future__ import annotations

import contextlib
import logging
import math
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field

from nodes.frameworks.group import StepSummary
from nodes.frameworks.loop.backend import AdapterOptions, FrameworkBackend
from nodes.frameworks.loop.phase import PhaseState
from nodes.frameworks.loop.script import Script
from nodes.frameworks.loop.step.metrics import LoggedMetrics
from nodes.frameworks.loop.step.splitting import StepSplitter
from nodes.frameworks.loop.step.sums import Gradients, Microbatch
from nodes.frameworks.settings import CheckName
from nodes.frameworks.state import Placement
from paramserver.errors import Diverged, UserError
from paramserver.worker import NormLimit

log = logging.getLogger(__name__)

LoopKey = tuple[str, int]
"""The place of a loop over microbatches, and the number of loops before it in its step."""


@dataclass(eq=False)
class StepContext:
    """Tracks where the script is within a step, and holds the parts of the run that a step needs.

    A step contains any number of loops over microbatches, and each of those any number of microbatches.
    Only the methods of this class move from one level to another.

    Attributes:
        script: The script's position, and the other workers.
        backend: The models and optimizers.
        options: What the adapter has asked for.
        phase: The saved state of the run.
        splitter: Divides a step into microbatches.
        in_step: True in the body of a loop over steps.
        in_microbatches: True from the start of a loop over microbatches until it has run to its end.
        passes: The number of such loops that have ended in this step.
        microbatch: The microbatch that the script is computing, if any.
        logged: The metrics of this step, or until it has any, those since the last step.
        outputs: The devices of this worker's outputs in the current loop over microbatches. Those of
            probes and earlier steps count too, because a worker may get no microbatch.
        norm_limits: This worker's limit for the gradients of each loop over microbatches.
        can_repeat_steps: False once a step has had other examples when it was computed again.
        has_made_mistake: True once this worker has computed a gradient that it could not reproduce.
    """

    script: Script
    backend: FrameworkBackend
    options: AdapterOptions
    phase: PhaseState
    splitter: StepSplitter
    in_step: bool = field(default=False, init=False)
    in_microbatches: bool = field(default=False, init=False)
    passes: int = field(default=0, init=False)
    microbatch: Microbatch | None = field(default=None, init=False)
    logged: LoggedMetrics = field(default_factory=LoggedMetrics, init=False)
    outputs: Placement = field(init=False)
    norm_limits: dict[LoopKey, NormLimit] = field(
        default_factory=lambda: defaultdict(NormLimit), init=False
    )
    can_repeat_steps: bool = field(default=True, init=False)
    has_made_mistake: bool = field(default=False, init=False)
    _placements: dict[str, Placement] = field(default_factory=dict, init=False)
    _warned: set[str] = field(default_factory=set, init=False)
    _summary: StepSummary | None = field(default=None, init=False)

    @property
    def step(self) -> int:
        """The index of the current step, as the script sees it."""
        if self.phase.marked_step is not None:
            return self.phase.marked_step
        return self.phase.step

    @property
    def steps_alone(self) -> bool:
        """True if a step needs no other worker, so that its gradients can stay on the device."""
        return self.script.takes_local_steps or self.script.workers.is_alone

    # A step

    def begin_step(self) -> None:
        """Enter the body of a loop over steps."""
        self.in_step = True
        self.passes = 0

    def end_step(self) -> StepSummary | None:
        """Leave a step, and return its summary unless it has computed nothing or was cut short."""
        summary = self._summary
        if summary is not None:
            metrics, weights = self.logged.pop()
            summary = summary._replace(metrics=metrics, weights=weights)
        self._summary = None
        self.in_step = False
        self.backend.end_step()
        if self.in_microbatches:
            return None
        self.phase.step += 1
        return summary

    def report(self, metrics: dict[str, float]) -> None:
        """Add metrics to the current step's summary or, if it has none, report them as a validation."""
        if not self.script.is_catching_up:  # or skipped steps would make validations look repeated
            self.logged.add(metrics)
        if self._summary is None:
            self.script.group.report_metrics(metrics)

    def check_finite(self) -> None:
        """Raise `Diverged` if a trained parameter has NaN or infinity."""
        for name in self.backend.diverged():
            raise Diverged(
                f"training diverged: {name} has NaN or infinity by step {self.step}; lower the "
                "learning rate, or give the loss a weight if a microbatch can have nothing to average"
            )

    def note_override(self, check: CheckName) -> None:
        """Make the run's result say that a check has failed, and that the run has gone on."""
        self.script.group.report_inexact(f"the {check} check has failed, so the model may be wrong")

    def warn_once(self, key: str, message: str) -> None:
        """Log a warning, unless this worker has logged one with that key."""
        if key not in self._warned:
            self._warned.add(key)
            log.warning(message)

    # A loop over microbatches

    def begin_microbatches(self, step: int, place: str) -> None:
        """Begin the loop ``place`` over the microbatches of a batch that was drawn for ``step``."""
        self.require_whole_step("a loop over a batch")
        if not self.in_step or step != self.step:
            raise UserError("iterate over a batch during its own step, not afterward or in advance")
        self.in_microbatches = True
        self.outputs = self._placements.setdefault(place, Placement(self.script.framework))

    def end_microbatches(
        self, sizes: Sequence[int], means: Mapping[str, float], weights: Mapping[str, float]
    ) -> None:
        """End a loop over batches of ``sizes``, and record its metrics with their ``weights``."""
        script = self.script
        self.in_microbatches = False
        self.passes += 1
        if self._summary is None:
            self.logged.pop()  # `report` has passed these on as a validation
            self._summary = StepSummary(
                script.progress.steps,
                sum(sizes),
                {},
                self.backend.learning_rate(),
                max_microbatches=self.splitter.max_parts(sizes),
            )
        for topic, message in self.splitter.advice(sizes, self.options.accumulation).items():
            self.warn_once(topic, message)
        self.logged.add_pass(self.passes, means, weights)
        if not math.isfinite(means["loss"]):
            self.check_finite()
        # The main worker alone may have drawn random numbers before the loop.
        script.seed((*script.iteration, self.passes))

    def require_whole_step(self, what: str) -> None:
        """Raise `UserError` if the script begins ``what`` in a loop over microbatches."""
        if self.in_microbatches:
            raise UserError(
                f"{what} cannot begin before the loop over the microbatches has ended, since the other "
                "workers need their gradients: do not nest it there, and use `break` only after it"
            )

    def new_gradients(self) -> Gradients:
        """Return the object that collects the gradients of a loop, or those of a probe."""
        return self.backend.gradients(self.step, stays_on_device=self.steps_alone)

    # A microbatch

    @contextlib.contextmanager
    def computing(self, microbatch: Microbatch) -> Iterator[None]:
        """Let the block compute a microbatch, with that microbatch's random numbers."""
        backend = self.backend
        self.microbatch = microbatch
        try:
            with (
                self.script.generators.seeded(microbatch.seed, backend.generators),
                backend.probing(microbatch) if microbatch.is_probe else contextlib.nullcontext(),
            ):
                yield
        finally:
            self.microbatch = None

    def require_microbatch(self, what: str) -> Microbatch:
        """Return the current microbatch, or raise a `UserError` that says where to call ``what``."""
        if self.microbatch is None:
            raise UserError(
                f"call {what} in the loop over a step's microbatches: `for x in batch:`"
            )
        return self.microbatch
