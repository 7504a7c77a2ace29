"""The kinds of arrays that an engine provides, and the layouts in which it multiplies them."""

from typing import Any, Literal, Protocol

import numpy as np

GemmLayout = Literal["nn", "tn", "nt"]
"""Which matmul operands are transposed, as in BLAS: "tn" transposes a, "nt" transposes b."""


class Array(Protocol):
    """A C-contiguous array in device memory, or a view into one."""

    @property
    def shape(self) -> tuple[int, ...]:
        """Extent of each dimension."""

    @property
    def dtype(self) -> np.dtype[Any]:
        """Element type."""

    @property
    def size(self) -> int:
        """Number of elements."""

    def view(self, offset: int, shape: tuple[int, ...]) -> Array:
        """Return a contiguous view that starts `offset` elements in and shares the memory."""


class MappedArray(Protocol):
    """A host array that the device accesses in place (zero-copy).

    The host owns the memory initially. From `to_device` until the `wait` that follows `to_host`, the
    device owns it: the host must not write to it and may read stale values. With
    `Engine.unified_memory`, this rule applies only to the elements that enqueued operations access, and
    only until the next `wait`.
    """

    @property
    def array(self) -> Array:
        """The device array backed by the host memory."""

    def to_device(self) -> None:
        """Make the host's writes visible to operations enqueued from now on."""

    def to_host(self) -> None:
        """Make the results of all enqueued operations visible to the host after the next `wait`."""


class StagingArray(Protocol):
    """An array for transferring data between host and device on every step.

    Host and device share one allocation where that saves a copy; otherwise each has its own.
    """

    @property
    def host(self) -> np.ndarray:
        """The array's values in host memory.

        They are valid from the `wait` that follows a `fetch` until the array is next written.
        """

    @property
    def array(self) -> Array:
        """The device array."""

    def put(self, values: np.ndarray) -> None:
        """Copy `values` into the array's first rows, for the operations enqueued from now on.

        `values` must not be modified until the next `wait`. They may be the first rows of `host`, if
        the caller has filled those while no enqueued operation needed the array. A device that shares
        the allocation then copies nothing.
        """

    def fetch(self) -> None:
        """Make the results of all enqueued operations visible in `host` after the next `wait`."""
