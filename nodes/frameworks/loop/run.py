"""`Run`, through which a script iterates over its epochs and steps, and shares its validation."""

from __future__ import annotations

import contextlib
import itertools
import logging
import sys
import time
import weakref
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from typing import Any, Generic, TypeVar

from nodes.frameworks.data import (
    AccumulatingSource,
    BatchSource,
    Part,
    Probe,
    StepExamples,
    split_batch,
)
from nodes.frameworks.description import Description
from nodes.frameworks.group import Total
from nodes.frameworks.loop.base import RunBase
from nodes.frameworks.loop.batch import Batch
from nodes.frameworks.loop.drift import is_due
from nodes.frameworks.loop.rounds import LocalRounds
from nodes.frameworks.loop.script import END, Loop
from nodes.frameworks.loop.sums import add_metrics, means_of
from nodes.frameworks.loop.variables import refuse_iterators, variables_of_opening
from nodes.frameworks.state import (
    Framework,
    advance_counters,
    decode,
    encode,
    isolate_branch,
)
from paramserver.base import to_scalar
from paramserver.config import MAX_MICROBATCHES
from paramserver.errors import UserError

log = logging.getLogger(__name__)

T = TypeVar("T")

COMPARE_DATA_EVERY = 200
"""The workers compare the content of a loop's first batch, and then that of one batch in this many."""
EVALUATED_PER_MICROBATCH = 8
"""A collective of `Run.evaluate` has this many batches for each microbatch of a step."""
CHECKPOINT_AFTER = 30.0
"""Outside `Run.epochs`, a loop over steps ends with a checkpoint if it has lasted this many seconds."""


def check_sizes(microbatches: int | None, max_microbatch_size: int | None) -> None:
    """Raise `UserError` if one of these arguments of ``prepare`` is out of range."""
    if microbatches is not None and not 0 < microbatches <= MAX_MICROBATCHES:
        raise UserError(f"microbatches must be from 1 to {MAX_MICROBATCHES}, not {microbatches}")
    if max_microbatch_size is not None and max_microbatch_size < 1:
        raise UserError(f"max_microbatch_size must be at least 1, not {max_microbatch_size}")


class Iterations(Generic[T]):
    """A loop of the run. It has a length if its data has one, which progress bars use."""

    def __init__(
        self, start: Callable[[Callable[[], Any]], Iterator[T]], length: Callable[[], int]
    ) -> None:
        self._start, self._length = start, length

    def __iter__(self) -> Iterator[T]:
        # The reference is weak, so that `break` closes the iterator at once.
        iterator = self._start(lambda: reference())
        reference = weakref.ref(iterator)
        return iterator

    def __len__(self) -> int:
        return self._length()  # without a length, a TypeError is the usual answer


class IsMain:
    """Is true in the main worker. It is not a `bool`, so a copy in a variable stays up to date."""

    def __init__(self, run: Run) -> None:
        self._run = run

    def __bool__(self) -> bool:
        script = self._run._script
        if script.is_main and self._run._microbatch is None:
            isolate_branch(sys._getframe(1), script.generators, script.state.unshared)
        return script.is_main

    def __eq__(self, other: object) -> bool:
        return self._run._script.is_main == other

    def __hash__(self) -> int:
        return hash(self._run._script.is_main)

    def __repr__(self) -> str:
        return repr(self._run._script.is_main)


