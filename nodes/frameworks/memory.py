"""Recognizes that a script has run out of memory, and keeps the sizes that fit.

An exception in the body of ``for x in batch:`` unwinds the script, and the loop cannot catch it. So the
loop leaves a note of what it is computing, which the worker's process reads once the script has failed.
The worker reports a `SizeLimit` to the driver, and starts its script again: with half that size or,
if its microbatches are fixed, with its partial sums on the host. A worker with local steps first moves
its copy of the weights there. The driver repeats all limits in its replies, so they outlive the
worker's process under any launcher.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from typing import NamedTuple

from nodes.frameworks.messages import SizeLimit
from paramserver.errors import ParamserverError
from paramserver.operating_system import memory_limit, peak_memory

SAVE_MEMORY = "use a smaller or quantized model, LoRA, an 8-bit optimizer or a larger device"
"""The advice where smaller microbatches would not help."""
_ALLOCATION_FAILURE = re.compile(
    r"\bout of memory"  # CUDA, HIP, MPS, XPU and XLA
    r"|OutOfMemory|OUT_OF_(DEVICE|HOST)_MEMORY|_OUT_OF_MEMORY"  # their error codes
    r"|_ALLOC(ATION)?_FAILED|StatusAllocFailed"  # cuBLAS, cuDNN, cuFFT, hipBLAS and MIOpen
    r"|DefaultCPUAllocator: (can't allocate|not enough) memory|std::bad_alloc"
    r"|Invalid buffer size: [\d.]+ [GM]i?B"  # one tensor exceeds the limit of MPS
    r"|RESOURCE_EXHAUSTED.*(alloc|memory)",  # web services use that status for quotas
    re.IGNORECASE,
)


class Shortage(NamedTuple):
    """An out-of-memory error's ``message``, and the size ``limit`` for a retry, if there is one."""

    message: str
    limit: SizeLimit | None = None


class MemoryLimits:
    """What a worker knows about the microbatches that fit in the memory of the run's workers.

    Attributes:
        found: The limits that the driver has collected. The peer's thread replaces the sequence.
        saved: The limits in the state from which this worker has started, which a resume keeps.
        diagnose: Says what follows if the current microbatch does not fit; None outside of one.
        move_base: Says what follows any lack of memory while the base of local steps is on the device.
    """

    def __init__(self) -> None:
        self.found: Sequence[SizeLimit] = ()
        self.saved: Sequence[SizeLimit] = ()
        self.diagnose: Callable[[], Shortage] | None = None
        self.move_base: Callable[[], Shortage] | None = None

    def latest(self) -> list[SizeLimit]:
        """Return the latest limit of each worker that has one."""
        return list({limit.worker: limit for limit in (*self.saved, *self.found)}.values())

    def limit_of(self, worker: str, kind: str) -> SizeLimit | None:
        """Return the limit of a worker with this ``kind`` of device, if it has run out of memory."""
        return next(
            (one for one in self.latest() if (one.worker, one.kind) == (worker, kind)), None
        )

    def max_examples(self, worker: str, kind: str, step: int) -> int | None:
        """Return the most examples that such a worker computes at a time in a step, if limited."""
        limit = self.limit_of(worker, kind)
        if limit is None or limit.examples is None:
            return None
        # A run that starts from scratch again needs two examples for its split check.
        return limit.examples if step >= limit.step else max(limit.examples, 2)

    def has_run_out(self, steps: range) -> bool:
        """Return True if a worker has run out of memory in one of these steps."""
        return any(limit.step in steps for limit in self.found)


def host_memory_use() -> float:
    """Return the largest fraction of the host's memory that this process has used."""
    return peak_memory() / memory_limit()


def find_memory_error(outermost: BaseException | None) -> BaseException | None:
    """Return the failed allocation that ``outermost`` is or has resulted from, or None.

    Most libraries raise a plain `RuntimeError`, which only its message tells from other failures.
    """
    errors = [] if outermost is None else [outermost]
    for error in errors:
        if isinstance(error, MemoryError) or type(error).__name__ == "OutOfMemoryError":
            return error
        is_foreign = not isinstance(error, ParamserverError)  # ours describe other processes
        if is_foreign and _ALLOCATION_FAILURE.search(str(error)):
            return error
        origins = [error.__cause__, error.__context__]
        if isinstance(error, BaseExceptionGroup):
            origins += error.exceptions
        errors += [origin for origin in origins if origin is not None and origin not in errors]
    return None
