"""`Run`, through which a script iterates over its epochs and steps, and shares its validation."""

from __future__ import annotations

import contextlib
import itertools
import logging
import math
import time
import weakref
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from functools import partial
from typing import Any

from nodes.frameworks.data import (
    BatchSource,
    Part,
    length_of,
    split_batch,
)
from nodes.frameworks.group import Place
from nodes.frameworks.loop.backend import AdapterOptions, FrameworkBackend
from nodes.frameworks.loop.evaluation import SharedEvaluation
from nodes.frameworks.loop.local_steps import LocalLoop, LocalSgd
from nodes.frameworks.loop.newcomer import Newcomer
from nodes.frameworks.loop.position import END, Loop
from nodes.frameworks.loop.reading import DataReader
from nodes.frameworks.loop.script import Script, script_of
from nodes.frameworks.loop.step.batch import Batch, NewLoop
from nodes.frameworks.loop.step.context import StepContext
from nodes.frameworks.loop.step.kind import StepKind
from nodes.frameworks.loop.step.splitting import StepSplitter
from nodes.frameworks.loop.step.sums import add_metrics, means_of
from nodes.frameworks.loop.step.synchronous import SynchronousLoop, SynchronousSteps
from nodes.frameworks.settings import OR_SYNCHRONOUS
from nodes.frameworks.state import Placement
from nodes.frameworks.worker.torchrun import launched_ranks, refuse_ranks
from paramserver.base import to_scalar
from paramserver.config import MAX_MICROBATCHES
from paramserver.errors import UserError
from paramserver.shard.reducer.messages import MAX_GATHERED_BYTES

log = logging.getLogger(__name__)


COMPARE_DATA_EVERY = 200
"""The workers compare the content of a loop's first batch, and then that of one batch in this many."""
EVALUATED_PER_MICROBATCH = 8
"""A collective of `Run.evaluate` has this many batches for each microbatch of a step."""
MAX_EVALUATED_BYTES = MAX_GATHERED_BYTES // 2
"""The most bytes of outputs in a collective of an adapter's evaluation, which leaves room to spare."""
CHECKPOINT_AFTER = 30.0
"""Outside `Run.epochs`, a loop over steps ends with a checkpoint if it has lasted this many seconds."""


def check_sizes(microbatches: int | None, max_microbatch_size: int | None) -> None:
    """Raise `UserError` if one of these arguments of ``prepare`` is out of range."""
    if microbatches is not None and not 0 < microbatches <= MAX_MICROBATCHES:
        raise UserError(f"microbatches must be from 1 to {MAX_MICROBATCHES}, not {microbatches}")
    if max_microbatch_size is not None and max_microbatch_size < 1:
        raise UserError(f"max_microbatch_size must be at least 1, not {max_microbatch_size}")


class Iterations[T]:
    """The iterable of ``run.epochs`` or ``run.steps``, with a length for progress bars if known."""

    def __init__(self, start: Callable[[], Iterator[T]], length: Callable[[], int]) -> None:
        self._start = start
        self._length = length

    def __iter__(self) -> Iterator[T]:
        return self._start()

    def __len__(self) -> int:
        return self._length()  # without a length, a TypeError is the usual answer


class IsMain:
    """The type of ``run.is_main``: an object that is true while this worker is the main one.

    Unlike a `bool`, it stays up to date if the script keeps it in a variable.
    """

    def __init__(self, script: Script) -> None:
        self._script = script

    def __bool__(self) -> bool:
        return self._script.main.read_is_main()

    def __eq__(self, other: object) -> bool:
        return bool(self) == other

    def __hash__(self) -> int:
        return hash(bool(self))

    def __repr__(self) -> str:
        return repr(self._script.is_main)


