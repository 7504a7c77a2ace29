"""`DeviceContext`: the OpenCL context, command queues, program builds and copies of one device."""

import re
import warnings
import weakref
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from functools import cached_property, lru_cache
from importlib.resources import files
from typing import Any, NamedTuple

import numpy as np
import pyopencl as cl

from paramserver_kernels.device import programs, transfer_queue
from paramserver_kernels.device.build_lock import build_lock
from paramserver_kernels.device.discovery import enumerate_devices, inline_device, is_inline
from paramserver_kernels.device.error_translation import (
    ErrorTranslator,
    check_events,
)
from paramserver_kernels.device.memory import DeviceBuffer, DeviceMemory
from paramserver_kernels.device.target_cpu import cache_name, host_isa_level
from paramserver_kernels.engine.activations import ACTIVATIONS, LEAKY_RELU_SLOPE
from paramserver_kernels.engine.device_info import POCL, DeviceInfo
from paramserver_kernels.engine.interface import ProgressCallback
from paramserver_kernels.errors import DeviceError, KernelError

THREAD_WAKE_NS = 15e3
"""Nanoseconds of overhead per kernel to wake PoCL's worker threads, which sleep between kernels."""
MAX_INLINE_NS = 1e7
"""The most work, in nanoseconds, that may run in the calling thread.

Such work may block other Python threads. The limit matters only on a device with one core. With more
cores, PoCL's worker threads are already the faster choice for much less work.
"""
COPY_NS_PER_BYTE = 0.1
"""Estimated nanoseconds to copy one byte."""

BufferRef = tuple[Any, int]
"""An OpenCL buffer and an offset into it, in elements."""

_WRITABLE_HOST_MEMORY = cl.mem_flags.READ_WRITE | cl.mem_flags.USE_HOST_PTR
_READABLE_HOST_MEMORY = cl.mem_flags.READ_ONLY | cl.mem_flags.USE_HOST_PTR
_VIEW = re.compile(r"\bVIEW (\w+) \*(\w+)")
_KERNEL_HEAD = re.compile(r"\([^()]*\bVIEW\b[^()]*\)[\s\\]*\{")
"""A parameter list that has a view, up to the brace that opens the kernel's body."""


@lru_cache
def shared_context(*devices: Any) -> Any:
    """Return the process-wide OpenCL context for `devices`, so that programs are built only once."""
    return cl.Context(list(devices))


def source(*names: str) -> str:
    """Return the named files of `paramserver_kernels/cl`, concatenated, with their views expanded."""
    directory = files("paramserver_kernels") / "cl"
    text = "\n".join((directory / name).read_text(encoding="utf-8") for name in names)
    return _KERNEL_HEAD.sub(_expand_views, text)


def _expand_views(head: re.Match[str]) -> str:
    """Turn each `VIEW` parameter of a kernel into the two arguments of a `BufferRef`.

    OpenCL 1.2 cannot pass a pointer into the middle of a buffer, so the kernel has to add the offset.
    As in pyopencl's `ElementwiseKernel`, that code is generated, and cannot be forgotten::

        (const VIEW float *x, int n) {
        (const __global float *x, ulong x_offset, int n) { x += x_offset;

    Line numbers do not change. This runs before the preprocessor, so a macro cannot supply a view to a
    kernel outside of it. Such a `VIEW` stays in the source, and fails to compile.
    """
    declarations = _VIEW.sub(r"__global \1 *\2, ulong \2_offset", head[0])
    additions = (f" {name} += {name}_offset;" for _, name in _VIEW.findall(head[0]))
    return declarations + "".join(additions)


def define(values: Mapping[str, int | str]) -> str:
    """Return a `#define` line for each value, overriding any earlier definition."""
    return "".join(f"#undef {name}\n#define {name} {value}\n" for name, value in values.items())


class KernelLaunch(NamedTuple):
    """A recorded kernel launch with its arguments already set."""

    kernel: Any
    grid: tuple[int, ...]
    group: tuple[int, ...]
    args: tuple[Any, ...]
    work: float


