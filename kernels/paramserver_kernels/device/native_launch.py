"""Enqueues kernels through ctypes, which releases the GIL during the call, whereas pyopencl holds it.

That matters wherever a driver works inside the call. Some drivers compile a kernel in its first launch,
for many seconds, which would stop the peer's heartbeats. PoCL's inline queue runs the whole kernel
there, so the event loop and the thread that reads examples could never work beside a small model.
"""

import ctypes
from collections.abc import Sequence
from typing import Any

import pyopencl as cl

from paramserver_kernels.device.device import KernelLaunch

# Symbols are also looked up in the extension's dependencies, such as the ICD loader.
_ENQUEUE = getattr(ctypes.CDLL(cl._cl.__file__), "clEnqueueNDRangeKernel", None)


class NativeLaunches:
    """Launches that can be enqueued repeatedly without the GIL. This class is not thread-safe.

    Args:
        queue: An in-order command queue.
        launches: The launches, whose kernels have their arguments set.
    """

    def __init__(self, queue: Any, launches: Sequence[KernelLaunch]) -> None:
        self._queue = queue
        self._launches = launches
        self._event = ctypes.c_void_p()
        self._arguments = []
        for launch in launches:
            sizes = ctypes.c_size_t * len(launch.grid)
            handles = ctypes.c_void_p(queue.int_ptr), ctypes.c_void_p(launch.kernel.int_ptr)
            shape = len(launch.grid), None, sizes(*launch.grid), sizes(*launch.group)
            event = ctypes.byref(self._event) if launch is launches[-1] else None
            self._arguments.append((*handles, *shape, 0, None, event))

    def enqueue(self) -> Any:
        """Enqueue all launches, of which there must be at least one, and return the last one's event.

        Raises:
            pyopencl.Error: The driver has refused a launch.
        """
        for index, arguments in enumerate(self._arguments):
            if _ENQUEUE is None or _ENQUEUE(*arguments) != 0:
                return self._enqueue_with_gil(self._launches[index:])
        assert self._event.value is not None
        return cl.Event.from_int_ptr(self._event.value, retain=False)

    def _enqueue_with_gil(self, launches: Sequence[KernelLaunch]) -> Any:
        """Fall back to pyopencl, which also turns a driver's refusal into a proper error."""
        for launch in launches:
            event = cl.enqueue_nd_range_kernel(
                self._queue, launch.kernel, launch.grid, launch.group
            )
        return event
