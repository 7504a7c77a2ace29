"""The interface of an engine, the same for every device."""

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from typing import Any, Literal, Protocol

import numpy as np

from paramserver_kernels.engine.device_info import DeviceInfo
from paramserver_kernels.engine.epilogue import NO_EPILOGUE, Epilogue
from paramserver_kernels.engine.operation import Operation
from paramserver_kernels.engine.optimizer import OptimizerSpec
from paramserver_kernels.engine.window import Window

GemmLayout = Literal["nn", "tn", "nt"]
ProgressCallback = Callable[[str], None]
"""Called with a one-line message for the user about each slow step, such as a kernel build."""


class Array(Protocol):
    """A contiguous, C-ordered array in a device's memory, or a view into one."""

    @property
    def shape(self) -> tuple[int, ...]:
        """Extent of each dimension."""

    @property
    def dtype(self) -> np.dtype[Any]:
        """Element type."""

    @property
    def size(self) -> int:
        """Number of elements."""

    def view(self, offset: int, shape: tuple[int, ...]) -> "Array":
        """Return a contiguous view that starts `offset` elements in and shares the memory."""


class DeviceOptimizer(Protocol):
    """An optimizer over an engine's own arrays."""

    def __call__(
        self,
        weights: Array,
        out: Array,
        gradient: Array,
        state: Sequence[Array],
        *,
        scale: float,
        rate: float,
        step: int,
        momentum: float | None = None,
    ) -> None:
        """Enqueue one update of `weights` into `out`, which may be `weights` itself.

        `state` has as many arrays as the optimizer keeps, zeros before the first update. The gradient
        is multiplied by `scale`. `step` is the number of the update, from 1. `momentum` is None for the
        optimizer's.
        """


class Replay(Protocol):
    """Operations recorded once, in their order."""

    def __call__(self) -> None:
        """Enqueue all of them again, over the same arrays."""


class MappedArray(Protocol):
    """A host array in whose memory a device computes, without a copy.

    The host owns it at first. Between `to_device` and the `wait` after `to_host` the device owns it:
    the host must not write to it, and may read old values.
    """

    @property
    def array(self) -> Array:
        """The engine's array over that memory."""

    def to_device(self) -> None:
        """Let operations enqueued from now on see the host's writes."""

    def to_host(self) -> None:
        """Let the host see, after the next `wait`, the results of everything enqueued so far."""


class StagingArray(Protocol):
    """An array that host and device exchange.

    Both use one memory if that saves a copy; else each has its own.
    """

    @property
    def host(self) -> np.ndarray:
        """The host's array: valid after a `fetch` and the next `wait`, until a `put` or an enqueued
        operation writes it."""

    @property
    def array(self) -> Array:
        """The engine's array."""

    def put(self, values: np.ndarray) -> None:
        """Let operations enqueued from now on see values[n,...] in the first n rows.

        `values` must stay unchanged until the next `wait`.
        """

    def fetch(self) -> None:
        """Let the host see, after the next `wait`, the results of everything enqueued so far."""


class OptimizerBackend(Protocol):
    """The part of an engine that optimizers over host memory need."""

    info: DeviceInfo

    def wait(self) -> None:
        """Finish everything enqueued."""

    def close(self) -> None:
        """Finish, and release the device."""


