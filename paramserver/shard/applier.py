"""The applier, which executes the numerical work of a shard, such as updates, in order.

Small jobs run on the event loop, and large jobs on a thread. Between jobs, the applier also writes the
chunks of large row updates; see `paramserver.shard.rows.partition`.
"""

from __future__ import annotations

import asyncio
import logging
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import partial
from weakref import WeakKeyDictionary

from paramserver.base import MIN_RETRY_DELAY, Clock, Notifier, SerialExecutor, precise_clock
from paramserver.config import TableSpec
from paramserver.errors import (
    BadMessage,
    ConnectionLost,
    NotReady,
    OutOfMemory,
    ParamserverError,
    Rejected,
)
from paramserver.shard.compression.slices import fits_event_loop
from paramserver.shard.jobs import Job, Runners
from paramserver.shard.rows.partition import RowPartition
from paramserver.shard.table import ShardTable, Work
from paramserver_kernels.codec import MIN_KERNEL_SIZE, REFERENCE, CodecName, CodecRunner
from paramserver_kernels.engine.interface import OptimizerBackend
from paramserver_kernels.errors import DeviceError, HostOutOfMemory, NotFinite
from paramserver_kernels.factory import open_optimizer_device
from paramserver_kernels.optimizer import OptimizerRunner, OptimizerSpec

log = logging.getLogger(__name__)


MAX_RUNNERS = 16
"""Maximum number of optimizers whose kernels and scratch memory are cached."""
MAX_INLINE_COST = 800.0
"""Maximum estimated cost, in microseconds, of a job that runs on the event loop.

A round trip to the thread takes 80 microseconds with an idle core and 500 with a shared one.
"""
MAX_DIRECT_SIZE = 1 << 17
"""The largest number of weights that every optimizer can update within `MAX_INLINE_COST`."""


@dataclass(slots=True, eq=False)
class _QueuedWork:
    work: Work
    release: Callable[[], None]
    done: asyncio.Future[None]
    job: Job | None = None
    oom_logged: bool = False


