"""NumPy references of matmul and convolution, used by the NumPy engine and as the test oracle.

They compute in the arrays' dtype, so gradients can be checked by finite differences in float64.
Arguments are as in `paramserver_kernels.engine.interface.Engine` and `Convolution`.
"""

import numpy as np
from numpy.lib.stride_tricks import sliding_window_view

from paramserver_kernels.engine.activations import get_activation
from paramserver_kernels.engine.arrays import GemmLayout
from paramserver_kernels.engine.convolution import Convolution
from paramserver_kernels.engine.epilogue import NO_EPILOGUE, Epilogue
from paramserver_kernels.engine.window import SlidingWindow

MAX_PATCH_ELEMENTS = 1 << 22
"""Maximum number of im2col elements that a convolution materializes at a time."""


def matmul(
    a: np.ndarray,
    b: np.ndarray,
    out: np.ndarray,
    epilogue: Epilogue[np.ndarray] = NO_EPILOGUE,
    *,
    layout: GemmLayout = "nn",
    column_sums: np.ndarray | None = None,
) -> None:
    """Compute `out[M,N] = epilogue(op(a) @ op(b))`."""
    right = b.T if layout == "nt" else b
    np.matmul(a.T if layout == "tn" else a, right, out=out)
    if column_sums is not None:
        np.sum(right, axis=0, out=column_sums)
    if epilogue.bias is not None:
        out += epilogue.bias
    _apply_epilogue(out, epilogue)


def convolve(call: Convolution[np.ndarray]) -> None:
    """Compute `out[B,F,OH,OW] = epilogue(conv2d(x, weights))`."""
    shape, x, weights, out, epilogue = call
    patches = _patches(_padded(x, shape.window), shape.window)
    # tensordot copies the patches, which are many times larger than x, so process the batch in chunks.
    images = max(1, MAX_PATCH_ELEMENTS // (patches.size // len(x)))
    for start in range(0, len(x), images):
        part = np.tensordot(patches[start : start + images], weights, ((1, 4, 5), (1, 2, 3)))
        out[start : start + images] = part.transpose(0, 3, 1, 2)
    if epilogue.bias is not None:
        out += epilogue.bias[:, None, None]
    _apply_epilogue(out, epilogue)


def convolve_backward_data(call: Convolution[np.ndarray]) -> None:
    """Compute a convolution's gradient with respect to its input into `out[B,C,H,W]`."""
    shape, out, weights, grad_output, epilogue = call
    pad_y, pad_x = shape.window.padding
    h, w = out.shape[2:]
    padded = np.zeros((*out.shape[:2], h + 2 * pad_y, w + 2 * pad_x), out.dtype)
    # col2im: accumulate each patch's gradient at the input positions it was read from.
    patches = _patches(padded, shape.window)
    for y, x in np.ndindex(*shape.window.size):
        patches[..., y, x] += np.tensordot(grad_output, weights[:, :, y, x], (1, 0)).transpose(
            0, 3, 1, 2
        )
    out[...] = padded[:, :, pad_y : pad_y + h, pad_x : pad_x + w]
    _apply_epilogue(out, epilogue)


def convolve_backward_filter(call: Convolution[np.ndarray]) -> None:
    """Compute a convolution's gradient with respect to its weights into `out[F,C,h,w]`."""
    shape, x, out, grad_output, (grad_bias, _, _) = call
    if grad_bias is not None:
        np.sum(grad_output, axis=(0, 2, 3), out=grad_bias)
    patches = _patches(_padded(x, shape.window), shape.window)
    out[...] = np.tensordot(grad_output, patches, ((0, 2, 3), (0, 2, 3)))


def _apply_epilogue(out: np.ndarray, epilogue: Epilogue[np.ndarray]) -> None:
    """Apply an epilogue's activation and derivative."""
    get_activation(epilogue.activation).apply(out)
    if epilogue.derivative is not None:
        name, y = epilogue.derivative
        get_activation(name).backward(out, y)


def _padded(x: np.ndarray, window: SlidingWindow) -> np.ndarray:
    return np.pad(x, ((0, 0), (0, 0), *((pad, pad) for pad in window.padding)))


def _patches(padded: np.ndarray, window: SlidingWindow) -> np.ndarray:
    """Return a writable im2col view [B,C,OH,OW,h,w] of the input patch at each output position."""
    windows = sliding_window_view(padded, window.span, (2, 3), writeable=True)
    stride_y, stride_x = window.stride
    dilation_y, dilation_x = window.dilation
    return windows[:, :, ::stride_y, ::stride_x, ::dilation_y, ::dilation_x]