class Run(RunBase):
    """The object through which a script takes part in its run. A framework's ``prepare`` creates it.

    Args:
        framework: Converts the framework's values.
        objects: What a joining worker and a checkpoint need, such as the model and the optimizer.
        description: What the driver must know about the script.
        seed: Seeds the microbatches' random numbers.
        max_microbatch_size: The most examples that this worker computes at a time, if limited.

    Attributes:
        state: The place for the script's own variables, as attributes or items. They reach joining
            workers and checkpoints. Set their initial values before the loop.
        is_main: True in exactly one worker, which should print, save and report. Another worker takes
            that role if the main worker fails.
        epoch: The current value of the innermost loop over `epochs`.
    """

    def __init__(
        self,
        framework: Framework,
        objects: Sequence[object],
        description: Description,
        *,
        seed: int,
        max_microbatch_size: int | None = None,
    ) -> None:
        super().__init__(framework, objects, description, max_microbatch_size)
        script = self._script
        self._warned = False
        self.state, self.is_main, self.epoch = script.state.variables, IsMain(self), 0
        script.check_state = weakref.WeakMethod(self._check_finite)
        self._rounds: LocalRounds | None = None
        if self._takes_local_steps:
            self._tensors()  # which refuses what DiLoCo cannot train
            self._rounds = LocalRounds(self, script.settings)
            objects = [*objects, self._rounds.outer]
        self._phase = script.prepare(objects, description, {"step": 0, "seed": seed, "places": {}})
        self._epochs_left = 1

    # The script's loops

    def epochs(self, epochs: int | Sequence[int]) -> Iterations[int]:
        """Iterate over ``range(epochs)`` or a given range. A joining worker skips finished epochs."""
        values = range(epochs) if isinstance(epochs := to_scalar(epochs), int) else epochs
        return Iterations(lambda iterator: self._epochs(values, iterator), values.__len__)

    def steps(
        self,
        data: int | Iterable[Any],
        *,
        accumulate: int = 1,
        start: int = 0,
        until: Callable[[], bool] = bool,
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
        data = range(data) if isinstance(data := to_scalar(data), int) else data
        if accumulate < 1 or start < 0 or (accumulate > 1 and isinstance(data, range)):
            raise UserError("run.steps() needs start >= 0, and accumulate >= 1 with batches")
        steps = partial(self._steps, data, accumulate, start, until)
        return Iterations(steps, lambda: max(-(-len(data) // accumulate) - start, 0))

    def split(self, batch: Any) -> Batch:
        """Return the `Batch` for examples that the script has drawn itself, the same in all workers.

        ``batch`` is a tensor or a nest of tensors, which is split along the first dimension.
        """
        if not self._in_step:
            raise UserError("call run.split() in a loop such as `for step in run.steps(1000):`")
        examples = split_batch(batch, self._script.framework)
        return Batch(self, examples, self._rounds, compares_content=True)

    def evaluate(self, data: Iterable[Any], function: Callable[[Any], T]) -> list[T]:
        """Share a validation among the workers. All of them must call this method.

        Args:
            data: A data loader or any other iterable. Its batches are neither split nor merged.
            function: Computes a batch's output, such as a loss, predictions or a dict of both. It must
                have no side effects, because each worker calls it only for some batches.

        Returns:
            The output of each batch, in order and in every worker.
        """
        self._require_whole_step("run.evaluate()")
        self._end_round()
        script, outputs = self._script, list[T]()
        limit = EVALUATED_PER_MICROBATCH * script.group.microbatches

        def part(index: int, count: int) -> Part:
            return Part(0, count, self._seed("evaluate", index))

        def predict(index: int, count: int) -> list[Part]:
            return [part(index, count)] if index % limit in script.group.share(limit) else []

        with contextlib.closing(self._open_source(data, predict)) as source, self._evaluating():
            while batches := list(itertools.islice(iter(source.next, None), limit)):
                checksum = self._seed(*(batch.checksum for batch in batches)) % 16**8
                label = f"run.evaluate() from batch {len(outputs)}, on the batches {checksum:08x}"
                collective = script.group.begin(label, len(batches), ())
                while not isinstance(work := collective.next(), Total):
                    results = []
                    for index in range(work.start, work.stop):
                        whole = part(len(outputs) + index, batches[index].count)
                        loaded = batches[index].load(whole)
                        with script.generators.seeded(whole.seed + 1):
                            results.append(encode(function(loaded), script.framework))
                    collective.finish(results, 0)
                outputs += [decode(result, script.framework) for result in work.parts]
        return outputs

    def _epochs(self, values: Sequence[int], iterator: Callable[[], Any]) -> Iterator[int]:
        script = self._script
        self._require_whole_step("run.epochs()")
        with script.open_loop() as loop:
            if script.is_catching_up and loop.index != END:
                self._enter(loop)
            if 0 < loop.index < len(values):
                advance_counters(iterator(), loop.index)
            needed = variables_of_opening()
            while loop.index < len(values):
                script.mark((*loop.position, loop.index), needed)
                self.epoch, self._epochs_left = values[loop.index], len(values) - loop.index
                try:
                    yield self.epoch
                finally:
                    self._epochs_left = 1
                    self._end_epoch()
                self._require_whole_step("the next epoch")
                script.advance(loop)
            loop.can_grow = True

    def _steps(
        self,
        data: Iterable[Any],
        accumulate: int,
        start: int,
        until: Callable[[], bool],
        iterator: Callable[[], Any],
    ) -> Iterator[Any]:
        script = self._script
        self._require_whole_step("run.steps()")
        self._accumulate = accumulate
        self._end_round()
        with script.open_loop() as loop:
            if loop.index == END:
                return
            script.mark(loop.position)
            if script.is_catching_up or self._rounds:  # DiLoCo's last loop may have had no boundary
                self._enter(loop)
            with contextlib.closing(
                self._resume_source(loop, data, accumulate, start)
            ) as loop.source:
                if loop.index > start:
                    refuse_iterators()
                    advance_counters(iterator(), loop.index - start)
                while loop.index < start and loop.source.next() is not None:
                    loop.index += 1
                try:
                    yield from self._take_steps(loop, loop.source, until)
                except GeneratorExit:  # the script has left the loop, with `break` or an exception
                    if self._rounds and not self._in_microbatches and loop in script.loops:
                        self._rounds.synchronize_quietly()
                    if len(loop.position) == 1 and loop in script.loops:
                        self._end_epoch()
                    raise
            self._end_round()
            loop.can_grow = isinstance(data, range)
            if len(loop.position) == 1:
                self._end_epoch()
            if not self._rounds:
                script.compare(always=self._epochs_left == 1)

    def _enter(self, loop: Loop) -> None:
        """Pass the boundary at which a loop begins, where a worker that catches up may arrive.

        If a finished run is trained further, its models keep the modes that the script has just given
        them. The code after the loop has often left them in evaluation mode.
        """
        script = self._script
        with contextlib.nullcontext() if script.was_saved_in_loop else self._evaluating():
            script.boundary((*loop.position, loop.index))

    def _take_steps(
        self, loop: Loop, source: BatchSource, until: Callable[[], bool]
    ) -> Iterator[Any]:
        script, progress, started = self._script, self._script.progress, time.monotonic()
        left = source.length and source.length * self._epochs_left - loop.index
        script.group.report_length(
            left and progress.steps + left, progress.epochs + self._epochs_left
        )
        while not until() and (drawn := source.next()) is not None:
            self._in_step, self._passes = True, 0
            if self._rounds:
                self._rounds.open()
            compares = not loop.index or self.step % COMPARE_DATA_EVERY == 0
            try:
                yield (
                    drawn
                    if isinstance(drawn, int)
                    else Batch(self, drawn, self._rounds, compares_content=compares)
                )
            finally:
                self._end_step()
            self._require_whole_step("the next step")
            script.advance(loop)
            if self._rounds:
                if not (self._rounds.is_due or loop.index == source.length):
                    continue
                self._end_round()
            elif is_due(self.step):
                script.compare()
            # The code after the last step may fail, so a checkpoint protects what was trained.
            is_last = self._epochs_left == 1 and (loop.index == source.length or until())
            is_worth = len(loop.position) > 1 or time.monotonic() - started > CHECKPOINT_AFTER
            script.boundary((*loop.position, loop.index), checkpoint=is_last and is_worth)

    def _resume_source(
        self, loop: Loop, data: Iterable[Any], accumulate: int, start: int
    ) -> BatchSource:
        """Open the data of a loop, at the loop's current index."""
        script, first = self._script, self.step - max(loop.index, start)

        def predict(index: int, count: int) -> list[Part]:
            step, offset = first + index // accumulate, index % accumulate * count
            spans = self._spans(counts := [count] * accumulate)
            return [
                Part(part.start - offset, part.stop - offset, part.seed)
                for i in script.group.share(len(spans))
                for part in self._pieces(step, spans[i], counts)
                if offset <= part.start < offset + count
            ]

        def open_data() -> Any:
            source = self._open_source(data, predict)
            return AccumulatingSource(source, accumulate) if accumulate > 1 else source

        if isinstance(data, range):
            return _Numbers(data, loop.index)  # type: ignore[return-value]
        if not loop.index:
            return open_data()  # type: ignore[no-any-return]
        now = script.generators.get()
        script.generators.set(script.progress.marks[loop.position][0])
        source: BatchSource = open_data()
        source.restore(script.saved_source)
        script.generators.set(now)
        return source

    def _end_step(self) -> None:
        progress, summary = self._script.progress, self._summary
        self._in_step, self._summary = False, None
        if not self._in_microbatches:
            self._phase["step"] += 1
        if summary is not None and not self._in_microbatches:
            progress.steps += 1
            add_metrics(progress.epoch_sums, dict(summary.metrics), summary.examples)
            self._script.group.report_step(
                summary._replace(local=self._rounds.pop_work()) if self._rounds else summary
            )

    def _end_round(self) -> None:
        """In DiLoCo, give all workers the same model. The rest of a step belongs to the next round."""
        if self._rounds:
            self._rounds.synchronize()
            if self._in_step:
                self._rounds.open()

    def _end_epoch(self) -> None:
        progress = self._script.progress
        if progress.epoch_sums and not self._script.is_catching_up:
            progress.epochs += 1
            self._script.group.report_epoch(progress.epochs, means_of(progress.epoch_sums))
            progress.epoch_sums = {}

    # Comparing the workers in a step

    def _note(self, examples: StepExamples | None) -> tuple[int, Any, bool]:
        """Return what `_compare` needs from this worker. It includes the ``examples``, if given."""
        probe = examples and tuple(examples.probe(self._seed("probe")))
        return self._script.generators.checksum(), probe, self._script.wants_to_share

    def _compare(self, notes: dict[str, Any]) -> None:
        script, (main, (generators, probe, shares)) = self._script, next(iter(notes.items()))
        for name, (_, other, _) in notes.items():
            if probe and other and not Probe(*probe).matches(Probe(*other)):
                raise UserError(
                    f"{name} and {main} have loaded different examples for step {self.step}: give "
                    "all workers the same files, and draw splits from the global random generators"
                )
        if shares and len(notes) > 1:
            script.share_variables()
        if others := [name for name, note in notes.items() if note[0] != generators]:
            states = script.exchange("the comparison of the generators", script.generators.get())
            script.generators.set(next(iter(states.values())))
            if not self._warned:
                self._warned = True
                log.warning(
                    f"{others[0]} had drawn other random numbers than {main} by step {self.step}, so "
                    "the result is not reproducible; all workers go on with those of the main worker"
                )


class _Numbers:
    """Stands in for the `BatchSource` of a loop over a range, whose position is the loop's index."""

    def __init__(self, numbers: range, start: int) -> None:
        self.length, self._numbers = len(numbers), iter(numbers[start:])

    def next(self) -> int | None:
        return next(self._numbers, None)

    def state(self) -> None:
        pass

    def close(self) -> None:
        pass
