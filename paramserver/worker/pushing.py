"""Sends the gradients of an SSP or ASP worker."""

from __future__ import annotations

import asyncio
from typing import NamedTuple

from paramserver.base import Floats, Span
from paramserver.client import PushResult
from paramserver.config import Rows
from paramserver.errors import DeadlineExceeded, NonFinite
from paramserver.scheduler.messages import RangeDone, TrainRange
from paramserver.shard import EncodedGradient
from paramserver.training import StepResult
from paramserver.worker.stale_rate import StaleRate
from paramserver.worker.trainer import Trainer


class PreparedPush(NamedTuple):
    """A push that is ready to be sent.

    ``values`` is the dense update, float32 [size] or compressed, and ``rows`` has the gradients of the
    sparse tables. ``versions`` are the slice versions of the weights that both were computed from.
    """

    result: StepResult
    values: Floats | EncodedGradient
    versions: list[int]
    rows: Rows = ()


class PushingTrainer(Trainer):
    """The part of `StaleGradientTrainer` that sends gradients, which the shards apply as they arrive.

    Attributes:
        is_pushing: True while a push is in flight.
        is_leaving: True once the worker has been asked to leave.
        stale_rate: Chooses the learning rate of each push.
    """

    def __post_init__(self) -> None:
        self.is_pushing = False
        self.is_leaving = False
        self.stale_rate = StaleRate(self.spec.optimizer)
        self._push_timeout: asyncio.Timeout | None = None

    def leave(self) -> None:
        """Make the loop return after the push in progress, or after the next push if there is none."""
        self.is_leaving = True
        if self._push_timeout is not None:
            now = asyncio.get_running_loop().time()
            self._push_timeout.reschedule(now + self.spec.timeout)

    async def prepare_push(
        self, result: StepResult, update: Floats, rows: Rows = ()
    ) -> PreparedPush:
        """Compress an ``update``, float32 [size], if the run asks for that."""
        values: Floats | EncodedGradient = update
        if self.spec.table.compression is not None and result.finite:
            with self.stopwatch.measure("network"):
                values = await self.thread.run(self.table.encode, update)
        return PreparedPush(result, values, self.prefetcher.front.versions.copy(), rows)

    async def push(self, work: TrainRange, span: Span, update: PreparedPush) -> bool:
        """Push an update and add it to the pending report; return False if it was refused.

        Args:
            work: The assignment.
            span: The positions of its examples that the update was computed from.
            update: The update.
        """
        reporter = self.reporter
        self.is_pushing = True
        try:
            with self.stopwatch.measure("network"):
                outcome = await self._send(update, len(span), work)
        except NonFinite as error:
            reporter.pending.count_pushes(refused=1)
            reporter.pending.non_finite_error = str(error)
            return False
        except BaseException:
            reporter.pending.repeated += len(span)  # the push may have reached some primaries
            raise
        finally:
            self.is_pushing = False
        result = update.result
        reporter.pending.pushed(outcome)
        reporter.pending.range_done(
            RangeDone(work.assignment, span.stop, result.examples, dict(result.sums)),
            self.table.router.entry.chain_version,
        )
        return True

    async def _send(self, update: PreparedPush, examples: int, work: TrainRange) -> PushResult:
        """Send a push, retrying for ``recovery_timeout`` seconds.

        Giving up while the update is still replicating over a slow link would train its examples
        twice. A worker that is leaving waits for only one request timeout.
        """
        try:
            async with asyncio.timeout(None) as self._push_timeout:
                return await self.table.push_checked(
                    update.values,
                    scale=1.0 / examples,
                    computed_from=update.versions,
                    rows=update.rows,
                    learning_rate=self.stale_rate.rate(work, min(update.versions)),
                    workers=work.workers,
                    timeout=self.spec.timeout if self.is_leaving else self.spec.recovery_timeout,
                )
        except TimeoutError:
            raise DeadlineExceeded("a push timed out while this worker was leaving") from None
        finally:
            self._push_timeout = None
