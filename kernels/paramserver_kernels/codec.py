"""Compress arrays in host memory, with a device's kernels where they are faster than NumPy."""

import logging
import threading
from collections.abc import Iterator
from contextlib import contextmanager

import numpy as np

from paramserver_kernels.engine.device_info import DeviceInfo
from paramserver_kernels.errors import DeviceError, NotFinite
from paramserver_kernels.ops.codecs import Codec, CodecName, Launcher, decode, encode

__all__ = ["REFERENCE", "Codec", "CodecName", "CodecRunner"]

log = logging.getLogger(__name__)

MIN_KERNEL_SIZE = 1 << 15
"""Values below which NumPy beats a kernel launch; `scripts/bench codecs` measures both."""


class CodecRunner:
    """Encodes and decodes; see `paramserver_kernels.ops.codecs`. Blocks; thread-safe.

    Results never depend on the device. The first large call with a codec opens the device, compiles
    the kernels, and compares them with the reference, which replaces them if they differ or fail.
    The runner has its own queues, so it does not wait for an engine on the same device.

    Args:
        info: The device; None to always use the reference.
    """

    def __init__(self, info: DeviceInfo | None = None) -> None:
        self._info = None if info is None or info.type == "numpy" else info
        self._lock = threading.Lock()
        self._device: Launcher | None = None
        self._launchers: dict[CodecName, Launcher | None] = {}

    def encode(
        self,
        codec: Codec,
        values: np.ndarray,
        payload: np.ndarray,
        *,
        base: np.ndarray | None = None,
        residual: np.ndarray | None = None,
    ) -> None:
        """See `paramserver_kernels.ops.codecs.encode`."""
        with self._launcher(codec.name, values.size) as launch:
            encode(launch, codec, values, payload, base=base, residual=residual)

    def decode(
        self, codec: Codec, payload: np.ndarray, out: np.ndarray, *, base: np.ndarray | None = None
    ) -> None:
        """See `paramserver_kernels.ops.codecs.decode`."""
        with self._launcher(codec.name, out.size) as launch:
            decode(launch, codec, payload, out, base=base)

    @contextmanager
    def _launcher(self, name: CodecName, size: int) -> Iterator[Launcher | None]:
        if self._info is None or size < MIN_KERNEL_SIZE:
            yield None
            return
        with self._lock:
            if name not in self._launchers:
                self._launchers[name] = self._prepare(self._info, name)
            yield self._launchers[name]

    def _prepare(self, info: DeviceInfo, name: CodecName) -> Launcher | None:
        # Imported here, so that hosts without pyopencl can run the reference.
        from paramserver_kernels.opencl.operations import HostOperations

        try:
            self._device = self._device or HostOperations(info)
            if _self_test(self._device, name) == _self_test(None, name):
                return self._device
            problem = "its results differ from the reference"
        except (DeviceError, NotFinite) as error:
            problem = str(error)
        log.warning("compressing with NumPy instead of device %s: %s", info, problem)
        return None


def _self_test(launch: Launcher | None, name: CodecName) -> list[bytes]:
    """Return the results for values from denormal to huge."""
    codec, size = Codec(name, 0.25), 4096 + 13
    noise = np.random.default_rng(7).standard_normal((2, size))
    values, base = (noise * np.logspace(-42, 36, size)).astype(np.float32)
    payload, out = np.empty(codec.layout(size).words, np.uint32), np.empty_like(base)
    residual = base.copy()
    encode(launch, codec, values, payload, residual=residual)
    pushed = payload.copy()
    encode(None, codec, values, payload, base=base)
    decode(launch, codec, payload, out, base=base)
    return [array.tobytes() for array in (pushed, residual, out)]


REFERENCE = CodecRunner()
"""The runner that needs no device."""
