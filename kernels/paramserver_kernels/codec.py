"""Compress arrays in host memory, with a device's kernels where they are faster than NumPy."""

import logging
import threading

import numpy as np

from paramserver_kernels.engine.device_info import DeviceInfo
from paramserver_kernels.errors import DeviceError, NotFinite
from paramserver_kernels.ops.codecs import (
    QUANTIZERS,
    Codec,
    CodecName,
    KernelRunner,
    decode,
    encode,
)

__all__ = ["MIN_KERNEL_SIZE", "QUANTIZERS", "REFERENCE", "Codec", "CodecName", "CodecRunner"]

log = logging.getLogger(__name__)

MIN_KERNEL_SIZE = 1 << 12
"""The smallest array, in values, for which a kernel is used.

For smaller arrays it saves too little to be worth compiling. `scripts/bench codecs` measures both.
"""


class CodecRunner:
    """Encodes and decodes host arrays with the codecs of `paramserver_kernels.ops.codecs`.

    The methods block until the result is ready, and they are thread-safe. The runner has its own
    command queues, so it does not wait for an engine on the same device.

    Results never depend on the device. The first large call with a codec opens the device, compiles the
    kernels, and compares their results with those of the NumPy reference. If the kernels fail or give
    different results, the runner uses the reference from then on.

    Args:
        info: The device that runs the kernels, or None to always use the NumPy reference.
    """

    def __init__(self, info: DeviceInfo | None = None) -> None:
        self._info = None if info is None or info.type == "numpy" else info
        self._compiling = threading.Lock()
        # Each codec has its own queues, so that it never waits for another's compilation.
        self._launchers: dict[CodecName, KernelRunner | None] = {}

    @property
    def uses_cpu(self) -> bool:
        """True if the codecs run on the host's own cores."""
        return self._info is None or self._info.is_host

    def without_waiting(self, name: CodecName) -> CodecRunner:
        """Return this runner, or `REFERENCE` if a codec might wait for a compiler or a busy GPU."""
        return self if self._launchers.get(name) and self.uses_cpu else REFERENCE

    def prepare(self, name: CodecName) -> None:
        """Compile and check a codec's kernels now, so that no later call has to."""
        self._launcher(name, MIN_KERNEL_SIZE)

    def encode(
        self,
        codec: Codec,
        values: np.ndarray,
        payload: np.ndarray,
        *,
        base: np.ndarray | None = None,
        residual: np.ndarray | None = None,
    ) -> None:
        """Compress the array `values` with `codec`, and write the resulting bytes to `payload`.

        `paramserver_kernels.ops.codecs.encode` describes `base` and `residual`.
        """
        launch = self._launcher(codec.name, values.size)
        encode(launch, codec, values, payload, base=base, residual=residual)

    def decode(
        self,
        codec: Codec,
        payload: np.ndarray,
        out: np.ndarray,
        *,
        base: np.ndarray | None = None,
        factor: float = 1.0,
    ) -> None:
        """Decompress the bytes in `payload` with `codec`, and write the values to the array `out`.

        `paramserver_kernels.ops.codecs.decode` describes `base` and `factor`.
        """
        launch = self._launcher(codec.name, out.size)
        decode(launch, codec, payload, out, base=base, factor=factor)

    def _launcher(self, name: CodecName, size: int) -> KernelRunner | None:
        if self._info is None or size < MIN_KERNEL_SIZE:
            return None
        if name not in self._launchers:
            with self._compiling:
                if name not in self._launchers:
                    self._launchers[name] = self._prepare(self._info, name)
        return self._launchers[name]

    def _prepare(self, info: DeviceInfo, name: CodecName) -> KernelRunner | None:
        # Imported here, so that hosts without pyopencl can run the reference.
        from paramserver_kernels.opencl.operations import HostOperations

        try:
            launch = HostOperations(info)
            if encode_sample(launch, name) == encode_sample(None, name):
                return launch
            problem = "its results differ from the reference"
        except (DeviceError, NotFinite) as error:
            problem = str(error)
        log.warning("compressing with NumPy instead of device %s: %s", info, problem)
        return None


def encode_sample(launch: KernelRunner | None, name: CodecName) -> list[bytes]:
    """Encode and decode fixed test values, and return the bytes of the results.

    The values range from denormal to huge. The caller compares a device's results with those of the
    NumPy reference, which a `launch` of None selects.
    """
    codec = Codec(name, 0.25)
    size = 4096 + 13
    noise = np.random.default_rng(7).standard_normal((2, size))
    values, base = (noise * np.logspace(-42, 36, size)).astype(np.float32)
    payload = np.empty(codec.layout(size).words, np.uint32)
    out = np.empty_like(base)
    residual = base.copy()
    encode(launch, codec, values, payload, residual=residual)
    pushed = payload.copy()
    encode(None, codec, values, payload, base=base)
    decode(launch, codec, payload, out, base=base, factor=1 / 3)
    return [array.tobytes() for array in (pushed, residual, out)]


REFERENCE = CodecRunner()
"""A `CodecRunner` that always uses NumPy, and therefore needs no device."""
