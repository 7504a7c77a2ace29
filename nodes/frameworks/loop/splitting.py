"""Decides how the examples of a step are divided into microbatches."""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Iterator, Sequence
from functools import partial

from nodes.frameworks.data import Part
from nodes.frameworks.description import Description
from nodes.frameworks.loop.phase import PhaseState
from nodes.frameworks.loop.script import Script
from nodes.frameworks.memory import SAVE_MEMORY, Shortage
from nodes.frameworks.messages import SizeLimit
from paramserver.base import Span, pluralize

CAUTIOUS_PIECES = 8
"""A piece is cut into this many in the rest of a step in which another worker has run out of memory."""


class StepSplitter:
    """Divides each step into parts, which the workers share, and a part into pieces that fit in memory.

    Args:
        script: The script, whose group proposes a number of microbatches.
        phase: Has what the split check has decided.
        description: Has what the script has asked for.
        max_examples: The script's ``max_microbatch_size``. It replaces the limits in a checkpoint.
        splits_batches: See `AdapterOptions`.

    Attributes:
        is_fixed: True if the user has chosen the number of microbatches, in the script or for the run.
        min_examples: The fewest examples in a microbatch.
        accumulate: The number of batches in a step of the current loop.
    """

    def __init__(
        self,
        script: Script,
        phase: PhaseState,
        description: Description,
        max_examples: int | None,
        *,
        splits_batches: bool,
    ) -> None:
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
        if max_examples is not None:
            script.memory.saved = ()

    @property
    def max_examples(self) -> int | None:
        """The most examples that this worker computes at a time, if that is limited."""
        found = self._found_size if self._may_use_found_size else None
        return min(filter(None, [self._requested_size, found]), default=None)

    @property
    def keeps_batches_whole(self) -> bool:
        """True if each batch is one microbatch."""
        return not self._splits_batches or self._phase.whole_batches

    @property
    def _checked_microbatches(self) -> int | None:
        """The number at which a split check has fixed the microbatches, unless the user has."""
        return None if self.is_fixed else self._phase.microbatches

    @property
    def follows_workers(self) -> bool:
        """True if the microbatches depend on the workers, so that the total's last bits do too."""
        is_rehearsal = self._script.rehearsal is not None
        return not (
            self.is_fixed or self._checked_microbatches or self.keeps_batches_whole or is_rehearsal
        )

    def freeze(self) -> int:
        """Keep the number of microbatches from following that of the workers, and return it."""
        if self._phase.microbatches is None:
            group = self._script.group
            if group.merged:
                self._phase.microbatches = max(len(group.merged), group.initial_microbatches)
            else:
                self._phase.microbatches = group.microbatches
        return self._phase.microbatches

    def spans(self, counts: Sequence[int]) -> list[Span]:
        """Return the parts of a step whose batches have these sizes. A short one has fewer.

        A part is a microbatch, or all of one worker's microbatches; see `Group.merged`.
        """
        group = self._script.group
        examples = sum(counts)
        if self._checked_microbatches or self.keeps_batches_whole:
            return self._split(counts, self._checked_microbatches or 1)
        wanted = self._requested or group.microbatches
        if sum(group.merged) == wanted <= examples // self.min_examples:
            edges = (examples * end // wanted for end in itertools.accumulate([0, *group.merged]))
            return [Span(*pair) for pair in itertools.pairwise(edges)]
        return self._split(counts, wanted)

    def _split(self, counts: Sequence[int], microbatches: int) -> list[Span]:
        spans = list[Span]()
        start = 0
        for count in counts:
            parts = min(-(-microbatches // self.accumulate), count // self.min_examples)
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
        if group.merged and not self._checked_microbatches:
            limit = min(limit, max(1, *map(len, self._split(counts, group.initial_microbatches))))
        cuts = [end for end in itertools.accumulate(counts) if span.start < end < span.stop]
        for start, stop in itertools.pairwise([span.start, *dict.fromkeys(cuts), span.stop]):
            count = min(-(-(stop - start) // limit), (stop - start) // self.min_examples)
            pieces += Span(start, stop).split(max(count, 1))
        return self._seeded(step, pieces)

    def _seeded(self, step: int, pieces: Sequence[Span]) -> list[Part]:
        return [
            Part(one.start, one.stop, self._phase.derive_seed(step, one.start)) for one in pieces
        ]

    # Running out of memory; see `nodes.frameworks.memory`

    @property
    def _found_size(self) -> int | None:
        script = self._script
        return script.memory.max_examples(script.group.name, script.kind, script.progress.steps)

    @property
    def _may_use_found_size(self) -> bool:
        """True unless the pieces' size may affect the result.

        A loop's first check precedes its first microbatch, so only probes use a size on trust. For
        example, a probe of 16 examples does not fit, and the next process checks the loop with 8. If
        that check does not pass, the step has 16 examples at a time again, and the worker leaves.
        """
        if self.is_fixed or self._uses_batch_statistics or self.keeps_batches_whole:
            return False
        return not any(history.is_unverified for history in self._phase.loops.values())

    @property
    def _may_shrink(self) -> bool:
        """True if the pieces may get smaller. After a late finding of the split check, they stay."""
        return self._may_use_found_size and not self._checked_microbatches

    def pieces_to_compute(self, step: int, span: Span, counts: Sequence[int]) -> list[Part]:
        """Return the `pieces` of a part that was just assigned to this worker.

        If the part may be the one that another worker had no memory for, they are much smaller. It
        would otherwise pass from worker to worker, until none is left with the script's state.
        """
        group = self._script.group
        pieces = self.pieces(step, span, counts)
        is_cautious = group.out_of_memory_at == self._script.progress.steps and self._may_shrink
        is_limited = is_cautious or self.max_examples != self._requested_size
        if is_limited and not self._has_reported_limit:
            self._has_reported_limit = True
            group.report_inexact("a lack of memory has made microbatches smaller")
        if not is_cautious:
            return pieces
        spans = [Span(piece.start, piece.stop) for piece in pieces]
        smaller = [cut for one in spans for cut in one.split(min(len(one), CAUTIOUS_PIECES) or 1)]
        return self._seeded(step, smaller)

    @contextlib.contextmanager
    def allocating(self, examples: int) -> Iterator[None]:
        """Put a lack of memory in the block down to a microbatch of this size. Blocks do not nest."""
        memory = self._script.memory
        memory.diagnose = partial(self._diagnose, examples, self._script.progress.steps)
        yield
        memory.diagnose = None  # not after an exception, for which the note is meant

    def _diagnose(self, examples: int, step: int) -> Shortage:
        """Halve a microbatch that did not fit, or else name the setting that helps."""
        script = self._script
        problem = f"out of memory in step {step} with {pluralize(examples, 'example')} at a time"
        if examples < 2 * self.min_examples:
            return Shortage(
                f"{problem}, which cannot be split: shorten the examples, turn on gradient "
                f"checkpointing, or {SAVE_MEMORY}"
            )
        size = min(-(-examples // 2), self._found_size or examples)
        setting = f"max_microbatch_size={size}"
        if self._may_shrink and size != self._found_size and script.rehearsal is None:
            return Shortage(
                f"{problem}, so it starts again with at most {size} "
                f"({setting} in the script skips this restart)",
                SizeLimit(script.group.name, script.kind, size, step),
            )
        return Shortage(f"{problem}{self._advise(setting)}")

    def _advise(self, setting: str) -> str:
        """Return the end of a sentence that says why the pieces keep their size, and what to do."""
        if self.keeps_batches_whole:
            return ", and each batch must stay whole: lower the batch size, and accumulate more batches"
        if self.is_fixed or self._uses_batch_statistics:
            reason = "fixed microbatches" if self.is_fixed else "BatchNorm"
            option = "microbatches=" if self._requested else "--microbatches "
            count = 2 * max(self._requested or self._script.group.microbatches, self.accumulate)
            return (
                f", and with {reason}, fewer would change the result: start a new run with "
                f"{option}{count} or more, or accept the change with {setting}"
            )
        if self._may_shrink:
            return f": pass {setting} or less"
        return (
            ", and the split check has not shown that fewer give the same gradient: lower the batch "
            f"size, or accept gradient accumulation with {setting}"
        )
