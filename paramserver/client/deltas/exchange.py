"""Exchanges a worker's deltas for the other workers' progress, while the worker trains on.

An *exchange* pushes the delta of one *fragment* of the model, with one request to each of its shards.
Their replies carry the fragment's new weights, the *news*. A *cycle* has one exchange for each
fragment. The worker keeps `DeltaExchange.base`, which is the shards' weights as it last got them, so
its delta is ``weights - base``.

The invariant is that each local step is pushed exactly once. The pulled weights lack the steps that the
worker took during the exchange, so overwriting its own weights would lose those steps. The worker
therefore remembers the weights that it has sent, and rebases its later steps onto the pulled ones:

    weights = base + (weights - sent)

For example, a weight is 10 on the shards. One of two workers trains it to 8, and pushes -2, of which
the shards add half. The other worker adds -1.5, so the pull returns 7.5. Meanwhile the first worker has
trained on to 7. It continues from 7.5 + (7 - 8) = 6.5, and its next delta contains the -1.

In this form, a weight that the worker does not train always equals its base, bit for bit. Its delta is
exactly zero, so a frozen weight never changes on the shards.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from paramserver.base import Floats, Span, aligned, precise_clock
from paramserver.client.deltas.drift import Distances
from paramserver.client.pushes import News
from paramserver.client.results import PulledTable, PushResult
from paramserver.client.retry import Deadline
from paramserver.config import TableSpec
from paramserver.errors import DeadlineExceeded
from paramserver.shard import EncodedGradient, ErrorFeedback, SliceCodec, fits_event_loop
from paramserver.shard.messages import CountUnloaded
from paramserver_kernels.codec import CodecRunner
from paramserver_kernels.engine.magnitude import euclidean_norm, is_finite

if TYPE_CHECKING:
    from paramserver.client.table import TableClient


class Fragment(NamedTuple):
    """Adjacent slices of a table, whose deltas are exchanged together.

    Attributes:
        slices: The indices of the slices.
        span: Their elements.
        trainable: The trainable weights among those.
        state: The non-trainable state among those.
    """

    slices: range
    span: slice
    trainable: slice
    state: slice

    @classmethod
    def split(cls, spec: TableSpec, count: int) -> list[Fragment]:
        """Divide a table into ``count`` fragments, or into its slices if they are fewer."""
        fragments = []
        for part in Span(0, spec.slices).split(min(count, spec.slices)):
            start = spec.bounds[part.start]
            stop = spec.bounds[part.stop]
            middle = min(max(spec.size - spec.state, start), stop)
            spans = slice(start, stop), slice(start, middle), slice(middle, stop)
            fragments.append(cls(range(part.start, part.stop), *spans))
        return fragments


class PreparedDelta(NamedTuple):
    """A fragment's delta, ready to be pushed.

    Attributes:
        fragment: The fragment.
        values: The compressed delta, or float32 [size] of which only the fragment counts.
        norm: The norm of its trainable part. It is NaN if the delta contains NaN or infinity, and
            must not be pushed.
    """

    fragment: Fragment
    values: Floats | EncodedGradient
    norm: float


class DeltaExchange:
    """One worker's copy of the shards' weights, and the steps of an exchange.

    First `pull` the whole table, and start training from `base`. For each exchange, copy a fragment of
    the trained weights to `sent`, and call `prepare`, `push` and `rebase` in this order. The
    first and the last of these block, and may run on any thread. The exchanges of different fragments
    may overlap. After an error, discard the object.

    Args:
        table: The worker's handle.
        runner: Runs the table's codec, which is used only if a replica is on another host. With None,
            nothing is compressed.

    Attributes:
        whole: The fragment that covers the whole table.
        base: The shards' weights as of each fragment's last pull.
        sent: The worker's weights as of each fragment's last push, float32 [size].
    """

    def __init__(self, table: TableClient, runner: CodecRunner | None) -> None:
        spec = table.router.entry.spec
        self._table = table
        self._feedback: ErrorFeedback | None = None
        if spec.compression is not None and runner is not None:
            self._feedback = ErrorFeedback(SliceCodec(spec), runner)
        self._compresses = False
        self._delta = aligned(spec.size)
        self._prepared: dict[range, tuple[float, float]] = {}  # `Distances.moved` and `weights`
        (self.whole,) = Fragment.split(spec, 1)
        self.base = PulledTable(spec)
        self.sent = aligned(spec.size)

    def is_unmeasured(self, fragment: Fragment) -> bool:
        """Return True if a fragment's delta was prepared, and `measure` has not been called since."""
        return fragment.slices in self._prepared

    def prepares_quickly(self, fragment: Fragment) -> bool:
        """Return True if the event loop itself may call `prepare`, which saves a switch of threads."""
        size = fragment.span.stop - fragment.span.start
        if self._feedback is None or not self._compresses:
            return fits_event_loop(size)
        return self._feedback.fits_event_loop(size)

    def prepare(self, fragment: Fragment) -> PreparedDelta:
        """Compute and compress a fragment's delta."""
        _, _, trainable, state = fragment
        delta = self._delta
        delta[state] = self.sent[state]  # the shards average the state itself
        with np.errstate(all="ignore"):
            np.subtract(self.sent[trainable], self.base.weights[trainable], out=delta[trainable])
        norm = euclidean_norm(delta[trainable]) if is_finite(delta[state]) else np.nan
        # Frozen weights must not count in the norm against which the drift is measured.
        trained = self.base.weights[trainable] * (delta[trainable] != 0)
        self._prepared[fragment.slices] = norm, euclidean_norm(trained)
        if self._feedback is None or not self._compresses or np.isnan(norm):
            return PreparedDelta(fragment, delta, norm)
        return PreparedDelta(fragment, self._feedback.encode(delta, fragment.slices), norm)

    async def push(
        self,
        delta: PreparedDelta,
        timeout: float,
        *,
        workers: int = 0,
        length: int = 1,
        wants_news: bool = True,
    ) -> PushResult:
        """Push a delta, and update its fragment of `base` if the worker ``wants_news``.

        `TableClient.push_checked` describes the other arguments and the errors.
        """
        slices = delta.fragment.slices
        shadows = self._table.shadows if self._decide_compression() else None
        news = News(self.base, shadows, set(slices)) if wants_news else None
        result = await self._table.push_checked(
            delta.values,
            is_delta=True,
            workers=workers,
            length=length,
            computed_from=self.base.versions.copy(),
            timeout=timeout,
            slices=slices,
            news=news,
        )
        if news is not None and news.missing:
            await self.pull(timeout, slices=sorted(news.missing))
        return result

    async def pull(
        self, timeout: float, *, slices: Sequence[int] | None = None, exact: bool = False
    ) -> None:
        """Update `base`, or some ``slices`` of it, without compression if ``exact`` is True.

        Raises:
            DeadlineExceeded: The weights were not ready within ``timeout`` seconds.
        """
        table = self._table
        base = self.base
        approximate = self._decide_compression() and not exact
        if not await table.pull_into(
            base, step=None, timeout=timeout, slices=slices, approximate=approximate
        ):
            raise DeadlineExceeded(f"after {timeout:g} s table {table.name!r} {base.not_ready}")

    async def probe(self, timeout: float) -> float:
        """Return the seconds that the tiniest exchange would take with the farthest shard."""
        now = precise_clock()
        started = now()
        name = self._table.name
        router = self._table.router
        no_body = [memoryview(b"")]  # selects the connection that the exchanges use
        await router.send_to_all(
            lambda call: call.request(CountUnloaded(name, call.group.refs), no_body),
            Deadline(timeout),
        )
        return (now() - started) * router.entry.replicas  # each backup adds a round trip

    def _decide_compression(self) -> bool:
        """Return True if pushes and pulls are compressed from now on. The slices may have moved."""
        self._compresses = self._feedback is not None and self._table.has_remote_replica
        return self._compresses

    def measure(self, fragment: Fragment) -> Distances:
        """Return how far the worker was from the others, after a fragment's news have arrived."""
        norms = self._prepared.pop(fragment.slices)
        span = fragment.trainable
        with np.errstate(all="ignore"):
            apart = np.subtract(self.base.weights[span], self.sent[span], out=self._delta[span])
        part = apart.size / max(self.whole.trainable.stop, 1)
        return Distances(euclidean_norm(apart), *norms, part)

    def rebase(self, fragment: Fragment, weights: Floats) -> Distances:
        """Rebase a fragment of the worker's ``weights``, float32 [size], onto the pulled ones.

        The result is that of `measure`.
        """
        _, span, _, state = fragment
        pulled = self.base.weights
        # The state stays between two valid values, so that a variance cannot become negative.
        low = np.minimum(weights[state], pulled[state])
        high = np.maximum(weights[state], pulled[state])
        with np.errstate(all="ignore"):
            weights[span] -= self.sent[span]
            weights[span] += pulled[span]
        np.clip(weights[state], low, high, out=weights[state])
        return self.measure(fragment)
