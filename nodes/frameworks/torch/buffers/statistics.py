"""Gives normalization layers the running statistics of one process that runs the microbatches in order.

Every microbatch starts from the statistics at the step's start. An exponential average is linear, so
the step's change is a sum of the microbatches' changes, each decayed by the layer's later calls. With a
momentum of 0.1, the changes a, b and c of three microbatches give 0.81 a + 0.9 b + c. That sum travels
like a gradient, so its bytes do not grow with the workers.

A microbatch must assume that the later ones call a layer as often as it does. If they do not, the loop
computes the step again, and from then on every worker receives each microbatch's changes.
"""

from __future__ import annotations

import zlib
from collections.abc import Sequence
from functools import partial
from typing import Any

import numpy as np
import torch
import xxhash

from nodes.frameworks.loop import Microbatch
from nodes.frameworks.torch import internals

STATISTICS = ("running_mean", "running_var", "num_batches_tracked")


class RunningStatistics:
    """The statistics of the normalization layers ``norms`` during one loop over microbatches.

    Attributes:
        size: The number of their means and variances.
    """

    def __init__(self, norms: Sequence[Any]) -> None:
        lazy = torch.nn.parameter.is_lazy
        self._batch_norms = [m for m in norms if internals.is_batch_norm(m)]
        self._layers = [m for m in norms if m.track_running_stats and not lazy(m.running_mean)]
        self._before = self._gather()
        self._sizes = [len(tensor) for tensor in self._statistics("running_mean")]
        self.size = 2 * sum(self._sizes)

    def checksum(self) -> int:
        """Return a hash of the means and variances at the loop's start, or 0 if there are none."""
        if not self._layers:
            return 0
        return xxhash.xxh3_64_intdigest(torch.cat(self._before[:2]).float().cpu().numpy())

    def _statistics(self, kind: str) -> list[Any]:
        return [internals.buffers_of(module)[kind] for module in self._layers]

    def _gather(self) -> list[Any]:
        """Return all running means, variances and counts, as three vectors."""
        kinds = STATISTICS if self._layers else ()
        return [torch.cat([t.reshape(-1) for t in self._statistics(kind)]) for kind in kinds]

    def _scatter(self, vectors: Sequence[Any]) -> None:
        for kind, vector in zip(STATISTICS, vectors, strict=False):
            tensors = [tensor.data.view(-1) for tensor in self._statistics(kind)]
            internals.copy_each(tensors, vector.split([len(tensor) for tensor in tensors]))

    def take_changes(self, microbatch: Microbatch) -> tuple[Any, Any]:
        """Undo a microbatch's changes to the statistics, and return them in two parts.

        The first is a vector to be summed over the microbatches, or None. The second is for `apply`.
        """
        microbatch.normalizes = any(m.training or m.running_mean is None for m in self._batch_norms)
        if not self._layers:
            return None, (None, [])
        after = self._gather()
        self._scatter(self._before)
        if not microbatch.normalizes:  # the body may have ended with `model.eval()`
            microbatch.normalizes = not torch.equal(after[-1], self._before[-1])
        if microbatch.following is None:
            return None, (None, [new - old for new, old in zip(after, self._before, strict=True)])
        counts = after[-1].cpu().numpy()
        calls = (counts - self._counts()).astype(np.int64)
        tree = microbatch.following, zlib.compress(calls.tobytes())
        decay = self._decay(calls)
        if (decay == 1).all():
            return None, tree
        weights = np.where(np.isnan(decay), counts, decay**microbatch.following)
        change = torch.cat(after[:2]).float() - torch.cat(self._before[:2]).float()
        return change * self._per_element(weights).to(change.device), tree

    def _counts(self) -> Any:
        return self._before[-1].cpu().numpy()

    def _decay(self, calls: Any) -> Any:
        """Return the factor by which ``calls`` decay each layer's statistics; NaN without momentum."""
        momenta = np.array([np.nan if m.momentum is None else m.momentum for m in self._layers])
        uncounted = np.array([not internals.is_batch_norm(m) for m in self._layers])
        return (1 - momenta) ** (calls + uncounted)

    def _per_element(self, factors: Any) -> Any:
        return torch.from_numpy(np.tile(np.repeat(factors.astype(np.float32), self._sizes), 2))

    @staticmethod
    def can_apply(trees: Sequence[Any]) -> bool:
        """Return False if the microbatches of a sum have not all called the same layers."""
        summed = [calls for following, calls in trees if following is not None]
        return len(set(map(zlib.decompress, summed))) <= 1

    def apply(self, total: Any, trees: Sequence[Any]) -> None:
        """Update the layers from the terms' ``total`` and the trees of all microbatches, in order."""
        if not self._layers:
            return
        following, results = zip(*trees, strict=True)
        if following[0] is None:
            self._scatter(self._combined(results))
            return
        calls = np.frombuffer(zlib.decompress(results[0]), np.int64)
        counts = self._counts() + len(trees) * calls
        values = torch.cat(self._before[:2]).cpu()
        if total is not None:
            decay = self._decay(calls)
            # Workers with unlike memory cut their parts into unlike numbers of microbatches, and so
            # misjudge how many follow. The average must still move by the right amount.
            assumed = sum(decay**later for later in following)
            actual = sum(decay**later for later in reversed(range(len(trees))))
            factors = np.where(np.isnan(decay), 1 / np.maximum(counts, 1), actual / assumed)
            values = values + total * self._per_element(factors)
        self._scatter([*values.chunk(2), torch.from_numpy(counts)])

    def _combined(self, results: Sequence[Sequence[Any]]) -> list[Any]:
        """Return the statistics of one process that has run the microbatches in order.

        A microbatch that called a layer ``k`` times has turned its statistic ``r`` into
        ``(1 - momentum) ** k * r + s``. Starting from ``r + d`` adds ``(1 - momentum) ** k * d``.
        Without a momentum, the statistic is a mean over all calls, which gives other factors.

        ``results`` has each microbatch's changes. Its new values would not do: if the main worker has
        moved its own statistics, each further step would multiply the difference.
        """
        if len(results) == 1:  # as in most local steps, which then need nothing from the device
            pairs = zip(self._before, results[0], strict=True)
            return [old + change.to(old.device) for old, change in pairs]
        *before, counts = (vector.cpu() for vector in self._before)
        on_host = partial(torch.tensor, device="cpu")  # the script may have another default device
        sizes = on_host([len(tensor) for tensor in self._statistics("running_mean")])
        momenta = on_host([torch.nan if m.momentum is None else m.momentum for m in self._layers])
        uncounted = [not internals.is_batch_norm(m) for m in self._layers]
        current = before
        seen = counts
        for *changes, calls in ([vector.cpu() for vector in result] for result in results):
            decay = (1 - momenta) ** (calls + on_host(uncounted))  # InstanceNorm does not count
            total = (seen + calls).clamp(min=1)
            kept = torch.where(momenta.isnan(), seen / total, decay).repeat_interleave(sizes)
            added = torch.where(momenta.isnan(), (counts + calls) / total, 1).repeat_interleave(
                sizes
            )
            current = [
                start + kept * (now - start) + added * change
                for start, now, change in zip(before, current, changes, strict=True)
            ]
            seen = seen + calls
        return [*current, seen]
