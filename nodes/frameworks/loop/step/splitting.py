"""Decides how the examples of a step are divided into microbatches."""

from __future__ import annotations

import contextlib
import itertools
from bisect import bisect_right
from collections.abc import Iterator, Sequence
from functools import partial

from nodes.frameworks.data import Part
from nodes.frameworks.loop.backend import FrameworkBackend
from nodes.frameworks.loop.phase import PhaseState
from nodes.frameworks.loop.script import Script
from nodes.frameworks.loop.step.sums import MIN_STACKING_MICROBATCHES
from nodes.frameworks.memory import SAVE_MEMORY, Shortage
from nodes.frameworks.messages import SizeLimit
from paramserver.base import Span, pluralize
from paramserver.config import BATCH_NORM_EXAMPLES

CAUTIOUS_PIECES = 8
"""The factor by which pieces shrink for the rest of a step after another worker ran out of memory."""
MAX_MEMORY_USE = 0.7
"""Pieces grow only as far as they are expected to leave the use of memory below this fraction."""
STATISTICS_STEPS = 32
"""A model counts as using batch statistics for this many steps after it has last done so."""


class StepSplitter:
    """Divides each step into parts, which the workers share, and a part into pieces that fit in memory.

    Args:
        script: The script, whose group proposes a number of microbatches.
        phase: Has what the split check has decided.
        backend: Has what the script has asked for, and knows its use of memory.
        max_examples: The script's ``max_microbatch_size``. It replaces the limits in a checkpoint.
        splits_batches: See `AdapterOptions`.

    Attributes:
        is_fixed: True if the user has chosen the number of microbatches, in the script or for the run.
        min_examples: The fewest examples with which the model can compute at all.
        accumulate: The number of batches in a step of the current loop.
    """

    def __init__(
        self,
        script: Script,
        phase: PhaseState,
        backend: FrameworkBackend,
        max_examples: int | None,
        *,
        splits_batches: bool,
    ) -> None:
        description = backend.description
        self._backend = backend
        self._script = script
        self._phase = phase
        self._requested = description.microbatches
        self._splits_batches = splits_batches
        settings = script.settings
        self.is_fixed = bool(self._requested or (settings and settings.train.microbatches))
        self.min_examples = 1 + description.uses_batch_statistics
        self.accumulate = 1
        self._uses_batch_statistics = description.uses_batch_statistics
        self._requested_size = max_examples
        self._has_reported_limit = False
        self._could_offload = False
        self._largest_step = 0
        self._largest_piece = 0
        self._first_step: int | None = None  # in which this worker has computed a piece
        self._measured_piece = 0
        self._roomy_size = 0
        if max_examples is not None:
            script.memory.saved = ()

    @property
    def max_examples(self) -> int | None:
        """The most examples that this worker computes at a time, if that is limited."""
        if self.keeps_batches_whole:
            return None
        found = self._found_size if self._may_shrink else None
        return min(filter(None, [self._requested_size, found]), default=None)

    @property
    def max_probe_examples(self) -> int | None:
        """The most examples in a probe of this worker, if a larger one did not fit in memory."""
        limit = self._limit
        if limit is None or self.keeps_batches_whole:
            return None
        # A restart may repeat the first split check, which has fitted, and fails on too few examples.
        if self.is_fixed and self._script.progress.steps < limit.step:
            return None
        return limit.probe_examples

    @property
    def keeps_batches_whole(self) -> bool:
        """True if each batch is one microbatch."""
        phase = self._phase
        return not self._splits_batches or phase.whole_batches or phase.has_failed_split_check

    @property
    def has_fixed_order(self) -> bool:
        """True if the total must be bit-identical for any workers, as in a rehearsal's scenarios."""
        return self.is_fixed or self._script.rehearsal is not None

    @property
    def follows_workers(self) -> bool:
        """True if the microbatches depend on the workers, so that the total's last bits do too."""
        return not (self.has_fixed_order or self.keeps_batches_whole)

    @property
    def _normalizes(self) -> bool:
        """True if the model uses batch statistics at present. A layer in evaluation mode does not."""
        until = self._phase.statistics_until
        return self._uses_batch_statistics and (until is None or self._phase.step < until)

    @property
    def _enough_examples(self) -> int:
        """The preferred minimum size of a microbatch, which is larger with batch normalization."""
        if self._normalizes and not self.has_fixed_order:
            return BATCH_NORM_EXAMPLES
        return self.min_examples

    def note_statistics(self, *, are_used: bool) -> None:
        """Record whether any worker has used batch statistics in a loop over microbatches.

        The modules' own modes cannot decide how a step is split. They may differ between the workers,
        as when the loop's body calls ``model.train()`` and one worker gets no microbatch.
        """
        phase = self._phase
        if are_used:
            phase.statistics_until = phase.step + STATISTICS_STEPS
        elif phase.statistics_until is None:
            phase.statistics_until = 0

    def max_parts(self, counts: Sequence[int]) -> int:
        """Return the most workers that could share a step whose batches have these sizes."""
        if not self.follows_workers:
            return len(self.spans(counts))
        return sum(max(count // self._enough_examples, 1) for count in counts)

    def advice(self, counts: Sequence[int], accumulation: str) -> dict[str, str]:
        """Return warnings about a step whose batches have these sizes, keyed by topic.

        ``accumulation`` is `AdapterOptions.accumulation`.
        """
        self._largest_step = max(self._largest_step, sum(counts))
        if sum(counts) < self._largest_step or self._script.rehearsal is not None:
            return {}
        advice = {}
        if self._normalizes:
            size = self.pieces(0, self.spans(counts)[0], counts)[0].stop
            if size < min(BATCH_NORM_EXAMPLES, counts[0]):
                advice["few examples"] = (
                    f"{_few_examples(size)}: use larger microbatches, or GroupNorm or LayerNorm"
                )
        workers = len(self._script.group.members)
        parts = self.max_parts(counts)
        if self.is_fixed:  # accumulated batches are further parts, but get no further workers
            parts = min(parts, self._requested or self._script.group.microbatches)
        if parts < workers:
            cause, remedy = self._explain_idle_workers(workers, len(counts), accumulation)
            advice["idle workers"] = (
                f"{cause}, so only {parts} of {workers} workers can get examples: to use all, {remedy}"
            )
        return advice

    def _explain_idle_workers(
        self, workers: int, batches: int, accumulation: str
    ) -> tuple[str, str]:
        """Return why a step of ``batches`` has fewer microbatches than ``workers``, and a remedy."""
        accumulate = f"give a step {workers} batches with {accumulation.format(workers)}"
        if self.keeps_batches_whole:
            return "each batch stays whole", accumulate
        if self.is_fixed and (self._requested or self._script.group.microbatches) < workers:
            remedy = f"raise it to {workers}; if batches must stay whole, also {accumulate}"
            return "the number of microbatches is fixed", remedy
        least = self._enough_examples
        remedy = f"raise the batch size to {least * -(-workers // batches)}"
        if least != BATCH_NORM_EXAMPLES:
            return "the step has too few examples", remedy
        return (
            f"BatchNorm needs {least} examples in a microbatch",
            f"{remedy}, use GroupNorm or LayerNorm, or risk accuracy with --microbatches {workers}",
        )

    def spans(self, counts: Sequence[int]) -> list[Span]:
        """Return the parts of a step whose batches have these sizes. A short one has fewer.

        A part is a microbatch, or all of one worker's microbatches; see `Group.merged`.
        """
        group = self._script.group
        examples = sum(counts)
        if self.keeps_batches_whole:
            return self._split(counts, 1)
        wanted = self._requested or group.microbatches
        # The end of a batch may cut a few examples off a merged part, which are too few to normalize.
        may_merge = len(counts) == 1 or not self._normalizes
        if may_merge and sum(group.merged) == wanted <= examples // self._enough_examples:
            edges = (examples * end // wanted for end in itertools.accumulate([0, *group.merged]))
            return [Span(*pair) for pair in itertools.pairwise(edges)]
        return self._split(counts, wanted)

    def _split(self, counts: Sequence[int], microbatches: int) -> list[Span]:
        spans = list[Span]()
        start = 0
        for count in counts:
            parts = min(-(-microbatches // self.accumulate), count // self._enough_examples)
            spans += Span(start, start + count).split(
                1 if self.keeps_batches_whole else max(parts, 1)
            )
            start += count
        return spans

    def pieces(self, step: int, span: Span, counts: Sequence[int]) -> list[Part]:
        """Return the examples of a part, in pieces that lie in one batch each and fit in memory."""
        group = self._script.group
        pieces = list[Span]()
        limit = self.max_examples or max(len(span), 1)
        safe = max(len(span), 1)
        if group.merged and not self.keeps_batches_whole:
            first = self._split(counts, group.initial_microbatches)
            safe = max(1, self._roomy_size, *map(len, first))
        # Pieces exceed the safe size for BatchNorm's sake only if they may be halved afterward.
        least = self._enough_examples if self._may_shrink else self.min_examples
        cuts = [end for end in itertools.accumulate(counts) if span.start < end < span.stop]
        for start, stop in itertools.pairwise([span.start, *dict.fromkeys(cuts), span.stop]):
            size = stop - start
            needed = min(-(-size // limit), size // self.min_examples)
            advisable = min(-(-size // safe), size // least)
            pieces += Span(start, stop).split(max(needed, advisable, 1))
        return self._seeded(step, pieces, counts)

    def _seeded(self, step: int, pieces: Sequence[Span], counts: Sequence[int]) -> list[Part]:
        """Return the pieces with their seeds. With local steps, each has rows from all over its batch.

        A worker would otherwise train on only one class, if a script concatenates its classes.
        """
        mixes = self._script.takes_local_steps and self._phase.mixes_rows
        edges = list(itertools.accumulate(counts, initial=0))
        parts = []
        for piece in pieces:
            batch = bisect_right(edges, piece.start)
            mixed = Span(edges[batch - 1], edges[batch]) if mixes and len(piece) else None
            seed = self._phase.derive_seed(step, piece.start)
            parts.append(Part(piece.start, piece.stop, seed, mixed=mixed))
        return parts

    # Running out of memory; see `nodes.frameworks.memory`

    @property
    def _limit(self) -> SizeLimit | None:
        return self._script.memory.limit_of(self._script.group.name, self._script.kind)

    @property
    def _found_size(self) -> int | None:
        script = self._script
        return script.memory.max_examples(script.group.name, script.kind, script.progress.steps)

    @property
    def _may_shrink(self) -> bool:
        """True if a lack of memory may make the pieces smaller, since that does not change the result.

        The split check precedes the first microbatch of a split batch, so only probes use a size on
        trust. For example, a probe of 16 examples does not fit, and the next process checks the loop
        with 8. If that check fails, the batch is whole again, and the worker leaves.
        """
        return not (self.is_fixed or self.keeps_batches_whole)

    def pieces_to_compute(self, step: int, span: Span, counts: Sequence[int]) -> list[Part]:
        """Return the `pieces` of a part that was just assigned to this worker.

        If the part may be the one that another worker had no memory for, they are much smaller. It
        would otherwise pass from worker to worker, until none is left with the script's state.
        """
        group = self._script.group
        pieces = self.pieces(step, span, counts)
        is_cautious = group.out_of_memory_at == self._script.progress.steps and self._may_shrink
        is_limited = is_cautious or self.max_examples not in (None, self._requested_size)
        if is_limited and not self._has_reported_limit:
            self._has_reported_limit = True
            group.report_inexact("a lack of memory has made microbatches smaller")
        if not is_cautious:
            self._grow(step, pieces)
            return pieces
        spans = [Span(piece.start, piece.stop) for piece in pieces]
        smaller = list[Span]()
        for one in spans:
            smaller += one.split(min(len(one) // self.min_examples, CAUTIOUS_PIECES) or 1)
        return self._seeded(step, smaller, counts)

    def decide_offloading(self, microbatches: int) -> bool:
        """Return True if the partial sums of these microbatches must wait on the host.

        That takes time, so it begins when this worker has run out of memory. It also applies where a
        worker cannot afford that error: in a step that another one has failed at, and in a rehearsal.
        """
        script = self._script
        is_cautious = script.group.out_of_memory_at == script.progress.steps
        if self._limit or is_cautious or script.rehearsal is not None:
            return True
        self._could_offload |= self.has_fixed_order and microbatches >= MIN_STACKING_MICROBATCHES
        return False

    def _grow(self, step: int, pieces: Sequence[Part]) -> None:
        """Allow larger pieces after these, as far as the memory certainly suffices.

        Large pieces are faster. But if all remaining members ran out of memory, the run would lose
        the steps since its checkpoint. So the whole peak, with the weights and the optimizer's state,
        is assumed to grow with the examples. That peak is known once a worker has taken two steps.
        """
        if self._first_step is None:
            self._first_step = step
        is_news = step >= self._first_step + 2 and self._largest_piece > self._measured_piece
        if is_news and len(pieces) > 1 and self._script.group.merged and self._may_shrink:
            self._measured_piece = self._largest_piece
            factor = MAX_MEMORY_USE / (self._backend.memory_use() or 1.0)
            self._roomy_size = max(self._roomy_size, int(factor * self._largest_piece))
        self._largest_piece = max(self._largest_piece, *(one.stop - one.start for one in pieces))

    @contextlib.contextmanager
    def allocating(self, examples: int, *, is_probe: bool = False) -> Iterator[None]:
        """Attribute any out-of-memory error in the block to a microbatch of this size. Do not nest."""
        memory = self._script.memory
        memory.diagnose = partial(
            self._diagnose, examples, self._script.progress.steps, is_probe=is_probe
        )
        yield
        memory.diagnose = None  # not after an exception, for which the note is meant

    def _diagnose(self, examples: int, step: int, *, is_probe: bool) -> Shortage:
        """Describe a microbatch that has run out of memory.

        If the worker may retry, the result has its new limit. It gives up as little as it can: first
        the partial sums on its device, then the size of its probes, and then that of its microbatches.
        Otherwise the message tells the user what to change.
        """
        script = self._script
        problem = f"out of memory in step {step} with {pluralize(examples, 'example')} at a time"
        limit = self._limit or SizeLimit(script.group.name, script.kind, None, step)
        limit = limit._replace(step=step)
        if self._could_offload and not self._limit:
            return Shortage(
                f"{problem}, so it starts again, and keeps partial sums of gradients on the host",
                limit,
            )
        if examples < 2 * self.min_examples:
            return Shortage(
                f"{problem}, which cannot be split: shorten the examples, turn on gradient "
                f"checkpointing, or {SAVE_MEMORY}"
            )
        size = min(-(-examples // 2), self._found_size or examples)
        setting = f"max_microbatch_size={size}"
        may_retry = self._may_shrink and script.rehearsal is None
        is_checkable = 2 * self.min_examples <= size < (limit.probe_examples or examples)
        if may_retry and is_probe and is_checkable and self._backend.has_uncompiled_probes():
            return Shortage(
                f"{problem} in an uncompiled check, so it starts again and checks at most {size}",
                limit._replace(probe_examples=size),
            )
        # Fixed microbatches cannot shrink, but a later check need not end a run in which they fit. It
        # may take two examples for one, and unlike the first it competes with the optimizer's state.
        is_later_check = is_probe and step > 0 and script.rehearsal is None
        if is_later_check and self.is_fixed and not self.keeps_batches_whole:
            return Shortage(
                f"{problem} in a check, so it starts again and checks at most {size}",
                limit._replace(probe_examples=size),
            )
        if may_retry and size != self._found_size:
            warning = ""
            if self._normalizes and size < BATCH_NORM_EXAMPLES:
                warning = f"; warning: {_few_examples(size)}"
            return Shortage(
                f"{problem}, so it starts again with at most {size} "
                f"({setting} in the script skips this restart){warning}",
                limit._replace(examples=size),
            )
        return Shortage(f"{problem}{self._advise(setting)}")

    def _advise(self, setting: str) -> str:
        """Return the end of an out-of-memory message: why there is no retry, and what to change."""
        if self.keeps_batches_whole:
            return ", and each batch must stay whole: lower the batch size, and accumulate more batches"
        if self.is_fixed:
            option = "microbatches=" if self._requested else "--microbatches "
            count = 2 * max(self._requested or self._script.group.microbatches, self.accumulate)
            return (
                f", and with fixed microbatches, fewer would change the result: start a new run with "
                f"{option}{count} or more, or accept the change with {setting}"
            )
        return f": pass {setting} or less"


def _few_examples(size: int) -> str:
    return (
        f"BatchNorm sees only {size} examples at a time, and fewer than {BATCH_NORM_EXAMPLES} can "
        "cost accuracy"
    )
