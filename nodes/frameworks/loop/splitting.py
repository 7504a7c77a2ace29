"""Decides how the examples of a step are divided into microbatches."""

from __future__ import annotations

import itertools
from collections.abc import Sequence

from nodes.frameworks.data import Part
from nodes.frameworks.description import Description
from nodes.frameworks.loop.phase import PhaseState
from nodes.frameworks.loop.script import Script
from paramserver.base import Span


class StepSplitter:
    """Divides each step into parts, which the workers share, and a part into pieces that fit in memory.

    Args:
        script: The script, whose group proposes a number of microbatches.
        phase: Has what the split check has decided.
        description: Has what the script has asked for.
        max_examples: See the attribute.
        splits_batches: See `AdapterOptions`.

    Attributes:
        is_fixed: True if the user has chosen the number of microbatches, in the script or for the run.
        min_examples: The fewest examples in a microbatch.
        max_examples: The most examples that this worker computes at a time, if that is limited.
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
        self.max_examples = max_examples
        self.accumulate = 1

    @property
    def keeps_batches_whole(self) -> bool:
        """True if each batch is one microbatch."""
        return not self._splits_batches or self._phase.whole_batches

    @property
    def _checked_microbatches(self) -> int | None:
        """The number at which a split check has fixed the microbatches, unless the user has."""
        return None if self.is_fixed else self._phase.microbatches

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
        return [
            Part(one.start, one.stop, self._phase.derive_seed(step, one.start)) for one in pieces
        ]
