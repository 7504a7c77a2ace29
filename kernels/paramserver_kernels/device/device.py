"""An open device: its programs, kernels, queues and copies, through pyopencl."""

import shutil
import warnings
import weakref
from collections.abc import Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from functools import cached_property, lru_cache
from importlib.resources import files
from typing import Any, NamedTuple

import numpy as np
import pyopencl as cl

from paramserver_kernels.device import programs
from paramserver_kernels.device.build_lock import building
from paramserver_kernels.device.discovery import found_devices, inline_device, is_inline
from paramserver_kernels.device.failures import Translating, check_ended_well, translated
from paramserver_kernels.device.memory import DeviceBuffer, DeviceMemory
from paramserver_kernels.device.target_cpu import cache_name, host_isa_level
from paramserver_kernels.engine.activations import ACTIVATIONS, LEAK
from paramserver_kernels.engine.device_info import POCL, DeviceInfo
from paramserver_kernels.engine.interface import ProgressCallback
from paramserver_kernels.errors import DeviceError, KernelError

WAKING = 15e3
"""Extra nanoseconds of each kernel on PoCL's threads, which sleep between kernels."""
MAX_INLINE = 3e5
"""Most nanoseconds of work in the calling thread, for which other Python threads wait."""
COPYING = 0.1
"""Nanoseconds to copy a byte."""

Located = tuple[Any, int]
"""A buffer and an offset in elements."""


@lru_cache
def shared_context(*devices: Any) -> Any:
    """Return this process's context of some devices, for which programs are built once."""
    return cl.Context(list(devices))


def source(*names: str) -> str:
    """Return the text of kernel sources that ship with the package, one after the other."""
    folder = files("paramserver_kernels") / "cl"
    return "\n".join((folder / name).read_text(encoding="utf-8") for name in names)


def define(values: Mapping[str, int | str]) -> str:
    """Return one `#define` line for each value, replacing earlier ones."""
    return "".join(f"#undef {name}\n#define {name} {value}\n" for name, value in values.items())


class Launch(NamedTuple):
    """A kernel with its arguments set."""

    kernel: Any
    grid: tuple[int, ...]
    group: tuple[int, ...] | None
    args: tuple[Any, ...]
    work: float