class DeviceContext:
    """An open device: its OpenCL context, in-order command queues and in-flight copies.

    A PoCL device has two queues. The regular queue runs kernels on PoCL's worker threads, and the
    inline queue runs them in the calling thread. Only one queue is active at a time, so all work runs
    in the order in which it was enqueued. A device with its own memory also has a `TransferQueue` for
    large copies, which keeps that order too. This class is not thread-safe.

    Args:
        info: The device; its `type` decides whether the CPU or the GPU kernels are used.
        memory: Limit on allocations: bytes, or a fraction of device memory if at most 1.
        on_progress: Called with a message about each slow step.

    Attributes:
        queue: The device's regular command queue.
        inline: A PoCL queue that runs kernels synchronously in the calling thread, or None. For
            small kernels that is faster than waking the worker threads.
        computes_in_place: True if kernels use the host's memory directly, so that it needs no mapping.
        last_event: The event of the most recently enqueued kernel.
        recorded: The launches of the active recording, or None.

    Raises:
        DeviceError: The device is no longer available or cannot be opened.
    """

    def __init__(
        self,
        info: DeviceInfo,
        memory: float | None = None,
        on_progress: ProgressCallback = lambda _: None,
    ) -> None:
        self.info = info
        self.on_progress = on_progress
        self._build_reported = False
        self.lanes = 16 if info.type == "cpu" else 1
        self._copies: list[tuple[Any, Any]] = []
        self._transfers: transfer_queue.TransferQueue | None = None
        self._retired: list[np.ndarray] = []
        self.last_event: Any = None
        self.recorded: list[KernelLaunch] | None = None
        match = [
            device
            for candidate, device in enumerate_devices()
            if (candidate.index, candidate.name, candidate.driver)
            == (info.index, info.name, info.driver)
        ]
        if not match:
            raise DeviceError(f"device {info} is no longer available: run `paramserver doctor`")
        with self.translate_errors("open the device"):
            self.cl_device = match[0]
            inline = inline_device(match[0])
            devices = [self.cl_device, *([] if inline is None else [inline])]
            # An error can invalidate a whole GPU context, so GPU contexts are not shared.
            self.context = shared_context(*devices) if info.type == "cpu" else cl.Context(devices)
            self.queue = cl.CommandQueue(self.context, self.cl_device)
            self.inline: Any = None
            if inline is not None:
                self.inline = cl.CommandQueue(self.context, inline)
            self.memory = DeviceMemory(info, self.context, self.cl_device, memory)
        self._gated = info.platform == POCL and info.type == "cpu" and not is_inline(match[0])
        self._inline_active = False
        self.computes_in_place = info.platform == POCL

    @property
    def has_avx512(self) -> bool:
        """True if the device's compiler emits 16-float vector instructions (AVX-512)."""
        return self.width == 16

    @cached_property
    def width(self) -> int:
        """The SIMD width of the device's compiler, in floats. It is 1 on devices other than CPUs."""
        if self.info.type != "cpu":
            return 1
        return self.info.width or self._vector_width()

    def translate_errors(self, action: str) -> ErrorTranslator:
        """Return a context manager that converts pyopencl errors to DeviceError."""
        return ErrorTranslator(self.info, action)

    def build_lock(self, texts: Sequence[str]) -> AbstractContextManager[None]:
        """Return a context manager that lets one process at a time compile these sources."""
        return build_lock(self.info, texts, self._report_build)

    def _report_build(self) -> None:
        if not self._build_reported:
            self._build_reported = True
            self.on_progress(f"compiling kernels for device {self.info.index} (first use only)")

    def build(self, text: str) -> Any:
        """Compile the source `text` with the common macros defined."""
        shared = {f"ACTIVATION_{entry.name.upper()}": entry.code for entry in ACTIVATIONS.values()}
        build = programs.build_cached if self.info.type == "cpu" else programs.build
        # Putting the target CPU in the source makes it part of every cache key.
        title = f"/* {cache_name(self.info.target, host_isa_level())} */\n"
        constants = {"LANES": str(self.lanes), "LEAKY_RELU_SLOPE": f"{LEAKY_RELU_SLOPE}f"}
        full_source = title + define({**constants, **shared}) + text
        with self.translate_errors("compile kernels"), warnings.catch_warnings():
            # Build logs contain harmless remarks; real failures raise. Warnings are also disabled
            # with -w: PoCL 3 loses a program's kernels if clang warns, which it does for every
            # float16 argument on a CPU without AVX-512.
            warnings.simplefilter("ignore", cl.CompilerWarning)
            try:
                return build(self.context, self.info, full_source)
            except cl.RuntimeError as error:
                # LLVM deletes its temporary files on a termination signal, but the process may
                # still need kernels during its graceful shutdown. Retry once.
                if "No such file" not in str(error):
                    raise
                return build(self.context, self.info, full_source)

    def _vector_width(self) -> int:
        """Query the compiler's SIMD width, which may be narrower than the CPU's.

        PoCL 3.0 (LLVM 14) does not detect AVX-512 on AMD CPUs, although it reports 16 for
        CL_DEVICE_NATIVE_VECTOR_WIDTH_FLOAT. The query kernel is compiled but never run.
        """
        program = self.build(source("vector_width.cl"))
        with self.translate_errors("query the vector width"):
            kernel = cl.Kernel(program, "width")
            info = cl.kernel_work_group_info.COMPILE_WORK_GROUP_SIZE
            group: Any = kernel.get_work_group_info(info, self.cl_device)
        return int(group[0])

    @contextmanager
    def recording_paused(self) -> Iterator[None]:
        """Suspend any recording, so that kernels launched in the `with` block are enqueued at once."""
        recorded_before = self.recorded
        self.recorded = None
        try:
            yield
        finally:
            self.recorded = recorded_before

    def check_not_recording(self) -> None:
        """Raise KernelError if a recording is active.

        Operations that cannot be recorded, such as copies and waits, call this method first.
        """
        if self.recorded is not None:
            raise KernelError(
                "copies, waits and optimizers cannot be recorded: call them outside the recording"
            )

    def buffer(self, nbytes: int) -> Any:
        """Allocate a buffer in device memory."""
        with self.translate_errors(f"allocate {nbytes} bytes"):
            return self.memory.buffer(nbytes)

    def shared_buffer(self, nbytes: int) -> tuple[Any, np.ndarray]:
        """Allocate a buffer in host memory, and return it with a NumPy view of its bytes."""
        with self.translate_errors(f"allocate {nbytes} bytes"):
            buffer, host = self.memory.shared(nbytes)
        self._keep_alive(buffer, host)
        return buffer, host

    def _keep_alive(self, buffer: Any, host: np.ndarray) -> None:
        """Keep `host` alive until enqueued commands finish, even if `buffer` is released earlier.

        OpenCL guarantees this only for memory that it allocated itself.
        """
        weakref.finalize(buffer, self._retire, host).atexit = False

    def _retire(self, host: np.ndarray) -> None:
        if not self.idle:
            self._retired.append(host)

    @property
    def idle(self) -> bool:
        """True if nothing was enqueued since the last `finish`."""
        is_copying = self._copies or (self._transfers is not None and not self._transfers.idle)
        return self.last_event is None and not is_copying

    def warm_up(self, launch: Callable[[], None]) -> None:
        """Call `launch` once for each of the device's queues, and wait for it, even in a recording.

        PoCL compiles a kernel separately for each queue's device when the kernel is first launched
        there, so warming up a kernel takes one launch per queue.
        """
        inline = self.inline
        try:
            with self.recording_paused():
                for queue in (None,) if inline is None else (inline, None):
                    self.inline = queue
                    launch()
                    self.finish()
        finally:
            self.inline = inline

    def should_run_inline(self, work: float, kernels: int = 1) -> bool:
        """Return True if running in the calling thread is faster than waking the worker threads.

        `work` is the estimated single-core time in nanoseconds for all `kernels` launches.
        """
        saved = work * (1 - 1 / self.info.compute_units)
        return (
            self.inline is not None and work <= MAX_INLINE_NS and saved <= kernels * THREAD_WAKE_NS
        )

    def queue_for(self, small: bool) -> Any:
        """Return the command queue for the next command.

        If `small` is True, this is the inline queue, unless the regular queue may still have unfinished
        work. Before switching back to the regular queue, this method waits for the inline queue, so
        that commands stay in order.
        """
        if small and self.inline is not None and (self._inline_active or self.idle):
            self._inline_active = True
            return self.inline
        if self._inline_active:
            self._inline_active = False
            self.inline.finish()
            if self.last_event is not None:
                check_events(self.info, "run a kernel", [self.last_event])
        return self.queue

    def gate(self, queue: Any) -> Any:
        """Return a user event that holds back an idle device's first kernel, or None if not needed.

        PoCL wakes its threads for every kernel, and they compete with the host thread that enqueues the
        next kernel. A sequence of small kernels is over 20% faster if all are enqueued first.
        """
        if not self._gated or queue is self.inline or not self.idle:
            return None
        return cl.UserEvent(self.context)

    def host_buffer(
        self, host: np.ndarray, *, writable: bool = True, caller_owned: bool = False
    ) -> Any:
        """Wrap a host array in a zero-copy buffer (CL_MEM_USE_HOST_PTR).

        With `caller_owned`, the caller keeps the array alive until all commands that use it finish.
        """
        flags = _WRITABLE_HOST_MEMORY if writable else _READABLE_HOST_MEMORY
        with self.translate_errors("use host memory"):
            buffer = DeviceBuffer(self.context, flags, hostbuf=host)
        if not caller_owned:
            self._keep_alive(buffer, host)
        return buffer

    def host_buffers(
        self, arrays: Sequence[np.ndarray | None], *, writable: bool
    ) -> list[BufferRef | None]:
        """Wrap those of `arrays` that are not None like `host_buffer`, with `caller_owned`."""
        flags = _WRITABLE_HOST_MEMORY if writable else _READABLE_HOST_MEMORY
        context = self.context
        with self.translate_errors("use host memory"):
            return [None if a is None else (cl.Buffer(context, flags, 0, a), 0) for a in arrays]

    def _transfers_for(self, host: np.ndarray) -> transfer_queue.TransferQueue | None:
        """Return the transfer queue with which to copy `host`, or None to use the compute queue.

        Only large copies to or from a GPU's own memory use that queue. It is opened on first use.
        """
        info = self.info
        if info.is_host or not info.dedicated_memory or host.nbytes < transfer_queue.MIN_BYTES:
            return None
        compute = self.queue_for(small=False)
        if self._transfers is None:
            self._transfers = transfer_queue.TransferQueue(info, compute)
        return self._transfers

    def copy_in(self, buffer: Any, offset: int, host: np.ndarray) -> None:
        """Enqueue a copy from `host` to byte `offset` of a buffer."""
        self.check_not_recording()
        with self.translate_errors("copy to the device"):
            transfers = self._transfers_for(host)
            if transfers is not None:
                transfers.upload(buffer, offset, host)
                return
            # Keep the event: pyopencl blocks on the copy when its event is garbage collected.
            queue = self.queue_for(self.should_run_inline(COPY_NS_PER_BYTE * host.nbytes))
            event = cl.enqueue_copy(queue, buffer, host, dst_offset=offset, is_blocking=False)
        self._copies.append((event, None))

    def copy_out(self, buffer: Any, offset: int, host: np.ndarray) -> None:
        """Enqueue a copy from byte `offset` of a buffer to `host`."""
        self.check_not_recording()
        with self.translate_errors("copy from the device"):
            transfers = self._transfers_for(host)
            if transfers is not None:
                transfers.download(buffer, offset, host)
                return
            queue = self.queue_for(self.should_run_inline(COPY_NS_PER_BYTE * host.nbytes))
            event = cl.enqueue_copy(queue, host, buffer, src_offset=offset, is_blocking=False)
        self._copies.append((event, None))

    def map_for_host(self, buffer: Any, size: int, *, writable: bool = True) -> Any:
        """Enqueue a command that maps a host-backed buffer, so that the host can access it.

        The host may read the first `size` float32 values after the next `finish`. If `writable` is
        True, it may also write to them until it calls `unmap`.

        Returns:
            The mapping to pass to `unmap`, or None if the device `computes_in_place`. The command,
            which takes 15 µs, is then skipped.
        """
        self.check_not_recording()
        if self.computes_in_place:
            return None
        flags: Any = cl.map_flags.READ | cl.map_flags.WRITE if writable else cl.map_flags.READ
        dtype = np.dtype(np.float32)
        with self.translate_errors("map host memory"):
            mapped, event = cl.enqueue_map_buffer(
                self.queue, buffer, flags, 0, (size,), dtype, is_blocking=False
            )
        self._copies.append((event, mapped))
        return mapped

    def unmap(self, mapped: Any) -> None:
        """Enqueue a command that hands a mapped buffer back to the device.

        `mapped` is the result of `map_for_host`. If it is None, this method does nothing.
        """
        self.check_not_recording()
        if mapped is not None:
            with self.translate_errors("unmap host memory"):
                mapped.base.release(self.queue)

    def finish_copies(self) -> None:
        """Block until all enqueued copies have finished, but not the kernels enqueued after them."""
        self.check_not_recording()
        with self.translate_errors("finish a copy"):
            if self._transfers is not None:
                self._transfers.wait()
            for event, _ in self._copies:
                event.wait()
            check_events(self.info, "finish a copy", (event for event, _ in self._copies))

    def finish(self) -> None:
        """Block until all enqueued commands have finished.

        Raises:
            DeviceError: The device, the last kernel or a copy failed. Earlier kernels need no check,
                because a failed command fails all later commands or the whole context.
        """
        self.check_not_recording()
        events = [event for event, _ in self._copies]
        if self.last_event is not None:
            events.append(self.last_event)
        try:
            with self.translate_errors("finish queued commands"):
                if self._transfers is not None:
                    self._transfers.wait()
                (self.inline if self._inline_active else self.queue).finish()
                check_events(self.info, "finish queued commands", events)
        finally:
            self._copies.clear()
            self._retired.clear()
            self.last_event = None
            self._inline_active = False

    def close(self) -> None:
        """Wait for enqueued commands, then release the queues and the context."""
        self.finish()
        self._transfers = None
        del self.queue, self.inline, self.context, self.memory