class Engine(Protocol):
    """Operations on one device, enqueued in order; only `wait` waits.

    An engine belongs to one thread at a time, since kernel objects are not thread-safe. Threads that
    compute at the same time open an engine each. An engine refuses arrays of another engine.
    """

    info: DeviceInfo
    waits: int
    """Number of times the host has waited for the device."""
    zero_copy: bool
    """True if it can compute in the host's memory: see `map_host`."""

    def recording(self) -> AbstractContextManager[Replay]:
        """Return a context that records operations instead of enqueuing them.

        Each call of its `Replay` enqueues all of them, at a fraction of the host's time. Copies,
        waits and optimizers (whose rates change) cannot be recorded.

        Raises:
            KernelError: another recording is open; in the context, an operation cannot be recorded.
        """

    def empty(self, shape: tuple[int, ...], dtype: type[np.generic] = np.float32) -> Array:
        """Return an uninitialized array of the device."""

    def map_host(self, host: np.ndarray, *, writable: bool = True) -> MappedArray:
        """Return a mirror of a contiguous float32 array, which it keeps alive.

        With ``writable`` False the device does not write to it, and the host's array may be read-only.

        Raises:
            KernelError: the engine has no mirrors, or the array cannot be mirrored.
        """

    def staging(self, shape: tuple[int, ...], dtype: type[np.generic] = np.float32) -> StagingArray:
        """Return an uninitialized array for values that host and device exchange each step.

        Its `put` and `fetch` cannot be recorded. Raises as `empty` does.
        """

    def upload(self, target: Array, host: np.ndarray) -> None:
        """Enqueue a copy to the device; `host` must stay unchanged until the next `wait`."""

    def download(self, source: Array, host: np.ndarray) -> None:
        """Enqueue a copy to `host`, which is valid after the next `wait`."""

    def wait(self) -> None:
        """Finish everything enqueued, counted in `waits`."""

    def matmul(
        self,
        a: Array,
        b: Array,
        out: Array,
        epilogue: Epilogue[Array] = NO_EPILOGUE,
        *,
        layout: GemmLayout = "nn",
        column_sums: Array | None = None,
    ) -> None:
        """Multiply matrices: `out[M,N] = epilogue(op(a) op(b))`.

        Forms: "nn" takes a[M,K], b[K,N]; "tn" a[K,M], b[K,N] (a weight's gradient, x^T delta);
        "nt" a[M,K], b[N,K] (an input's gradient, delta W^T).

        `column_sums[N]` receives the sums of op(b)[K,N] over K, from first to last: in "tn" the
        gradient of the bias. A product with column sums has no bias. `out` and `column_sums` overlap
        no other array.
        """

    def convolve(
        self,
        x: Array,
        weights: Array,
        out: Array,
        window: Window,
        epilogue: Epilogue[Array] = NO_EPILOGUE,
    ) -> None:
        """Convolve planes: `out[B,F,OH,OW] = epilogue(weights * x)`.

        `x[B,C,H,W]`, `weights[F,C,*window.size]`. The weights are not flipped, so this is a
        cross-correlation, as usual in deep learning (LeCun et al. 1998). The epilogue has no
        derivative. `out` overlaps no other array.
        """

    def convolve_backward_data(
        self,
        delta: Array,
        weights: Array,
        out: Array,
        window: Window,
        epilogue: Epilogue[Array] = NO_EPILOGUE,
    ) -> None:
        """Compute a convolution's gradient by its input into out[B,C,H,W], from delta[B,F,OH,OW].

        The epilogue has a derivative only. `out` overlaps no other array.
        """

    def convolve_backward_filter(
        self,
        x: Array,
        delta: Array,
        out: Array,
        window: Window,
        *,
        grad_bias: Array | None = None,
    ) -> None:
        """Compute a convolution's gradient by its weights into out[F,C,*window.size].

        It sums over x[B,C,H,W] and delta[B,F,OH,OW] in an order that depends on the shapes alone.
        `grad_bias[F]` receives delta's sums over images and places: the gradient of the bias. An x
        that is not finite may give NaN even at weights that never meet it.
        """

    def run(
        self,
        operation: Operation,
        arrays: Sequence[Array | None],
        numbers: Sequence[float] = (),
        *,
        items: int,
        grain: int = 1,
    ) -> None:
        """Run an operation over its items; the functions of `paramserver_kernels.ops` call this.

        Args:
            operation: the operation. Its kernel is built at the first use (slow).
            arrays: its arrays; None for one that it does not touch.
            numbers: its numbers.
            items: the number of items; 0 does nothing.
            grain: the items that make a work-item worth its cost on a CPU.
        """

    def optimizer(self, spec: OptimizerSpec) -> DeviceOptimizer:
        """Return an optimizer over arrays of this engine, its kernel built and warm."""

    def close(self) -> None:
        """Finish, and release everything; a closed engine cannot be used again."""