class DeviceContext:
    """A device in use: its context, in-order queues, and the host memory that its copies still need.

    One of its queues is in use at a time, so that everything runs in order. ``queue`` is the device's
    own. ``inline`` is a queue of PoCL's, or None, that runs kernels at once in the calling thread: to
    wake threads takes longer than a small step. The object belongs to one thread at a time.
    """

    def __init__(
        self,
        info: DeviceInfo,
        memory: float | None = None,
        on_progress: ProgressCallback = lambda _: None,
    ) -> None:
        """Open a device.

        Args:
            info: the device; a changed type selects the kernels for that type.
            memory: the limit of its buffers: bytes, or up to 1 a share of its memory.
            tell: called with a line about each slow step.

        Raises:
            DeviceError: the device is gone, or cannot be opened.
        """
        self.info = info
        self.on_progress = on_progress
        self._told = False
        self.lanes = 16 if info.type == "cpu" else 1
        self._copies: list[tuple[Any, Any]] = []
        self._retired: list[np.ndarray] = []
        self.last: Any = None
        """The event of the last enqueued kernel."""
        self.recorded: list[Launch] | None = None
        """The launches of the open recording, or None."""
        match = [
            device
            for found, device in found_devices()
            if (found.index, found.name, found.driver) == (info.index, info.name, info.driver)
        ]
        if not match:
            raise DeviceError(f"device {info} is gone: look at what `devices()` finds now")
        if info.type == "cpu" and info.platform == POCL and shutil.which("ld") is None:
            # PoCL ends the whole process when it cannot link, so this must be known before.
            raise DeviceError(
                f"device {info} needs the linker `ld` to build kernels: "
                "install binutils (apt install binutils)"
            )
        with self.translating("open the device"):
            self.cl_device, inline = match[0], inline_device(match[0])
            devices = [self.cl_device, *([] if inline is None else [inline])]
            # A GPU's context may fail as a whole, so there each use of the device has its own.
            self.context = shared_context(*devices) if info.type == "cpu" else cl.Context(devices)
            self.queue = cl.CommandQueue(self.context, self.cl_device)
            self.inline: Any = None
            if inline is not None:
                self.inline = cl.CommandQueue(self.context, inline)
            self.memory = DeviceMemory(info, self.context, self.cl_device, memory)
        self._gated = info.platform == POCL and info.type == "cpu" and not is_inline(match[0])
        self._here = False

    @property
    def wide(self) -> bool:
        """True if the device's compiler makes instructions of 16 floats (AVX-512)."""
        return self.width == 16

    @cached_property
    def width(self) -> int:
        """Floats in the widest instructions of the device's compiler; 1 on devices other than CPUs."""
        if self.info.type != "cpu":
            return 1
        return self.info.width or self._vector_width()

    def translating(self, doing: str) -> Translating:
        """Return a context in which pyopencl's errors become DeviceError."""
        return Translating(self.info, doing)

    def failure(self, doing: str, error: Any) -> DeviceError:
        """Return the DeviceError for one of pyopencl's errors."""
        return translated(self.info, doing, error)

    def building(self, texts: Sequence[str]) -> AbstractContextManager[None]:
        """Return a context in which one process at a time builds kernels of these texts."""
        return building(self.info, texts, self._first)

    def _first(self) -> None:
        if not self._told:
            self._told = True
            self.on_progress(f"building kernels for device {self.info}: some seconds, once")

    def build(self, text: str, values: Mapping[str, int | str]) -> Any:
        """Build a program from `text` under the shared definitions and `values`."""
        shared = {f"ACTIVATION_{entry.name.upper()}": entry.code for entry in ACTIVATIONS.values()}
        built = programs.build_once if self.info.type == "cpu" else programs.build
        # The target is a part of the text, and so of any cache's key.
        title = f"/* {cache_name(self.info.target, host_isa_level())} */\n"
        whole = title + define({"LANES": self.lanes, "LEAK": f"{LEAK}f", **shared, **values}) + text
        with self.translating("build its kernels"), warnings.catch_warnings():
            # Compilers write remarks to the log; a real fault is an error. PoCL 3.0 loses a
            # program's kernels over clang's warnings, which it gives for every float16 passed to
            # a function where the CPU has no AVX-512.
            warnings.simplefilter("ignore", cl.CompilerWarning)
            try:
                return built(self.context, self.info, whole)
            except cl.RuntimeError as error:
                # LLVM removes its temporary files when the process receives a signal to end, though
                # the process may go on in good order and still need kernels.
                if "No such file" not in str(error):
                    raise
                return built(self.context, self.info, whole)

    def _vector_width(self) -> int:
        """Ask the device's compiler for its vector width, which may be less than the CPU's.

        By its own detection PoCL 3.0 (LLVM 14) takes an AMD CPU with AVX-512 for one without, though
        its CL_DEVICE_NATIVE_VECTOR_WIDTH_FLOAT says 16. The kernel is never run.
        """
        program = self.build(source("width.cl"), {})
        with self.translating("ask for its vector width"):
            kernel = cl.Kernel(program, "width")
            info = cl.kernel_work_group_info.COMPILE_WORK_GROUP_SIZE
            group: Any = kernel.get_work_group_info(info, self.cl_device)
        return int(group[0])

    @contextmanager
    def unrecorded(self) -> Iterator[None]:
        """Enqueue the launches of the context, even inside a recording."""
        around, self.recorded = self.recorded, None
        try:
            yield
        finally:
            self.recorded = around

    def only_now(self) -> None:
        """Raise KernelError if a recording is open: the caller cannot be recorded."""
        if self.recorded is not None:
            raise KernelError(
                "copies, waits and optimizers cannot be recorded: do them around the replay"
            )

    def buffer(self, nbytes: int) -> Any:
        """Return a new buffer in the device's memory."""
        with self.translating(f"allocate {nbytes} bytes"):
            return self.memory.buffer(nbytes)

    def shared_buffer(self, nbytes: int) -> tuple[Any, np.ndarray]:
        """Return a new buffer in the host's memory, and its bytes."""
        with self.translating(f"allocate {nbytes} bytes"):
            buffer, host = self.memory.shared(nbytes)
        self._outlive(buffer, host)
        return buffer, host

    def _outlive(self, buffer: Any, host: np.ndarray) -> None:
        """Keep host memory until its users have finished, even if its buffer is dropped before.

        OpenCL does so only with its own memory.
        """
        weakref.finalize(buffer, self._retire, host).atexit = False

    def _retire(self, host: np.ndarray) -> None:
        if not self.idle:
            self._retired.append(host)

    @property
    def idle(self) -> bool:
        """True if nothing was enqueued since the last `finish`."""
        return self.last is None and not self._copies

    @contextmanager
    def on_each_queue(self) -> Iterator[Iterator[None]]:
        """Yield an iterator with a round for each queue, which enqueues and finishes there.

        PoCL compiles a kernel for each of its devices at the first launch there.
        """
        inline = self.inline

        def rounds() -> Iterator[None]:
            for queue in {id(inline): inline, id(None): None}.values():
                self.inline = queue
                yield
                self.finish()

        try:
            yield rounds()
        finally:
            self.inline = inline

    def is_small(self, work: float, kernels: int = 1) -> bool:
        """Return True if kernels finish earlier in the calling thread than in threads that must wake.

        ``work`` is about the nanoseconds that one core needs for all of them.
        """
        saved = work * (1 - 1 / self.info.compute_units)
        return self.inline is not None and work <= MAX_INLINE and saved <= kernels * WAKING

    def queue_for(self, small: bool) -> Any:
        """Return the queue for small or large work; small work follows work that is under way."""
        if small and self.inline is not None and (self._here or self.idle):
            self._here = True
            return self.inline
        if self._here:
            self._here = False
            self.inline.finish()
            if self.last is not None:
                check_ended_well(self.info, "run a kernel", [self.last])
        return self.queue

    def gate(self, queue: Any) -> Any:
        """Return an event that an idle device's first kernel must wait for; None to start at once.

        PoCL wakes its threads for every kernel, on the cores that the host needs to enqueue the next
        one. A step of small kernels is over a fifth faster if they begin when all are enqueued.
        """
        if not self._gated or queue is self.inline or not self.idle:
            return None
        return cl.UserEvent(self.context)

    def host_buffer(self, host: np.ndarray, *, writable: bool = True, kept: bool = False) -> Any:
        """Return a buffer that uses the memory of a host array in place.

        With ``kept`` the caller keeps the array until all its users have finished.
        """
        access = cl.mem_flags.READ_WRITE if writable else cl.mem_flags.READ_ONLY
        flags = access | cl.mem_flags.USE_HOST_PTR
        with self.translating("use host memory"):
            buffer = DeviceBuffer(self.context, flags, hostbuf=host)
        if not kept:
            self._outlive(buffer, host)
        return buffer

    def copy_in(self, buffer: Any, offset: int, host: np.ndarray) -> None:
        """Enqueue a copy from `host` to byte `offset` of a buffer."""
        self.only_now()
        with self.translating("copy to the device"):
            # The event is kept, because pyopencl waits for the copy when its event is dropped.
            queue = self.queue_for(self.is_small(COPYING * host.nbytes))
            event = cl.enqueue_copy(queue, buffer, host, dst_offset=offset, is_blocking=False)
        self._copies.append((event, None))

    def copy_out(self, buffer: Any, offset: int, host: np.ndarray) -> None:
        """Enqueue a copy from byte `offset` of a buffer to `host`."""
        self.only_now()
        with self.translating("copy from the device"):
            queue = self.queue_for(self.is_small(COPYING * host.nbytes))
            event = cl.enqueue_copy(queue, host, buffer, src_offset=offset, is_blocking=False)
        self._copies.append((event, None))

    def map_for_host(self, buffer: Any, size: int, *, writable: bool = True) -> Any:
        """Enqueue a map that makes a host buffer's float32 valid for the host after `finish`.

        Return the map for `unmap`; with ``writable`` the host may write to the buffer until then.
        PoCL's CPU device computes in the host's memory itself, so there this does nothing and
        returns None: a map costs 15 µs.
        """
        self.only_now()
        if self.info.platform == POCL:
            return None
        flags: Any = cl.map_flags.READ | cl.map_flags.WRITE if writable else cl.map_flags.READ
        of = np.dtype(np.float32)
        with self.translating("map host memory"):
            mapped, event = cl.enqueue_map_buffer(
                self.queue, buffer, flags, 0, (size,), of, is_blocking=False
            )
        self._copies.append((event, mapped))
        return mapped

    def unmap(self, mapped: Any) -> None:
        """Enqueue the end of a map, which gives a host buffer to the kernels; None does nothing."""
        self.only_now()
        if mapped is not None:
            with self.translating("unmap host memory"):
                mapped.base.release(self.queue)

    def finish(self) -> None:
        """Wait for everything enqueued.

        Raises:
            DeviceError: the device, the last kernel or a copy failed. A failed command fails all
                commands behind it, or the context.
        """
        self.only_now()
        events = [event for event, _ in self._copies]
        if self.last is not None:
            events.append(self.last)
        try:
            with self.translating("finish its work"):
                (self.inline if self._here else self.queue).finish()
                check_ended_well(self.info, "finish its work", events)
        finally:
            self._copies.clear()
            self._retired.clear()
            self.last = None
            self._here = False

    def close(self) -> None:
        """Finish and drop the queue and the context."""
        self.finish()
        del self.queue, self.inline, self.context, self.memory