class Run:
    """The object through which a script takes part in its run. A framework's ``prepare`` creates it.

    Args:
        backend: The script's models and optimizers.
        options: How an adapter's loop differs from a script's own.
        seed: Seeds the microbatches' random numbers.
        max_microbatch_size: The most examples that this worker computes at a time, if limited.

    Attributes:
        state: The place for the script's own variables, as attributes or items. They reach joining
            workers and checkpoints, and take the main worker's values between epochs and at a
            `barrier`. Set their initial values before the loop.
        is_main: True in the one worker that should print, save and report. Another worker takes that
            role if the main worker fails.
        epoch: The current value of the innermost loop over `epochs`.
    """

    def __init__(
        self,
        backend: FrameworkBackend,
        options: AdapterOptions,
        *,
        seed: int,
        max_microbatch_size: int | None = None,
    ) -> None:
        script = script_of(backend.framework)
        if script.is_local:  # a worker may have inherited the variables from a cluster manager
            refuse_ranks(launched_ranks(), "torchrun (WORLD_SIZE)")
        if script.takes_local_steps:
            backend.tensors()  # which refuses what local steps cannot train
        script.scaling = backend.scaling
        phase = script.prepare(backend.objects, backend.description, seed)
        splitter = StepSplitter(
            script,
            phase,
            backend,
            max_microbatch_size,
            splits_batches=options.splits_batches,
        )
        self._script = script
        self._context = StepContext(script, backend, options, phase, splitter)
        self._kind, self._new_loop = _choose_kind(self._context)
        self._evaluation = SharedEvaluation(script)
        self._reader = DataReader(self._context)
        self._epochs_left = 1
        self.state = script.state.variables
        self.is_main = IsMain(script)
        self.epoch = 0
        script.check_state = weakref.WeakMethod(self._context.check_finite)

    @property
    def step(self) -> int:
        """The index of the current step, counted from 0 since ``prepare``."""
        return self._context.step

    @property
    def rate_factor(self) -> float:
        """The number by which this step's learning rate must be multiplied; 1 without local steps.

        It keeps the workers near each other. The run applies it to a PyTorch optimizer. Apply it
        yourself in JAX, or if the run says that it cannot.
        """
        backend = self._context.backend
        backend.has_read_rate_factor = True
        return backend.drift_control.factor if backend.drift_control else 1.0

    def log(self, /, *, weight: Any = None, **metrics: Any) -> None:
        """Report scalar metrics to the progress output, the status page and the trackers.

        In the loop over microbatches, pass means over the microbatch. `Batch.metrics` then has their
        means over the step. After that loop, the values count for the step. Anywhere else, they count
        as the results of a validation.

        Args:
            weight: In the loop over microbatches, the number of terms in these means, such as tokens.
                The default is the number of examples, whatever the weight of the loss is.
            **metrics: The values by name. Pass any other text as in ``**{"accuracy@1": value}``.
        """
        microbatch = self._context.microbatch
        if microbatch is not None and "loss" in metrics:
            raise UserError('run.log(): the run reports "loss" itself; choose another name')
        if microbatch is not None and metrics:
            self._context.logged.warn_of_repeats(
                name for name in metrics if name in microbatch.metrics
            )
            if weight is None:
                weight = microbatch.examples
            microbatch.metrics |= {name: (value, weight) for name, value in metrics.items()}
            return
        if weight is not None:
            raise UserError(
                "run.log() takes weight= only in the loop over a batch, and not as a metric"
            )
        values = {name: float(to_scalar(value)) for name, value in metrics.items()}
        self._context.report(values)

    def output(self, value: Any) -> None:
        """Set a microbatch's entry in `Batch.outputs`: a small result, such as its predictions.

        Raises:
            UserError: The run takes local steps, in which no worker has the others' outputs.
        """
        if self._script.takes_local_steps:
            raise UserError(
                "with local steps, batch.outputs would have only one worker's share: pass a metric "
                "to run.log() and read batch.metrics, compute predictions with run.evaluate(), "
                f"{OR_SYNCHRONOUS}, which can also carry a hidden state"
            )
        self._set_output(value)

    def _set_output(self, value: Any) -> None:
        self._context.require_microbatch("run.output()").output = value
        self._context.outputs.observe(value)

    # The script's loops

    def epochs(self, epochs: int | Sequence[int]) -> Iterations[int]:
        """Iterate over ``range(epochs)`` or a given range. A joining worker skips finished epochs."""
        epochs = to_scalar(epochs)
        values = range(epochs) if isinstance(epochs, int) else epochs
        return Iterations(partial(self._epochs, values), values.__len__)

    def steps(
        self,
        data: int | Iterable[Any],
        *,
        accumulate: int = 1,
        start: int = 0,
        until: Callable[[], bool] = lambda: False,
    ) -> Iterations[Any]:
        """Iterate over the steps of one pass over ``data``. A joining worker skips the finished steps.

        Args:
            data: A data loader or any other iterable, whose batches are those of whole steps. For a
                number or a range, the loop yields integers, and `split` takes each step's batch.
            accumulate: The number of batches in a step, as in gradient accumulation. Each batch has
                its own microbatches, so their number is rounded up to a multiple of this one.
            start: The number of steps to skip, for a script that resumes from its own checkpoint.
            until: Ends the loop before the next batch is drawn, once it returns True. Unlike with
                ``break``, workers can join, and the run can be saved, after the last step.

        Returns:
            An iterable with a `Batch` for each batch of ``data``.
        """
        given = to_scalar(data)
        data = range(given) if isinstance(given, int) else given
        if accumulate < 1 or start < 0:
            raise UserError("run.steps() needs start >= 0 and accumulate >= 1")
        if accumulate > 1 and isinstance(data, range):
            raise UserError(
                f"accumulate= needs batches, not a number of steps: write run.steps((get_batch() for _ "
                f"in range({accumulate} * steps)), accumulate={accumulate}), or pass run.split() a "
                f"batch of {accumulate} times the size, and prepare() the old max_microbatch_size="
            )
        steps = partial(self._steps, data, accumulate, start, until)
        return Iterations(steps, lambda: max(-(-len(data) // accumulate) - start, 0))

    def split(self, batch: Any) -> Batch:
        """Turn examples that the script has drawn itself into a `Batch` of microbatches.

        Call this in a loop such as ``for step in run.steps(1000):``, with the same examples in all
        workers.

        ``batch`` is a tensor or a nest of tensors, which is split along the first dimension.
        """
        if not self._context.in_step:
            raise UserError("call run.split() in a loop such as `for step in run.steps(1000):`")
        examples = split_batch(batch, self._script.framework)
        return Batch(self._context, examples, self._new_loop, compares_content=True)

    def broadcast[T](self, value: T) -> T:
        """Return a copy of the main worker's value in every worker. All of them must call this method.

        Outside a step, this is also a `barrier`.

        A worker that catches up gets the result that the run has recorded. If the main worker is lost
        on its way here, while the others have skipped its code, the run returns to its last checkpoint.

        Args:
            value: Anything that `state` can hold, such as a flag, a metric or a state dict. The other
                workers' values only show on which devices they expect its tensors.

        Raises:
            UserError: The value cannot be saved, or this is the loop over a batch.

        Example:
            ```python
            if run.broadcast(time.time() > deadline):
                break
            ```
        """
        self._context.require_whole_step("run.broadcast()")
        result: T = self._script.broadcast(value, with_files=True)
        return result

    def barrier(self) -> None:
        """Wait until all workers have called this method, and give them the main worker's `state`.

        The main worker's code before the barrier has run when it returns: if that worker is lost, the
        run returns to its last checkpoint. A worker that catches up passes old barriers at once.
        Afterward, every worker sees the project's files that the main worker has closed before it.

        Raises:
            UserError: This is the loop over a batch.
        """
        self._context.require_whole_step("run.barrier()")
        self._script.barrier()

    def evaluate[T](self, data: Iterable[Any], function: Callable[[Any], T]) -> list[T]:
        """Share a validation among the workers. All of them must call this method.

        Args:
            data: A data loader or any other iterable. Its batches are neither split nor merged.
            function: Computes a batch's output, such as a loss, predictions or a dict of both. It must
                have no side effects, because each worker calls it only for some batches.

        Returns:
            The output of each batch, in order and in every worker.
        """
        return list(self._evaluate(data, function, sends_all=True))

    def _evaluate[T](
        self, data: Iterable[Any], function: Callable[[Any], T], *, sends_all: bool
    ) -> Generator[T]:
        """Yield the outputs of `evaluate`, and hold only those of one collective at a time.

        Unless it ``sends_all``, each worker computes the batches itself from the first one on whose
        output is too large for its part of a collective.
        """
        self._context.require_whole_step("run.evaluate()")
        self._kind.prepare_evaluation()
        script = self._script
        indices = range(0)
        is_shared = True
        limit = EVALUATED_PER_MICROBATCH * script.group.microbatches
        max_bytes = None if sends_all else MAX_EVALUATED_BYTES // limit

        def part(index: int, count: int) -> Part:
            return Part(0, count, self._context.phase.derive_seed("evaluate", index))

        def predict(index: int, count: int) -> list[Part]:
            is_own = not is_shared or index % limit in script.group.share(limit)
            return [part(index, count)] if is_own else []

        placement = Placement(script.framework)

        def compute(index: int) -> T:
            batch = batches[index % limit]
            whole = part(index, batch.count)
            loaded = batch.load(whole)
            with script.generators.seeded(whole.seed + 1):
                return function(loaded)

        data_seed = self._context.phase.derive_seed("evaluate", "data", self.step)
        with script.generators.seeded(data_seed):
            source = self._context.backend.open_source(data, script.generators, predict)
        with contextlib.closing(source), self._context.backend.evaluating():
            while batches := list(itertools.islice(iter(source.next, None), limit)):
                checksum = (
                    self._context.phase.derive_seed(*(batch.checksum for batch in batches)) % 16**8
                )
                label = f"run.evaluate() from batch {indices.stop}, on the batches {checksum:08x}"
                indices = range(indices.stop, indices.stop + len(batches))
                outputs = []
                if is_shared:
                    outputs = self._evaluation.outputs(
                        label, indices, compute, placement, max_bytes
                    )
                    is_shared = len(outputs) == len(indices)
                yield from outputs
                yield from map(compute, indices[len(outputs) :])

    def _epochs(self, values: Sequence[int]) -> Iterator[int]:
        script = self._script
        self._context.require_whole_step("run.epochs()")
        first = 0
        if isinstance(values, range):
            values, first = _extend_to_zero(values)
        with script.open_loop(first) as loop:
            if script.rehearsal is not None:
                loop.stop = script.rehearsal.cut(loop.position, first, "epochs")
                values = values[: loop.stop]
            loop.length = len(values)
            if script.joining is not None and loop.index != END:
                Newcomer(script, script.joining, loop).choose_epoch()
            while loop.index < len(values):
                self._kind.merge()
                self._enter(loop, "epoch_start")
                script.mark((*loop.position, loop.index), opens_epoch=True)
                script.seed(script.iteration)
                self.epoch = values[loop.index]
                self._epochs_left = len(values) - loop.index
                try:
                    yield self.epoch
                finally:
                    self._epochs_left = 1
                    script.main.note_hidden_code()
                    self._end_epoch()
                self._context.require_whole_step("the next epoch")
                self._kind.merge()
                script.main.share_state()
                script.advance(loop)
            if script.is_catching_up and loop.index != END:  # a finished run is resumed
                script.boundary(script.iteration)
            loop.can_grow = True

    def _steps(
        self, data: Iterable[Any], accumulate: int, start: int, until: Callable[[], bool]
    ) -> Iterator[Any]:
        script = self._script
        first = 0
        self._context.require_whole_step("run.steps()")
        self._context.splitter.accumulate = accumulate
        self._kind.merge()
        if isinstance(data, range):
            data, first = _extend_to_zero(data[start:])
            start = 0
        with script.open_loop(first) as loop:
            source = self._reader.catch_up(loop, data)
            if loop.index == END:
                return
            if script.rehearsal is not None:
                loop.stop = script.rehearsal.cut(loop.position, first + start, "steps")
            # A loop of one step has no other boundary, and local steps may have left out the others.
            is_short = self._is_near_end(_count_steps(data, accumulate), first + start)
            if script.is_catching_up or self._kind.skips_boundaries or is_short:
                self._enter(loop, "loop_end" if is_short else "step")
            if loop.index:  # the run's position counts, not that of the script's own checkpoint
                start = 0
            script.seed(loop.position)
            source = self._reader.open(loop, data, source)
            with contextlib.closing(source) as loop.source:
                loop.length = None if source.length is None else min(source.length, loop.stop)
                script.warn_of_lost_variables()
                while loop.index < start and source.next() is not None:
                    loop.index += 1
                try:
                    yield from self._take_steps(loop, loop.source, until)
                except GeneratorExit:  # the script has left the loop, with `break` or an exception
                    if not self._context.in_microbatches and loop in script.loops:
                        self._kind.merge_quietly()
                    if len(loop.position) == 1 and loop in script.loops:
                        self._end_epoch()
                    raise
            self._kind.merge()
            loop.can_grow = isinstance(data, range)
            if len(loop.position) == 1:
                self._end_epoch()
            self._kind.check_loop(is_last=self._epochs_left == 1)
            if len(loop.position) == 1:
                script.main.share_state()

    def _enter(self, loop: Loop, place: Place = "step") -> None:
        """Pass the boundary before a loop or an epoch, where a worker that catches up may arrive.

        If a finished run is trained further, its models keep the modes that the script has just given
        them. The code after the loop has often left them in evaluation mode.
        """
        script = self._script
        with contextlib.ExitStack() as stack:
            if not script.was_saved_in_loop:
                stack.enter_context(self._context.backend.keeping_modes())
            is_final = place == "loop_end" and self._epochs_left == 1 and len(loop.position) > 1
            script.boundary((*loop.position, loop.index), place, checkpoint=is_final)

    def _report_length(self, loop: Loop, source: BatchSource) -> None:
        """Report the expected total of steps and epochs, assuming that all epochs are this long."""
        progress = self._script.progress
        total_steps = source.length
        if source.length:
            left = source.length * self._epochs_left - loop.index
            total_steps = progress.steps + left if left else 0
        self._script.report_length(total_steps, progress.epochs + self._epochs_left)

    def _take_steps(
        self, loop: Loop, source: BatchSource, until: Callable[[], bool]
    ) -> Iterator[Any]:
        """Yield a loop's remaining steps, with the checks and the boundary that follow each."""
        script = self._script
        started = time.monotonic()
        self._report_length(loop, source)

        def is_end() -> bool:
            return (
                loop.index == loop.length or self._is_near_end(loop.length, loop.index) or until()
            )

        while loop.index < loop.stop and not until():
            drawn = source.next()
            if drawn is None:
                return
            self._context.begin_step()
            script.main.begin_step()
            script.seed(script.iteration)
            self._kind.begin_step()
            compares = not loop.index or self.step % COMPARE_DATA_EVERY == 0
            try:
                if isinstance(drawn, int):
                    yield drawn
                else:
                    yield Batch(self._context, drawn, self._new_loop, compares_content=compares)
            finally:
                script.main.end_step()
                self._end_step()
            self._context.require_whole_step("the next step")
            script.advance(loop)
            admits = self._context.passes > 0 and script.has_newcomers
            self._kind.check_step(admits=admits)
            if admits:  # the newcomers that are still here have passed
                script.admit()
            if self._kind.reach_boundary(is_end):
                self._pass_boundary(loop, until, time.monotonic() - started)

    def _pass_boundary(self, loop: Loop, until: Callable[[], bool], seconds: float) -> None:
        """Pass the boundary after a step of a loop that has lasted ``seconds``.

        A loop's last boundary lies before its last step. A worker that arrived after that step would
        never execute the loop's body, and the code that follows would lack the body's variables, as in
        ``print(batch.loss)``. An adapter that owns the body sets ``saves_after_last_step`` instead.
        """
        if loop.index == loop.length and not self._context.options.saves_after_last_step:
            return
        is_last = self._is_near_end(loop.length, loop.index)
        ends_loop = not is_last and (loop.index == loop.length or bool(until()))
        is_last |= ends_loop
        # The code after the loop may fail, so a checkpoint protects what was trained.
        is_worth = self._epochs_left == 1 and (len(loop.position) > 1 or seconds > CHECKPOINT_AFTER)
        self._script.boundary(
            (*loop.position, loop.index),
            "loop_end" if is_last else "step",
            checkpoint=is_last and is_worth,
            ends_loop=ends_loop,
        )

    def _is_near_end(self, length: int | None, index: int) -> bool:
        """Return True if the boundary before step ``index`` is the last one in its loop."""
        if length is None or self._context.options.saves_after_last_step:
            return False
        return length - index == 1

    def _end_step(self) -> None:
        progress = self._script.progress
        summary = self._context.end_step()
        if summary is not None:
            progress.steps += 1
            # The run warns of a value that is not finite. It must not cost the epoch its other values.
            for name, value in summary.metrics.items():
                if name == "loss" or math.isfinite(value):
                    weight = summary.weights.get(name, summary.examples)
                    add_metrics(progress.epoch_sums, {name: value}, weight)
            self._script.group.report_step(summary._replace(local=self._kind.pop_work()))

    def _end_epoch(self) -> None:
        if self._context.in_microbatches:  # the script has failed, and the others finish the epoch
            return
        progress = self._script.progress
        if progress.epoch_sums and not self._script.is_catching_up:
            progress.epochs += 1
            self._script.group.report_epoch(progress.epochs, means_of(progress.epoch_sums))
            progress.epoch_sums = {}


def _choose_kind(context: StepContext) -> tuple[StepKind, NewLoop]:
    """Return the run's kind of step, and the loop over microbatches that belongs to it."""
    if not context.script.takes_local_steps:
        return SynchronousSteps(context), SynchronousLoop
    steps = LocalSgd(context)
    return steps, partial(LocalLoop, steps)


def _count_steps(data: Iterable[Any], accumulate: int) -> int | None:
    """Return the number of steps in a pass over the data, if the data tells its length."""
    batches = length_of(data)
    if batches is None:
        return None
    return -(-batches // accumulate)


def _extend_to_zero(values: range) -> tuple[range, int]:
    """Return a range that starts as near 0 as possible, and the index of the first value in it.

    A script that resumes from its own checkpoint loops over ``range(3, 8)`` in a worker that starts
    late, while the others loop over ``range(8)``. Epoch 5 must have the same index in both.
    """
    if values.start < 0 or values.step < 0:
        return values, 0
    first, start = divmod(values.start, values.step)
    return range(start, values.stop, values.step), first
