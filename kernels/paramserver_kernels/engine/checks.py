"""Shape and dtype validation that every engine performs before it accesses memory."""

import math

import numpy as np

from paramserver_kernels.engine.activations import get_activation
from paramserver_kernels.engine.arrays import Array, GemmLayout
from paramserver_kernels.engine.epilogue import Epilogue
from paramserver_kernels.engine.window import SlidingWindow
from paramserver_kernels.errors import KernelError


def check_view(size: int, offset: int, shape: tuple[int, ...]) -> int:
    """Return the number of elements in a view, or raise KernelError if the view is out of bounds."""
    count = math.prod(shape)
    if offset < 0 or min(shape, default=0) < 0 or offset + count > size:
        raise KernelError(
            f"view {list(shape)} at offset {offset} is out of bounds for {size} elements"
        )
    return count


def check_copy(device: Array, host: np.ndarray) -> None:
    """Raise KernelError unless `host` is contiguous and matches `device` in dtype and size."""
    if host.dtype != device.dtype or host.size != device.size or not host.flags.c_contiguous:
        raise KernelError(
            f"cannot copy between {host.dtype}{list(host.shape)} on the host and "
            f"{device.dtype}{list(device.shape)} on the device: "
            "they must be contiguous and have the same dtype and size"
        )


def check_put(target: Array, values: np.ndarray) -> None:
    """Raise KernelError unless `values` can be copied into the first rows of `target`."""
    rows = len(values) if values.ndim else -1
    capacity = target.shape[0]
    fits = 0 <= rows <= capacity and values.size * capacity == rows * target.size
    if not fits or values.dtype != target.dtype or not values.flags.c_contiguous:
        raise KernelError(
            f"cannot put {values.dtype}{list(values.shape)} into {target.dtype}"
            f"{list(target.shape)}: expected a contiguous array with the same dtype and row size and "
            f"at most {capacity} rows"
        )


def check_map_host(host: np.ndarray, *, writable: bool) -> None:
    """Raise KernelError unless `host` can be mapped into a device without a copy."""
    writeable = host.flags.writeable or not writable
    if host.dtype != np.float32 or not host.flags.c_contiguous or not host.size or not writeable:
        raise KernelError(
            f"cannot map {host.dtype}{list(host.shape)}: it must be float32, contiguous, not "
            "empty, and writeable if the device writes to it"
        )


def check_dtype(op_name: str, array: Array, expected: type[np.generic]) -> None:
    """Raise KernelError unless `array` has the expected dtype."""
    if array.dtype != np.dtype(expected):
        raise KernelError(f"{op_name}: expected {np.dtype(expected)}, got {array.dtype}")


def check_float32(op_name: str, *arrays: Array | None) -> None:
    """Raise KernelError unless all arrays are float32. Arguments that are None are skipped."""
    for array in arrays:
        if array is not None:
            check_dtype(op_name, array, np.float32)


def check_shapes(op_name: str, *pairs: tuple[Array, tuple[int, ...]]) -> None:
    """Raise KernelError unless the array in each (array, shape) pair has that shape."""
    for array, shape in pairs:
        if array.shape != shape:
            raise KernelError(f"{op_name}: expected shape {list(shape)}, got {list(array.shape)}")


def check_arrays(op_name: str, *pairs: tuple[Array | None, tuple[int, ...]]) -> None:
    """Raise KernelError unless each (array, shape) pair has a float32 array of that shape.

    Pairs whose array is None are skipped.
    """
    for array, shape in pairs:
        if array is not None:
            check_shapes(op_name, (array, shape))
            check_float32(op_name, array)


def check_matrix(op_name: str, x: Array, *others: Array) -> tuple[int, int]:
    """Check that an operation's arrays are matrices of one shape, and return that shape.

    Raises:
        KernelError: `x` is not a non-empty float32 matrix, or one of the `others` differs from it in
            shape or dtype.
    """
    if len(x.shape) != 2 or 0 in x.shape:
        raise KernelError(f"{op_name}: expected a non-empty matrix, got {list(x.shape)}")
    check_arrays(op_name, *((array, x.shape) for array in (x, *others)))
    return x.shape[0], x.shape[1]


def check_matmul(
    a: Array,
    b: Array,
    out: Array,
    epilogue: Epilogue[Array],
    layout: GemmLayout,
    column_sums: Array | None,
) -> tuple[int, int, int]:
    """Return a matmul's sizes (M, N, K), or raise KernelError if its arguments are invalid."""
    for name in epilogue.names:
        get_activation(name)
    if layout not in ("nn", "tn", "nt"):
        raise KernelError(f'unknown matmul layout {layout!r}: use "nn", "tn" or "nt"')
    if not len(a.shape) == len(b.shape) == len(out.shape) == 2:
        raise KernelError("matmul: expected 2-D arrays")
    bias = epilogue.bias
    y = epilogue.y
    check_float32("matmul", a, b, out, bias, y, column_sums)
    m, k = a.shape if layout != "tn" else (a.shape[1], a.shape[0])
    inner, n = b.shape if layout != "nt" else (b.shape[1], b.shape[0])
    fits = inner == k and out.shape == (m, n)
    fits = fits and all(array is None or array.shape == (n,) for array in (bias, column_sums))
    fits = fits and (y is None or y.shape == (m, n))
    if not fits or min(m, n, k) < 1:
        raise KernelError(
            f"matmul: invalid shapes for layout {layout}: {list(a.shape)} x {list(b.shape)} "
            f"into {list(out.shape)}"
            + ("" if bias is None else f", bias {list(bias.shape)}")
            + ("" if y is None else f", derivative {list(y.shape)}")
            + ("" if column_sums is None else f", column_sums {list(column_sums.shape)}")
        )
    if bias is not None and column_sums is not None:
        raise KernelError("matmul: bias and column_sums are mutually exclusive")
    return m, n, k


def check_convolution(
    x: Array, weights: Array, out: Array, window: SlidingWindow, epilogue: Epilogue[Array]
) -> None:
    """Raise KernelError unless the arguments of a convolution have consistent shapes.

    The expected shapes are x[B,C,H,W], weights[F,C,h,w] and out[B,F,OH,OW].
    """
    for name in epilogue.names:
        get_activation(name)
    if not len(x.shape) == len(weights.shape) == len(out.shape) == 4 or 0 in x.shape:
        raise KernelError(
            "convolution: expected x[B,C,H,W], weights[F,C,h,w] and out[B,F,OH,OW], got "
            f"{list(x.shape)}, {list(weights.shape)} and {list(out.shape)}"
        )
    batch, channels = x.shape[:2]
    filters = weights.shape[0]
    output_size = window.output_size((x.shape[2], x.shape[3]))
    for array, shape in (
        (x, x.shape),
        (weights, (filters, channels, *window.size)),
        (out, (batch, filters, *output_size)),
        (epilogue.bias, (filters,)),
        (epilogue.y, x.shape),
    ):
        check_arrays("convolution", (array, shape))
        if array is not None and not 0 < array.size < 1 << 31:
            raise KernelError(
                f"convolution: arrays must have 1 to 2^31 - 1 elements, got {list(array.shape)}: "
                "use a smaller minibatch or layer"
            )


def check_same_size(op_name: str, *arrays: Array) -> int:
    """Return the size that all `arrays` share, or raise KernelError if sizes differ.

    The function also raises KernelError if an array is not float32.
    """
    for array in arrays:
        check_dtype(op_name, array, np.float32)
        if array.size != arrays[0].size:
            raise KernelError(f"{op_name}: size mismatch, {arrays[0].size} vs {array.size}")
    return arrays[0].size
