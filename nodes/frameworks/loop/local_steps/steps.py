"""Decides when workers with local steps exchange a fragment of their weights, and when they merge.

In a local step, a worker computes its own microbatches, and its optimizer gets their mean gradient.
The workers keep their models together in two ways:

- An *exchange* averages one fragment of the weights while the workers train on; see `stream`.
- A *merge* averages the whole model while they wait. It precedes whatever needs one common model: an
  evaluation, the end of a loop, and every boundary. So a boundary is passed only if a worker asks for
  one, as for a checkpoint, a join or a stop.

The stream opens with the first microbatch after a merge. Whatever the script changes until then, as by
loading its best weights, is therefore neither averaged nor compressed.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence

from nodes.frameworks.loop.checks.drift import differing
from nodes.frameworks.loop.local_steps.agreement import ModelReplica
from nodes.frameworks.loop.local_steps.exchanges import StreamExchanges, Stretch
from nodes.frameworks.loop.local_steps.stream import WeightStream
from nodes.frameworks.loop.step.context import StepContext
from nodes.frameworks.loop.step.kind import StepKind
from nodes.frameworks.memory import Shortage, find_memory_error
from nodes.frameworks.messages import SizeLimit
from paramserver.config import MIN_LOCAL_STEPS
from paramserver.errors import ParamserverError

CYCLES_PER_BUFFER_MERGE = 8
"""The cycles between two merges, if the model trains buffers such as a codebook."""


class LocalSgd(StepKind):
    """Trains a script with local steps.

    Attributes:
        exchanges: Sends the deltas.
        stretch: The steps since the last merge, or None if the stream is closed.
        work: The examples and seconds of this worker's microbatches since `pop_work`.
    """

    skips_boundaries = True

    def __init__(self, context: StepContext) -> None:
        self._context = context
        self._script = context.script
        self.exchanges = StreamExchanges(context)
        self.stretch: Stretch | None = None
        self.work = 0, 0.0
        self._members = set[str]()  # the workers that have the same schedule
        self._may_differ = False  # although the stream is closed
        self._changing = set[str]()  # the parameters that change although they may be frozen now
        self._trains_buffers = False

    def begin_step(self) -> None:
        """Note that a step begins, and set the factor on its learning rate."""
        members = self._script.group.members
        exchanges = self.exchanges
        if not self._members.issuperset(members):
            # A newcomer lacks the others' measurements. An early merge shows if it can take part.
            self._members = set(members)
            self._changing = set()
            self._trains_buffers = False
            exchanges.forget()
            exchanges.rate.control.restart()
            exchanges.wants_boundary = True
        exchanges.rate.begin_step()

    def open_stream(self) -> bool:
        """Make the workers' models equal, and begin to stream them, unless that has been done.

        Call this before each loop over microbatches. It returns True if that loop must begin with a
        test of the devices.

        Raises:
            UserError: The script has changed a tensor differently in the workers.
        """
        exchanges = self.exchanges
        if self._script.workers.is_alone:
            return exchanges.clipper.wants_test
        if self.stretch is not None:
            return False
        self.merge(in_step=True)
        is_test_due = exchanges.wants_test
        exchanges.wants_test = False
        model = ModelReplica(self._context)
        exchanges.contributors.begin(model.equalize())
        roles = {name: role for name, (_, role) in model.tensors.items()}
        names = [name for name in roles if roles[name] == "trained" or name in self._changing]
        # A script may unfreeze its parameters only within the loop over microbatches.
        parameters = [name for name in roles if roles[name] == "parameter"]
        stream = self._new_stream(names or list(filter(model.is_float, parameters)))
        self.stretch = Stretch(stream, self._context.step, self._context.step + 1)
        return is_test_due

    def _new_stream(self, names: list[str]) -> WeightStream:
        """Copy the tensors ``names`` to a base on their device, or on the host if memory is short.

        In the first step it may be short, because the optimizer has yet to allocate its state.
        """
        script = self._script
        backend = self._context.backend
        has_run_out = script.memory.limit_of(script.group.name, script.kind) is not None
        if self.exchanges.merge_seconds is not None and not has_run_out:
            try:
                stream = WeightStream(backend, backend.arrays(on_host=False), names)
            except Exception as error:
                if find_memory_error(error) is None:
                    raise
            else:
                # Memory is free at this moment. A lack of it shows later, as in the optimizer's step.
                script.memory.move_base = self._describe_shortage
                return stream
        if self.exchanges.merge_seconds is not None:
            self._context.warn_once(
                "base on the host",
                f"{script.group.name} lacks the memory for another float32 copy of the trained weights "
                "on its device, so it keeps that copy on the host, which slows local steps down",
            )
        return WeightStream(backend, backend.arrays(on_host=True), names)

    def _describe_shortage(self) -> Shortage:
        """Return a limit that restricts no size. A worker with any limit has its base on the host."""
        script = self._script
        step = script.progress.steps
        return Shortage(
            f"out of memory by step {step}, so it starts again, and keeps its float32 copy of the "
            "trained weights on the host",
            SizeLimit(script.group.name, script.kind, None, step),
        )

    def note_thawed(self, stream: WeightStream) -> None:
        """Ask for a merge if the script has begun to train a parameter that is not in the stream.

        A parameter may be frozen in most steps, as a GAN's generator is, or in the first ones.
        """
        tensors = self._context.backend.tensors()
        trained = {name for name, (_, role) in tensors.items() if role == "trained"}
        if thawed := trained.difference(stream.names):
            self._changing |= thawed
            self.exchanges.wants_boundary = True

    def warn_of_own_model(self, call: str) -> None:
        """Warn if a ``call`` with which the script begins a validation finds the worker's own model."""
        context = self._context
        if self.stretch is not None and context.in_step and not context.in_microbatches:
            context.warn_once(
                "own model",
                f"the script has called {call} within step {context.step}, where each worker with "
                "local steps has its own weights, and so gets its own result: validate with "
                "run.evaluate() in all workers, which first averages their models",
            )

    def pop_work(self) -> tuple[int, float]:
        """See `StepKind.pop_work`."""
        work = self.work
        self.work = 0, 0.0
        return work

    def reach_boundary(self, is_end: Callable[[], bool]) -> bool:
        """Merge if a boundary is needed. Otherwise go on to the next exchange if that is due."""
        # Without a stream, the boundary costs no merge.
        if not is_end() and self.stretch is not None and self._goes_on(self.stretch):
            return False
        self.merge()
        self._script.main.share_state()
        return True

    def _goes_on(self, stretch: Stretch) -> bool:
        """Finish the exchange that is due, and start the next one unless a worker wants a boundary."""
        exchanges = self.exchanges
        step = self._context.step
        if step >= stretch.due_at:
            exchanges.finish(stretch)
        if self._trains_buffers:
            period = max(CYCLES_PER_BUFFER_MERGE * exchanges.schedule.cycle.steps, MIN_LOCAL_STEPS)
            exchanges.wants_boundary |= step - stretch.opened_at >= period
        if exchanges.wants_boundary:
            return False
        if step >= stretch.due_at:
            exchanges.start(stretch)
        return True

    def merge(self, *, in_step: bool = False) -> None:
        """Give all workers the mean of their models, unless they have not trained since the last one.

        Args:
            in_step: True if the rest of a step follows, and False if a boundary precedes the next step.

        Raises:
            UserError: The workers have taken different paths, or have different data.
            Diverged: The weights are not finite.
        """
        self._script.raise_deferred_error()
        context = self._context
        stretch = self.stretch
        self.stretch = None
        began = time.monotonic()
        if stretch is not None:
            self.exchanges.merge(stretch)
            self._average_unequal(stretch.stream.names)
            self.exchanges.merge_seconds = time.monotonic() - began
            self.exchanges.report()
            self._script.memory.move_base = None
        elif self._may_differ:
            self._average_unequal(())
        # The rest of the step may apply each worker's own gradient, as in optimizer.step().
        self._may_differ = in_step and context.passes > 0 and not context.in_microbatches
        self._may_differ &= not self._script.workers.is_alone
        self.exchanges.wants_boundary &= in_step

    def merge_quietly(self) -> None:
        """See `StepKind.merge_quietly`."""
        memory = self._script.memory
        move_base = memory.move_base  # the script may be leaving its loop for a lack of memory
        try:
            self.merge()
        except (ParamserverError, SystemExit) as error:
            self._script.deferred_error = error
        memory.move_base = move_base

    def _average_unequal(self, streamed: Sequence[str]) -> None:
        """Average the other tensors that differ, and remember those that training may depend on."""
        model = ModelReplica(self._context)
        unequal = differing(*model.gather_checksums(set(streamed)).values())
        weights = self.exchanges.contributors.weights
        model.average(unequal, model.without_spoiled_statistics(unequal, weights))
        for name in filter(model.is_float, unequal):
            if model.tensors[name][1] != "buffer":
                self._changing.add(name)
            elif name not in model.statistics:
                self._trains_buffers = True

    def prepare_evaluation(self) -> None:
        """See `StepKind.prepare_evaluation`."""
        self.merge(in_step=self._context.in_step)

    def check_loop(self, *, is_last: bool) -> None:
        """See `StepKind.check_loop` and `ModelReplica.equalize`."""
        if is_last and not self._script.workers.is_alone:
            ModelReplica(self._context).equalize()
