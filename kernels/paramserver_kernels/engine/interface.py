"""`Engine`, the base class of the OpenCL and NumPy engines.

It validates the arguments of matrix multiplications, convolutions and optimizer steps, so that both
engines accept exactly the same calls, and then passes them to a private method of the subclass.

Every kernel must add its summands in a fixed order. The order may depend on the shapes and on the kind
of device (`DeviceInfo.kind`), but never on the number of cores, on autotuning or on the timing of
threads. Floating-point addition is not associative, so a different order gives different bits. BSP
promises bit-identical weights for any number of workers with one kind of device. So every such worker
must get the same gradient when it computes a microbatch, or recomputes it after a failure.

For example, take the sum of 1e8, 1, -1e8 and 1 in float32, where 1e8 + 1 rounds to 1e8. One core that
adds from left to right gets ((1e8 + 1) - 1e8) + 1 = 1. Two cores that each add one half get (1e8 + 1) +
(-1e8 + 1) = 0. If a kernel split its sums by the number of cores, the trained weights would depend on
which machine computed which microbatch. Kernels therefore run in parallel in only two ways:

- They divide the output elements among the work-items, and one work-item computes an element's whole
  sum. Matrix multiplication on a CPU works this way (see `paramserver_kernels.opencl.tiling`).
- They cut a sum into parts whose bounds follow from the shapes, and add the partial sums in a fixed
  order. See `paramserver_kernels.ops.reductions`, the weight gradients of convolutions, and on a GPU
  `paramserver_kernels.opencl.gemm_gpu` and cl/team.cl.

The same rule applies to the sum over the microbatches of a step, whose order is defined in
`paramserver.config.spec.reduction`. The NumPy engine leaves the order within a matrix multiplication to
its BLAS library.
"""

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from typing import Any, Protocol

import numpy as np

from paramserver_kernels.engine.arrays import Array, GemmLayout, MappedArray, StagingArray
from paramserver_kernels.engine.checks import check_convolution, check_matmul, check_same_size
from paramserver_kernels.engine.convolution import Convolution, ConvolutionPass, ConvolutionShape
from paramserver_kernels.engine.device_info import DeviceInfo
from paramserver_kernels.engine.epilogue import NO_EPILOGUE, Epilogue
from paramserver_kernels.engine.operation import Operation
from paramserver_kernels.engine.optimizer import OptimizerSpec, state_count
from paramserver_kernels.engine.window import SlidingWindow
from paramserver_kernels.errors import KernelError

ProgressCallback = Callable[[str], None]
"""Called with a one-line message for the user about each slow step, such as a kernel build."""

GATE_SLOTS = 16
"""The number of values in the gate of a `DeviceOptimizer`. Its kernel has the same number."""


@dataclass(frozen=True)
class DeviceOptimizer:
    """An optimizer that updates arrays in device memory.

    Attributes:
        name: The optimizer's name.
        enqueue: The engine's function that enqueues one step. It takes the validated arrays as a list,
            followed by the keyword arguments of `__call__` in their order.
    """

    name: str
    enqueue: Callable[
        [list[Array], Array | None, float, float, int, float | None, float | None], None
    ]

    def __call__(
        self,
        weights: Array,
        out: Array,
        gradient: Array,
        state: Sequence[Array],
        *,
        gate: Array | None = None,
        scale: float,
        rate: float,
        step: int,
        momentum: float | None = None,
        decay_rate: float | None = None,
    ) -> None:
        """Enqueue one optimizer step.

        Args:
            weights: The current weights.
            out: Receives the new weights; may alias `weights`.
            gradient: The gradient, of the same size.
            state: `state_count` arrays, updated in place; zeros before the first step.
            gate: A whole array of `GATE_SLOTS` values and then their limit. If a value is larger or
                NaN when the step's turn comes, nothing is written. So the host need not wait for them.
            scale: Multiplier applied to the gradient.
            rate: Learning rate.
            step: 1-based step number, for Adam's bias correction.
            momentum: Overrides the optimizer's momentum for this step.
            decay_rate: If given, AdamW's weight decay uses this learning rate instead of `rate`.
        """
        if len(state) != (count := state_count(self.name)):
            raise KernelError(f"optimizer {self.name} needs {count} state arrays, got {len(state)}")
        arrays = [weights, out, gradient, *state]
        check_same_size(f"optimizer {self.name}", *arrays)
        if gate is not None and gate.shape != (GATE_SLOTS + 1,):
            raise KernelError(f"a gate has {GATE_SLOTS + 1} elements, not the shape {gate.shape}")
        self.enqueue(arrays, gate, scale, rate, step, momentum, decay_rate)


