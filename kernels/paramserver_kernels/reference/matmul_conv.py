"""The numpy references of products and convolutions: the tests' oracle and the numpy engine's body.

They compute in the arrays' own float type, so that float64 passes finite-difference checks that
float32 could not. Arguments are as in `paramserver_kernels.engine.interface.Engine`.
"""

import numpy as np

from paramserver_kernels.engine.activations import activation as find_activation
from paramserver_kernels.engine.epilogue import NO_EPILOGUE, Epilogue
from paramserver_kernels.engine.interface import GemmLayout
from paramserver_kernels.engine.window import Window

AT_ONCE = 1 << 22
"""Elements of patches that a convolution copies at a time."""


def matmul(
    a: np.ndarray,
    b: np.ndarray,
    out: np.ndarray,
    epilogue: Epilogue[np.ndarray] = NO_EPILOGUE,
    *,
    layout: GemmLayout = "nn",
    column_sums: np.ndarray | None = None,
) -> None:
    """Multiply matrices in one of the three forms and apply the epilogue to `out[M,N]`."""
    right = b.T if layout == "nt" else b
    np.matmul(a.T if layout == "tn" else a, right, out=out)
    if column_sums is not None:
        np.sum(right, axis=0, out=column_sums)
    if epilogue.bias is not None:
        out += epilogue.bias
    _finish(out, epilogue)


def convolve(
    x: np.ndarray,
    weights: np.ndarray,
    out: np.ndarray,
    window: Window,
    epilogue: Epilogue[np.ndarray] = NO_EPILOGUE,
) -> None:
    """Convolve planes and apply the epilogue to `out[B,F,OH,OW]`."""
    patches = _patches(_padded(x, window), window)
    # The product copies its patches, which are many times as large as x: so take some images at a time.
    some = max(1, AT_ONCE // (patches.size // len(x)))
    for start in range(0, len(x), some):
        part = np.tensordot(patches[start : start + some], weights, ((1, 4, 5), (1, 2, 3)))
        out[start : start + some] = part.transpose(0, 3, 1, 2)
    if epilogue.bias is not None:
        out += epilogue.bias[:, None, None]
    _finish(out, epilogue)


def convolve_backward_data(
    delta: np.ndarray,
    weights: np.ndarray,
    out: np.ndarray,
    window: Window,
    epilogue: Epilogue[np.ndarray] = NO_EPILOGUE,
) -> None:
    """Compute a convolution's gradient by its input into `out[B,C,H,W]`."""
    (pad_y, pad_x), (h, w) = window.padding, out.shape[2:]
    padded = np.zeros((*out.shape[:2], h + 2 * pad_y, w + 2 * pad_x), out.dtype)
    # Views of the padded planes, one for each tap: a patch's gradient is added where it was read.
    patches = _patches(padded, window)
    for y, x in np.ndindex(*window.size):
        patches[..., y, x] += np.tensordot(delta, weights[:, :, y, x], (1, 0)).transpose(0, 3, 1, 2)
    out[...] = padded[:, :, pad_y : pad_y + h, pad_x : pad_x + w]
    _finish(out, epilogue)


def convolve_backward_filter(
    x: np.ndarray,
    delta: np.ndarray,
    out: np.ndarray,
    window: Window,
    *,
    grad_bias: np.ndarray | None = None,
) -> None:
    """Compute a convolution's gradient by its weights into `out[F,C,h,w]`."""
    if grad_bias is not None:
        np.sum(delta, axis=(0, 2, 3), out=grad_bias)
    patches = _patches(_padded(x, window), window)
    out[...] = np.tensordot(delta, patches, ((0, 2, 3), (0, 2, 3)))


def _finish(out: np.ndarray, epilogue: Epilogue[np.ndarray]) -> None:
    """Apply an epilogue's activation and derivative."""
    find_activation(epilogue.activation).apply(out)
    if epilogue.derivative is not None:
        name, y = epilogue.derivative
        find_activation(name).derive(out, y)


def _padded(x: np.ndarray, window: Window) -> np.ndarray:
    return np.pad(x, ((0, 0), (0, 0), *((pad, pad) for pad in window.padding)))


def _patches(padded: np.ndarray, window: Window) -> np.ndarray:
    """Return a writable view [B,C,OH,OW,h,w] of the elements under the window at each place."""
    spans = [(size - 1) * far + 1 for size, far in zip(window.size, window.dilation, strict=True)]
    every = np.lib.stride_tricks.sliding_window_view(padded, spans, (2, 3), writeable=True)
    (stride_y, stride_x), (far_y, far_x) = window.stride, window.dilation
    return every[:, :, ::stride_y, ::stride_x, ::far_y, ::far_x]
