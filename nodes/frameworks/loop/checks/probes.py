"""Computes *probes*: extra executions of a loop's body, whose results do not count toward the step."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Generator, Iterator
from typing import Any

import numpy as np
import numpy.typing as npt
import xxhash

from nodes.frameworks.data import BatchSummary, Part, children, copy_batch, split_batch, summarize
from nodes.frameworks.loop.checks.comparison import Precision, ProbeSummary
from nodes.frameworks.loop.step.body import Body
from nodes.frameworks.loop.step.sums import SubtreeAccumulator
from nodes.frameworks.state.sketch import BUCKETS, sketch, sketch_rows
from paramserver.base import Span

Probing = Generator[Any, None, ProbeSummary]
"""Yields a probe's examples to the script's loop, and returns what the body has computed."""

MAX_EXAMPLES = 32
"""The most examples in the sample of a split check. A wrong weight shows best in a few."""
MIN_DISTINCT = 8
"""The number of distinct values that an array needs to reveal its precision."""
_MISSING_BITS = {Precision.BFLOAT16: 16, Precision.FLOAT16: 13}
"""The number of float32's last bits that are zero in a widened value."""


class Probes:
    """The probes before one execution of a loop over microbatches.

    All checks begin with the same *sample* of the batch, so they share their `first` probe.

    Attributes:
        body: The loop's body.
        halves_sample: True if the split check is due. The sample can then be halved, and all probes
            have constant noise.
    """

    def __init__(self, body: Body) -> None:
        self.body = body
        self.halves_sample = False
        self._context = body.context
        self._without_autocast = False
        # A dataset with state of its own would give other examples if the sample were loaded again.
        self._load = functools.cache(body.load)
        self._first: dict[tuple[Part, bool], ProbeSummary] = {}

    def sample_size(self) -> int:
        """Return the number of examples that this worker would probe: about those of a microbatch."""
        splitter = self._context.splitter
        size = max(part.stop - part.start for part in self.body.pieces())
        if self.halves_sample:
            size = min(max(size, 2 * splitter.min_examples), MAX_EXAMPLES)
            size = min(size, splitter.max_examples or size)
        return min(size, splitter.max_probe_examples or size)

    def sample(self, size: int) -> Part:
        """Return ``size`` examples from the middle of the largest batch.

        The batch is usually split there, and sorted data differs most on the two sides of a split.
        """
        context = self._context
        sizes = self.body.sizes
        start = sum(sizes[: sizes.index(max(sizes))]) + (max(sizes) - size) // 2
        seed = context.phase.derive_seed("probe", context.step, context.passes)
        return Part(start, start + size, seed)

    def of_each_piece(self) -> Iterator[Probing]:
        """Yield a probe for each of the step's microbatches. The caller may execute any of them."""
        for part in self.body.pieces():
            yield self.measure(part, self.body.load(part), without_noise=False)

    def first(self, part: Part, *, without_noise: bool) -> Probing:
        """Probe the sample ``part``, unless another check has done that.

        If the result is not finite, this probe and all later ones are computed without autocast. For
        example, the activations of a deep, untrained network overflow float16 if BatchNorm uses its
        running statistics, although they do not in training.
        """
        key = (part, without_noise)
        if key not in self._first:
            summary = yield from self.measure(part, without_noise=without_noise)
            if not (summary.is_finite or self._without_autocast):
                self._without_autocast = True
                summary = yield from self.measure(part, without_noise=without_noise)
            self._first[key] = summary
        return self._first[key]

    def content(self, part: Part) -> BatchSummary:
        """Return a summary of the examples that `first` probes for ``part``."""
        return summarize(self._load(part), self._context.script.framework)

    def halves(self, whole: Part, *, is_mixed: bool = False) -> list[tuple[Part, Any]]:
        """Return the two halves of a sample, each with its collated examples.

        The first half is the smaller one. Equal halves would often have the same number of targets by
        chance, which hides a missing weight. Its size is even if possible, as mixup needs.
        With ``is_mixed``, each half has rows from all over the sample.
        """
        size = whole.stop - whole.start
        middle = whole.start + (max(3 * size // 16 * 2, 2) if size >= 4 else 1)
        parts = [
            whole._replace(stop=middle),
            whole._replace(start=middle, lead=middle - whole.start),
        ]
        if is_mixed:
            parts = [part._replace(lead=0, mixed=Span(whole.start, whole.stop)) for part in parts]
        collated = [self.body.load(part) for part in parts]
        if self._is_random(whole):
            collated = self._slice(whole, parts, collated)
        return list(zip(parts, collated, strict=True))

    def measure(self, part: Part, loaded: Any = None, *, without_noise: bool) -> Probing:
        """Probe a copy of the examples ``part``. ``loaded`` has them, unless they are the sample."""
        if loaded is None:
            loaded = self._load(part)
        body = self.body
        backend = self._context.backend
        framework = self._context.script.framework
        probe = body.microbatch(
            part,
            unit=max(sum(body.sizes), 1),
            is_probe=True,
            without_noise=without_noise,
            without_autocast=self._without_autocast,
        )
        sketches = np.zeros((2, BUCKETS))  # of the last layer, and of the rest
        precisions = []

        def add(index: int, array: Any) -> None:
            if array is not None:
                values = framework.to_numpy(array)
                own = sketch(values, index)
                with np.errstate(invalid="ignore"):
                    sketches[int(index >= backend.last_layer_arrays)] += own
                precisions.append((np.abs(own).max(), _original_precision(values)))

        with contextlib.closing(self._context.new_gradients()) as gradients:
            sums = SubtreeAccumulator(1, gradients, add)
            tree = yield from body.execute(copy_batch(loaded, framework), probe, sums, gradients)
        for name, (ids, rows) in backend.row_gradients(tree).items():
            sketches[1] += sketch_rows(ids, rows, xxhash.xxh32_intdigest(name.encode()))
        examples = max(probe.examples, 1)
        scale = probe.loss_scale * (examples if probe.is_sum else probe.probe_factor)
        # Only the largest array counts. The gradient of a bias before BatchNorm, for example, consists
        # of rounding errors, which have few bits in any type.
        _, precision = max(precisions, default=(0.0, Precision.FLOAT32))
        with np.errstate(invalid="ignore"):
            gradient = sketches.sum(0) / scale
        mean = self._context.options.assumption if probe.has_weight else "a mean over the examples"
        return ProbeSummary(
            loss=float(probe.means) + float(probe.sums) / examples,
            weight=probe.weight or 0.0,
            gradient=gradient,
            last_layer=sketches[0] / scale,
            precision=int(max(precision, probe.precision)),
            assumption="a sum over the examples" if probe.is_sum else mean,
            draws=probe.draws,
            error=probe.error,
        )

    def _is_random(self, part: Part) -> bool:
        """Return True if the examples depend on the seed under which they are loaded."""
        framework = self._context.script.framework
        expected = summarize(self._load(part), framework)
        # A few examples may get the same augmentation twice by chance.
        seeds = range(2 * MAX_EXAMPLES // (part.stop - part.start))
        loads = (self.body.load(part._replace(seed=seed)) for seed in seeds)
        return any(summarize(loaded, framework) != expected for loaded in loads)

    def _slice(self, whole: Part, parts: list[Part], collated: list[Any]) -> list[Any]:
        """Return the ``parts`` as slices of the collated whole, so that they share its random numbers.

        That matters if the collate function draws them, or if the dataset has a generator of its own.

        The result is ``collated`` if the whole cannot be sliced, or the script might reject the slices.
        """
        rows = split_batch(self._load(whole), self._context.script.framework)
        if rows.obstacle or rows.count != whole.stop - whole.start:
            return collated
        slices = [rows.load(part.shifted(-whole.start)) for part in parts]
        found = list(_shapes(slices))
        usual = list(_shapes(collated))
        # More padding than usual is harmless, unless a vector of lengths would contradict it.
        has_same_rows = [shape[:1] for shape in found] == [shape[:1] for shape in usual]
        is_only_padded = has_same_rows and all(len(shape) > 1 for shape in found)
        return slices if found == usual or is_only_padded else collated


def _original_precision(array: npt.NDArray[Any]) -> Precision:
    """Return the precision in which a flat array was computed. Widening leaves the last bits zero."""
    sample = np.unique(array[:: array.size // 256 | 1].astype(np.float32))
    if sample.size >= MIN_DISTINCT:
        for precision, missing_bits in _MISSING_BITS.items():
            if not (sample.view(np.uint32) % (1 << missing_bits)).any():
                return precision
    return Precision.FLOAT32


def _shapes(value: Any) -> Iterator[tuple[int, ...]]:
    """Yield the shape of each array in a batch, and an empty shape for each other value."""
    entries = children(value)
    if entries is None:
        yield tuple(getattr(value, "shape", ()))
    else:
        for entry in entries.values():
            yield from _shapes(entry)
