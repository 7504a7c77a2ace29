"""Large copies between the host and a device that has its own memory.

A GPU's copy engine works beside its kernels only if the copy is on another command queue, and if the
host memory is pinned (page-locked). The callers' arrays are pageable, so a copy is cut into chunks, and
each chunk takes the next slot of a ring. A slot has pinned host memory and a buffer on the device:

```
caller's array <--host--> pinned memory <--transfer queue--> buffer <--compute queue--> device array
```

The detour through the slot's buffer is a copy within the device, which is far faster than the bus. It
is needed because the result is undefined if one queue modifies a buffer while another queue uses it,
even in another range (OpenCL 1.2, appendix A.1). The weights of all layers are one buffer, for example,
and the first layer runs while the second one's weights arrive. Only the compute queue touches that
buffer, so copies and kernels also take effect in the order in which they were enqueued.

A slot's buffer passes from one queue to the other as the same appendix requires: the second command
waits for the event of the first, and the first command's queue is flushed. Without the flush, a driver
may never submit the first command. The host reuses a slot only after both commands have finished.
"""

import itertools
from collections import deque
from collections.abc import Iterator
from typing import Any, NamedTuple

import numpy as np
import pyopencl as cl

from paramserver_kernels.device.error_translation import check_events
from paramserver_kernels.engine.device_info import DeviceInfo

MIN_BYTES = 64 << 10
"""The smallest copy, in bytes, that uses the transfer queue.

Such a copy takes two commands. A smaller one is a single command on the compute queue.
"""
CHUNK_BYTES = 2 << 20
"""The size of a slot, which is a staging buffer for one chunk of a copy."""
SLOTS = 16
"""The number of slots, which limits how many chunks can be in transit while kernels run."""


class _Chunk(NamedTuple):
    """A part of a copy that has been enqueued, and may not have finished yet.

    It holds the events of its two commands, its pinned host memory and, for a download, the array that
    finally receives the bytes.
    """

    events: tuple[Any, Any]
    pinned: np.ndarray
    destination: np.ndarray | None


class TransferQueue:
    """Copies arrays through pinned memory, on a command queue of its own.

    A copy blocks only while all slots are in use. The methods raise pyopencl's errors.

    Args:
        info: The device.
        compute: The in-order queue that runs the device's kernels.
    """

    def __init__(self, info: DeviceInfo, compute: Any) -> None:
        self._info = info
        self._compute = compute
        context = compute.context
        flags = cl.mem_flags
        size = SLOTS * CHUNK_BYTES
        self.queue = cl.CommandQueue(context, compute.device)
        # OpenCL has no call that pins memory. Drivers pin a buffer with this flag, and recognize the
        # addresses of its mapping in copies to and from other buffers.
        backing = cl.Buffer(context, flags.READ_WRITE | flags.ALLOC_HOST_PTR, size)
        access: Any = cl.map_flags.READ | cl.map_flags.WRITE
        shape = (SLOTS, CHUNK_BYTES)
        dtype = np.dtype(np.uint8)
        pinned, _ = cl.enqueue_map_buffer(self.queue, backing, access, 0, shape, dtype)
        self._slots = itertools.cycle(
            [(row, cl.Buffer(context, flags.READ_WRITE, CHUNK_BYTES)) for row in pinned]
        )
        self._in_transit = deque[_Chunk]()

    @property
    def idle(self) -> bool:
        """True if no copy was enqueued since the last `wait`."""
        return not self._in_transit

    def upload(self, target: Any, offset: int, host: np.ndarray) -> None:
        """Enqueue a copy from the contiguous array `host` to byte `offset` of the buffer `target`."""
        for start, part, pinned, buffer in self._chunks(offset, host):
            pinned[:] = part
            sent = cl.enqueue_copy(self.queue, buffer, pinned, is_blocking=False)
            self.queue.flush()
            placed = cl.enqueue_copy(
                self._compute,
                target,
                buffer,
                byte_count=len(part),
                dst_offset=start,
                wait_for=[sent],
            )
            self._compute.flush()
            self._in_transit.append(_Chunk((sent, placed), pinned, None))

    def download(self, source: Any, offset: int, host: np.ndarray) -> None:
        """Enqueue a copy from byte `offset` of the buffer `source` to the contiguous array `host`."""
        for start, part, pinned, buffer in self._chunks(offset, host):
            taken = cl.enqueue_copy(
                self._compute, buffer, source, byte_count=len(part), src_offset=start
            )
            self._compute.flush()
            sent = cl.enqueue_copy(self.queue, pinned, buffer, is_blocking=False, wait_for=[taken])
            self.queue.flush()
            self._in_transit.append(_Chunk((taken, sent), pinned, part))

    def wait(self) -> None:
        """Block until all copies have finished. Kernels that were enqueued after them may still run."""
        while self._in_transit:
            self._finish_oldest()

    def _chunks(
        self, offset: int, host: np.ndarray
    ) -> Iterator[tuple[int, np.ndarray, np.ndarray, Any]]:
        """Split a copy into chunks, and wait for a free slot for each.

        Each item holds the chunk's offset on the device, its bytes in `host`, and the slot's pinned
        memory and device buffer.
        """
        data = host.reshape(-1).view(np.uint8)
        for start in range(0, len(data), CHUNK_BYTES):
            if len(self._in_transit) == SLOTS:
                self._finish_oldest()
            part = data[start : start + CHUNK_BYTES]
            pinned, buffer = next(self._slots)
            yield offset + start, part, pinned[: len(part)], buffer

    def _finish_oldest(self) -> None:
        events, pinned, destination = self._in_transit.popleft()
        try:
            events[-1].wait()
            check_events(self._info, "finish a copy", events)
        except BaseException:
            self._in_transit.clear()  # or a later wait would write to arrays that have been reused
            raise
        if destination is not None:
            destination[:] = pinned