class Applier:
    """Executes a shard's work, in submission order within each table; see `Work.may_overtake`.

    One thread opens the device and runs the jobs. A small job runs inline on the event loop if its
    table has no other work in progress. A device error ends `run`, and with it the peer.

    Args:
        open_device: Opens the optimizer backend; called on the thread.

    Attributes:
        published: Notified when work completes or other state changes that requests wait for. Its
            topics are the names of tables.
        busy_seconds: The total duration of the jobs, replays and bursts' updates so far.
    """

    def __init__(self, open_device: Callable[[], OptimizerBackend]) -> None:
        self._open_device = open_device
        self._device: OptimizerBackend | None = None
        self._device_lock = threading.Lock()  # see `job_runner`
        self._codec_runner = REFERENCE
        self._compiled_codecs: dict[CodecName, asyncio.Future[None]] = {}
        self._numpy = open_optimizer_device("numpy")
        self._optimizers: dict[OptimizerSpec, OptimizerRunner] = {}  # device runners, LRU order
        self._inline_runners: dict[OptimizerSpec, OptimizerRunner] = {}  # bit-identical, in NumPy
        self._thread = SerialExecutor("applier")
        self._queue: list[_QueuedWork] = []
        self._out_of_memory: set[ShardTable] = set()  # tables waiting for a retry
        self._decoding = WeakKeyDictionary[ShardTable, asyncio.Lock]()
        self._unwritten: deque[RowPartition] = deque()
        self._wake = asyncio.Event()
        self._clock: Clock = time.perf_counter
        self.published = Notifier()
        self.busy_seconds = 0.0

    async def prepare(self) -> None:
        """Open the compute device. The optimizer kernels are compiled later, on first use."""
        loop = asyncio.get_running_loop()
        self._clock = precise_clock()
        self._device = await loop.run_in_executor(self._thread, self._open_device)
        self._codec_runner = CodecRunner(self._device.info)

    async def warm_up(self, name: str, spec: TableSpec, timeout: float) -> None:
        """Compile a table's optimizer kernels if necessary, waiting at most ``timeout`` seconds."""
        table = ShardTable(name, spec, 0)
        if any(optimizer not in self._optimizers for optimizer in table.optimizers):
            # Even an empty job gets its table's kernels compiled.
            await asyncio.wait([self.submit(Work(table, ()))], timeout=timeout)

    def submit(
        self, work: Work, release: Callable[[], None] = lambda: None
    ) -> asyncio.Future[None]:
        """Run work inline or enqueue it.

        Args:
            work: The work to execute.
            release: Called once the work no longer needs its request's buffer.

        Returns:
            A future that resolves when the result is published, or raises the work's error.
        """
        queued = _QueuedWork(work, release, asyncio.get_running_loop().create_future())
        position, is_next = self._queue_position(work)
        self._queue.insert(position, queued)
        if is_next and self._run_inline(queued):
            return queued.done
        self._wake.set()
        return queued.done

    def _queue_position(self, work: Work) -> tuple[int, bool]:
        """Return where new work belongs in the queue, and whether it is then its table's first."""
        position = len(self._queue)
        for index in reversed(range(position)):
            earlier = self._queue[index]
            if earlier.work.table is work.table:
                if earlier.job is not None or not work.may_overtake(earlier.work):
                    return position, False
                position = index
        return position, True

    @property
    def is_idle(self) -> bool:
        """True if no work is queued or running, so that no slice is in the middle of an update."""
        return not self._queue and not self._unwritten

    @property
    def writes_rows(self) -> bool:
        """True while a large update of sparse rows is still being written in the background.

        `published` is notified when the writing ends.
        """
        return bool(self._unwritten)

    def write_rows(self, partitions: Iterable[RowPartition | None]) -> None:
        """Schedule writing the large row updates that `RowPartition.defer` has left in ``partitions``.

        One chunk is written per turn of the event loop, so that other requests are served in between.
        """
        self._unwritten += [one for one in partitions if one is not None and one.unwritten]
        if self._unwritten:
            self._wake.set()

    def _write_chunk(self) -> None:
        partition = self._unwritten.popleft()
        try:
            if partition.unwritten:
                partition.write_chunk()
                self._unwritten.append(partition)
        except OutOfMemory as error:  # the next request for these rows tries again
            log.warning("%s", error)
        if not self._unwritten:
            self.published.notify()

    def run_codec[T](self, function: Callable[[CodecRunner], T]) -> asyncio.Future[T]:
        """Run an encoding or decoding function on the applier's thread, between two jobs."""
        loop = asyncio.get_running_loop()
        try:
            return loop.run_in_executor(self._thread, function, self._codec_runner)
        except RuntimeError:
            raise ConnectionLost("this shard is shutting down") from None

    def inline_codec_runner(self, name: CodecName, size: int) -> CodecRunner:
        """Return a runner with which the event loop itself may encode or decode ``size`` elements.

        The event loop must not wait for a compiler. So the first call has the codec's kernels compiled
        on the applier's thread, and NumPy computes bit-identical results meanwhile.
        """
        if size < MIN_KERNEL_SIZE:
            return REFERENCE
        if name not in self._compiled_codecs:
            self._compiled_codecs[name] = self.run_codec(lambda runner: runner.prepare(name))
        return self._codec_runner.without_waiting(name)

    def inline_codec(self, table: ShardTable, size: int) -> CodecRunner | None:
        """Return the `inline_codec_runner` for ``size`` elements of a table, if they are few enough."""
        if table.codec is None:
            return None
        runner = self.inline_codec_runner(table.codec.name, size)
        return runner if fits_event_loop(size, runner) else None

    async def run_replay[T](
        self, table: ShardTable, size: int, replay: Callable[[Runners, CodecRunner], T]
    ) -> T:
        """Run a backup's replay of updates from their gradients, and return its result.

        ``replay`` is called with the table's optimizers and the runner of codecs. If its updates have
        more than a small ``size`` of weights in all, that is on the applier's thread, between two jobs.
        """
        runners = await self._prepare(table)
        codec = self.inline_codec(table, size)
        if codec is not None and runners.keys() <= self._inline_runners.keys():
            return self._timed(replay, self._inline_runners, codec)
        return await self.run_codec(partial(self._on_device, replay, runners))

    async def decode_push[T](self, table: ShardTable, decode: Callable[[CodecRunner], T]) -> T:
        """Decode a push on the applier's thread, after the table's earlier work has finished.

        Only the encoded bytes of a push count toward the receive budget, and a top-k push can grow a
        thousandfold when it is decoded. A burst of pushes therefore has to wait in encoded form. The
        caller must submit the work for the decoded push before it awaits anything, so that the next
        push waits for that work.
        """
        async with self._decoding.setdefault(table, asyncio.Lock()):
            earlier = [queued.done for queued in self._queue if queued.work.table is table]
            if earlier:
                await asyncio.wait(earlier)
            return await self.run_codec(decode)

    def inline_runner(self, table: ShardTable, size: int) -> OptimizerRunner | None:
        """Return an optimizer that the caller may run at once on ``size`` weights, without queuing.

        The result is None if the shard has other work, or if the update is too large for the event
        loop.
        """
        if self._queue or size > MAX_DIRECT_SIZE:
            return None
        return self._inline_runners.get(table.optimizer)

    def job_runner(self, table: ShardTable) -> Callable[[Job], None] | None:
        """Return a function with which a lone peer's worker runs a table's optimizers during a burst.

        The worker calls it on its own thread and arrays, and takes turns with the applier's thread in
        using the device. The result is None if the optimizers are not compiled yet.
        """
        if any(optimizer not in self._optimizers for optimizer in table.optimizers):
            return None
        runners = {optimizer: self._optimizers[optimizer] for optimizer in table.optimizers}
        return lambda job: self._on_device(job.run, runners)

    def _on_device[T](self, function: Callable[..., T], *arguments: object) -> T:
        """Call a function that uses the device or its runners, which are not thread-safe."""
        with self._device_lock:
            if self._device is None:
                raise ConnectionLost("this shard is shutting down")
            return self._timed(function, *arguments)

    def _timed[T](self, function: Callable[..., T], *arguments: object) -> T:
        started = self._clock()
        result = function(*arguments)
        elapsed = self._clock() - started
        self.busy_seconds += elapsed
        return result

    async def run(self) -> None:
        """Execute queued work until cancelled."""
        try:
            while True:
                await self._run_next()
        finally:
            self._thread.shutdown(wait=True)
            for queued in self._queue:
                queued.release()
                if not queued.done.done():
                    queued.done.set_exception(ConnectionLost("this shard is shutting down"))
                    queued.done.exception()  # mark as retrieved: it may have no waiter
            with self._device_lock:
                device = self._device
                self._device = None
            if device is not None:
                device.close()

    async def _run_next(self) -> None:
        """Run the oldest queued work, or wait for more. Tables that wait for memory are skipped."""
        runnable = (item for item in self._queue if item.work.table not in self._out_of_memory)
        queued = next(runnable, None)
        if self._unwritten:
            self._write_chunk()
            await asyncio.sleep(0)
        elif queued is None:
            self._wake.clear()
            await self._wake.wait()
        elif self._run_inline(queued):
            await asyncio.sleep(0)  # yield to other tasks
        else:
            await self._run_in_thread(queued)

    def _run_inline(self, queued: _QueuedWork) -> bool:
        """Try to run queued work directly on the event loop, and return whether it was run.

        Work that is too large or needs the device is left for the applier's thread.
        """
        table = queued.work.table
        if self._unwritten and table.spec.rows:
            return False
        try:
            if table.stopped is not None:
                raise table.stopped.copy()
            if queued.job is None:
                queued.job = queued.work.prepare()
            job = queued.job
            if job.cost > MAX_INLINE_COST:
                return False
            for optimizer in table.optimizers:
                if optimizer not in self._inline_runners:
                    return False
            codec = self.inline_codec(table, job.decoded) if job.decoded else REFERENCE
            if codec is None:
                return False
            self._timed(job.run, self._inline_runners, codec)
        except Exception as error:
            self._complete(queued, error)
        else:
            self._complete(queued)
        return True

    async def _run_in_thread(self, queued: _QueuedWork) -> None:
        """Run a prepared job on the applier's thread."""
        loop = asyncio.get_running_loop()
        job = queued.job
        assert job is not None
        try:
            runners = await self._prepare(queued.work.table)
            run = partial(job.run, runners, self._codec_runner)
            await loop.run_in_executor(self._thread, self._on_device, run)
        except DeviceError:
            raise
        except Exception as error:
            self._complete(queued, error)
        else:
            self._complete(queued)

    async def _prepare(self, table: ShardTable) -> Runners:
        """Return the device runners of a table's optimizers, compiling them on first use."""
        loop = asyncio.get_running_loop()
        runners = {}
        for optimizer in table.optimizers:
            runner = self._optimizers.pop(optimizer, None)
            if runner is None:
                build = partial(self._on_device, self._build, optimizer)
                runner, inline = await loop.run_in_executor(self._thread, build)
                if inline is not None:
                    self._inline_runners[optimizer] = inline
            self._optimizers[optimizer] = runner  # most recently used last
            runners[optimizer] = runner
        while len(self._optimizers) > MAX_RUNNERS:
            oldest = next(iter(self._optimizers))
            del self._optimizers[oldest]
            self._inline_runners.pop(oldest, None)
        return runners

    def _build(self, optimizer: OptimizerSpec) -> tuple[OptimizerRunner, OptimizerRunner | None]:
        """Build an optimizer's device runner, and a NumPy runner if both give identical results."""
        assert self._device is not None
        try:
            runner = OptimizerRunner(self._device, optimizer)
            if not runner.reference_matches_kernel:
                return runner, None
            return runner, OptimizerRunner(self._numpy, optimizer)
        except MemoryError as error:
            raise HostOutOfMemory(
                f"out of memory while preparing optimizer {optimizer.name}"
            ) from error

    def _complete(self, queued: _QueuedWork, error: Exception | None = None) -> None:
        """Complete work and resolve its future, or schedule a retry if it is waiting for memory."""
        work = queued.work
        done = queued.done
        if work.retry_on_oom and isinstance(error, OutOfMemory | HostOutOfMemory):
            if not queued.oom_logged:
                log.warning("table %r is waiting for memory: %s", work.table.name, error)
            queued.oom_logged = True
            self._out_of_memory.add(work.table)
            asyncio.get_running_loop().call_later(MIN_RETRY_DELAY, self._retry, work.table)
            return
        self._queue.remove(queued)
        queued.release()
        failure = _finish_or_fail(queued, error)
        if work.table.spec.rows and queued.job and queued.job.cost > MAX_INLINE_COST:
            self.write_rows([slice_.rows for slice_ in work.table.slices.values()])
        if work.wakes_waiters or failure is not None:
            self.published.notify(work.table.name)
        if done.done():
            return
        if failure is None:
            done.set_result(None)
        else:
            done.set_exception(failure)
            done.exception()  # mark as retrieved: it may have no waiter

    def _retry(self, table: ShardTable) -> None:
        self._out_of_memory.discard(table)
        self._wake.set()


def _finish_or_fail(queued: _QueuedWork, error: Exception | None) -> ParamserverError | None:
    """Call `finish` on work that succeeded or `fail` on work that failed; return any error to report.

    An unexpected error may have left the table partially updated, so the table is quarantined.
    """
    work = queued.work
    job = queued.job
    try:
        if error is None and job is not None:
            work.finish(job)
            return None
        if isinstance(error, Rejected | BadMessage | NotReady | HostOutOfMemory | NotFinite):
            return work.fail(error)
    except Exception as unexpected:
        error = unexpected
    return work.table.quarantine(error)