class Replay(Protocol):
    """A recorded sequence of operations, like a CUDA graph."""

    def __call__(self) -> None:
        """Enqueue the recorded operations on the arrays they were recorded with."""


class OptimizerBackend(Protocol):
    """The subset of `Engine` that `OptimizerRunner` needs."""

    info: DeviceInfo

    def wait(self) -> None:
        """Block until all enqueued operations have finished."""

    def close(self) -> None:
        """Wait for enqueued operations and release the device."""


class Engine(Protocol):
    """Runs operations on one device, asynchronously and in order.

    Methods only enqueue their work, except for `wait` and `wait_for_copies`. A copy also blocks if it
    does not fit into a GPU's pinned transfer buffers.

    An engine is not thread-safe: concurrent threads must each open their own. Methods raise
    KernelError for invalid shapes or another engine's arrays, and DeviceError if the device fails.

    Attributes:
        info: The device.
        waits: Number of host-device synchronizations (`wait` calls) so far.
        zero_copy: True if the device can compute in host memory; see `map_host`.
        unified_memory: True if kernels are known to access a mapped array's host memory itself, and
            never a copy of it. The host may then use one part of the array while kernels use another.
        exact_addition: True if the device adds two float32 numbers exactly as the host does. OpenCL
            also allows a device to flush denormal numbers to zero.
    """

    info: DeviceInfo
    waits: int
    zero_copy: bool
    unified_memory: bool
    exact_addition: bool

    def free_memory(self) -> int:
        """Return the bytes that this engine may still allocate, if no other process uses the device."""

    def recording(self) -> AbstractContextManager[Replay]:
        """Return a context manager that records operations instead of enqueuing them.

        Calling the resulting `Replay` enqueues them all with much less host overhead. A replay uses the
        recorded arrays and scalars, but reads the current contents of those arrays. Copies and waits
        cannot be recorded, and neither can optimizer steps, because their learning rate changes.
        `paramserver_kernels.device.kernel` has an example.

        Raises:
            KernelError: A recording is already active, or an operation cannot be recorded.
        """

    def empty(self, shape: tuple[int, ...], dtype: type[np.generic] = np.float32) -> Array:
        """Allocate an uninitialized device array, or raise DeviceError if memory runs out."""

    def map_host(self, host: np.ndarray, *, writable: bool = True) -> MappedArray:
        """Map a host array into the device without copying it.

        Args:
            host: A non-empty, contiguous float32 array; the mapping keeps it alive.
            writable: Whether the device may write to it. If False, `host` may be read-only.

        Raises:
            KernelError: `zero_copy` is False, or `host` does not meet these requirements.
        """

    def staging(self, shape: tuple[int, ...], dtype: type[np.generic] = np.float32) -> StagingArray:
        """Allocate an uninitialized `StagingArray`, or raise DeviceError if memory runs out.

        The array's `put` and `fetch` methods cannot be recorded.
        """

    def upload(self, target: Array, host: np.ndarray) -> None:
        """Enqueue a copy from host to device. Do not modify `host` until the next `wait`."""

    def download(self, source: Array, host: np.ndarray) -> None:
        """Enqueue a copy from device to host. `host` holds the result after the next `wait`.

        Until then, no other copy may use the memory of `host`.
        """

    def wait_for_copies(self) -> None:
        """Block until all enqueued copies have finished, but not the operations enqueued after them."""

    def wait(self) -> None:
        """Block until all enqueued operations have finished."""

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
        """Enqueue the matrix multiplication `out = epilogue(op(a) @ op(b))`.

        Args:
            a: [M,K], or [K,M] for layout "tn".
            b: [K,N], or [N,K] for layout "nt".
            out: [M,N]; must not overlap any other array.
            epilogue: Fused bias, activation and derivative.
            layout: "nn" for a forward pass, "tn" for a weight gradient (x^T grad_output), "nt" for
                an input gradient (grad_output W^T).
            column_sums: [N]; receives op(b) summed sequentially over K, which for "tn" is the bias
                gradient. Must not overlap any other array, and cannot be combined with a bias.
        """
        sizes = check_matmul(a, b, out, epilogue, layout, column_sums)
        sums = None if column_sums is None else self._ref(column_sums)
        arrays = *map(self._ref, (a, b, out)), epilogue.map(self._ref)
        self._matmul(sizes, *arrays, layout=layout, column_sums=sums)

    def convolve(
        self,
        x: Array,
        weights: Array,
        out: Array,
        window: SlidingWindow,
        epilogue: Epilogue[Array] = NO_EPILOGUE,
    ) -> None:
        """Enqueue the 2-D convolution `out = epilogue(conv2d(x, weights))`.

        As usual in deep learning (LeCun et al. 1998) this is a cross-correlation: filters are not
        flipped.

        Args:
            x: [B,C,H,W].
            weights: [F,C,*window.size].
            out: [B,F,OH,OW]; must not overlap any other array.
            window: Kernel size, stride, padding and dilation.
            epilogue: Fused bias and activation; no derivative.
        """
        if epilogue.derivative is not None:
            raise KernelError("convolve: the epilogue must not have a derivative")
        self._convolve("forward", self._convolution(x, weights, out, window, epilogue))

    def convolve_backward_data(
        self,
        grad_output: Array,
        weights: Array,
        out: Array,
        window: SlidingWindow,
        epilogue: Epilogue[Array] = NO_EPILOGUE,
    ) -> None:
        """Enqueue the gradient of a convolution with respect to its input.

        Args:
            grad_output: [B,F,OH,OW].
            weights: [F,C,*window.size].
            out: [B,C,H,W]; must not overlap any other array.
            window: As in the forward pass.
            epilogue: A fused activation derivative. It must have no bias and no activation.
        """
        if epilogue.bias is not None or epilogue.activation != "identity":
            raise KernelError(
                "convolve_backward_data: the epilogue must not have a bias or an activation"
            )
        call = self._convolution(out, weights, grad_output, window, epilogue)
        self._convolve("backward_data", call)

    def convolve_backward_filter(
        self,
        x: Array,
        grad_output: Array,
        out: Array,
        window: SlidingWindow,
        *,
        grad_bias: Array | None = None,
    ) -> None:
        """Enqueue the gradient of a convolution with respect to its weights.

        The summation order depends only on the shapes. A non-finite element of `x` may produce NaN
        even for weights that are never multiplied by it.

        Args:
            x: [B,C,H,W], the forward input.
            grad_output: [B,F,OH,OW].
            out: [F,C,*window.size].
            window: As in the forward pass.
            grad_bias: [F]; receives `grad_output` summed over the batch and all positions.
        """
        call = self._convolution(x, out, grad_output, window, Epilogue(grad_bias))
        self._convolve("backward_filter", call)

    def run(
        self,
        operation: Operation,
        arrays: Sequence[Array | None],
        scalars: Sequence[float] = (),
        *,
        items: int,
        grain: int = 1,
        work: float | None = None,
    ) -> None:
        """Enqueue an `Operation`. The functions in `paramserver_kernels.ops` call this method.

        Args:
            operation: The operation. Its kernel is compiled on first use, which is slow.
            arrays: The array arguments; None for one that the kernel does not access.
            scalars: The scalar arguments.
            items: Number of independent items (elements, rows, ...); 0 is a no-op.
            grain: Grain size: the minimum number of items per work-item on a CPU.
            work: Estimated nanoseconds on one CPU core, which is needed only if `grain` items take more
                than a few microseconds.
        """
        if items > 0:
            refs = [None if array is None else self._ref(array) for array in arrays]
            self._run(operation, refs, scalars, items, grain, work)

    def optimizer(self, spec: OptimizerSpec) -> DeviceOptimizer:
        """Compile an optimizer that updates this engine's arrays."""

    def close(self) -> None:
        """Wait for enqueued operations and release the device. The engine is unusable afterward."""

    def _convolution(
        self, x: Array, weights: Array, y: Array, window: SlidingWindow, epilogue: Epilogue[Array]
    ) -> Convolution[Any]:
        """Validate the arguments of a convolution pass, and bundle them for `_convolve`.

        Each array is converted with `_ref` to the form that the engine's kernels take.
        """
        check_convolution(x, weights, y, window, epilogue)
        batch, channels, height, width = x.shape
        shape = ConvolutionShape(batch, channels, (height, width), weights.shape[0], window)
        ref = self._ref
        return Convolution(shape, ref(x), ref(weights), ref(y), epilogue.map(ref))

    def _ref(self, array: Array) -> Any:
        """Return an array in the form that this engine's kernels take.

        The OpenCL engine returns a buffer and an offset, and the NumPy engine returns a NumPy array.

        Raises:
            KernelError: The array belongs to another engine.
        """

    def _matmul(self, sizes: tuple[int, int, int], *arrays: Any, **options: Any) -> None:
        """Enqueue a matrix multiplication whose arguments `matmul` has validated.

        `sizes` is (M, N, K), and the arrays have been converted with `_ref`.
        """

    def _convolve(self, kind: ConvolutionPass, call: Convolution[Any]) -> None:
        """Enqueue the forward pass or one backward pass of a convolution with validated arguments."""

    def _run(self, operation: Operation, arrays: Any, scalars: Any, *schedule: Any) -> None:
        """Enqueue an operation whose arrays have been converted with `_ref`.

        `schedule` holds the arguments `items`, `grain` and `work` of `run`.
        """
