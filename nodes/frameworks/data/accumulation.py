"""Makes one step of several batches, as a library does that accumulates gradients."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import islice
from typing import Any

from nodes.frameworks.data.batches import Part, StepExamples
from nodes.frameworks.data.probes import BatchSummary
from nodes.frameworks.data.sources import BatchSource


class JoinedBatches:
    """Presents consecutive batches as the `StepExamples` of one step, for gradient accumulation.

    A microbatch must not span two of the batches.

    Attributes:
        counts: The number of examples in each batch.
    """

    def __init__(self, batches: Sequence[StepExamples]) -> None:
        self._batches = batches
        self.counts = [batch.count for batch in batches]
        self.count = sum(self.counts)
        self.obstacle = max(batch.obstacle for batch in batches)
        self.checksum = hash(tuple(batch.checksum for batch in batches)) % (1 << 63)

    def load(self, part: Part) -> Any:
        """Return a collated microbatch."""
        for batch in self._batches:
            if part.start < batch.count:
                break
            part = part.shifted(-batch.count)
        assert part.stop <= batch.count
        return batch.load(part)

    def probe(self, seed: int) -> BatchSummary:
        """Summarize the first batch, with which workers check that they have the same data."""
        return self._batches[0].probe(seed)


class AccumulatingSource:
    """Wraps a `BatchSource` for gradient accumulation, so that each step gets ``batches`` batches.

    A step draws no more than ``batches_left()``, since even a draw past the end may advance a sampler.
    """

    def __init__(self, source: BatchSource, batches: int, batches_left: Callable[[], int]) -> None:
        self._source = source
        self._batches = batches
        self._batches_left = batches_left
        self.length = None if source.length is None else -(-source.length // batches)
        self.data = source.data
        self.state = source.state
        self.close = source.close

    @property
    def drawn(self) -> int:
        """The number of single batches that it has drawn."""
        return self._source.drawn

    def next(self) -> JoinedBatches | None:
        """Draw the next step's batches, or return None at the end. The last step may have fewer."""
        count = min(self._batches, self._batches_left())
        batches = list(islice(iter(self._source.next, None), count))
        return JoinedBatches(batches) if batches else None
