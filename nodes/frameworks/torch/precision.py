"""Makes PyTorch round as little as it can in a probe, or differently; see `loop.checks.rounding`.

Tensors keep their types, and autocast stays on. In float32, the activations might not fit in memory,
and kernels such as FlashAttention would refuse them.
"""

from __future__ import annotations

import contextlib
import warnings
from collections.abc import Iterator
from operator import attrgetter
from typing import Any

import numpy as np
import torch

from nodes.frameworks.loop import Microbatch
from nodes.frameworks.loop.checks.measurements import (
    MIN_DISTINCT,
    MISSING_BITS,
    ROUNDING,
    original_type,
)
from nodes.frameworks.torch import internals
from nodes.frameworks.torch.noise import rounding_of

MAX_ELEMENTS = 1 << 25
"""A product with a larger factor is not perturbed, because that copies its factors."""
SUMMATION_BITS = 4
"""The number of low bits of float32 to perturb. A long sum has larger errors than its terms."""
_FIRST_FACTOR = {"mm": 0, "bmm": 0, "convolution": 0, "addmm": 1, "baddbmm": 1}
"""The operators that multiply two consecutive arguments, and the position of the first."""
_TYPES = (torch.float32, torch.bfloat16, torch.float16)
_PRECISE_FLAGS = {
    "cuda.matmul.allow_fp16_reduced_precision_reduction": False,
    "cuda.matmul.allow_bf16_reduced_precision_reduction": False,
    "cuda.matmul.allow_fp16_accumulation": False,
    "cudnn.benchmark": False,
    # This flag is in the key of cuDNN's cache of algorithms, so the steps keep their fastest ones.
    "cudnn.deterministic": True,
    "cudnn.allow_tf32": False,
    "cuda.matmul.fp32_precision": "ieee",
    "cudnn.conv.fp32_precision": "ieee",
    "cudnn.rnn.fp32_precision": "ieee",
    "mkldnn.matmul.fp32_precision": "ieee",
    "mkldnn.conv.fp32_precision": "ieee",
    "mkldnn.rnn.fp32_precision": "ieee",
}
"""Flags in ``torch.backends``. The older ones come first, because setting them overwrites the newer."""


@contextlib.contextmanager
def precisely(probe: Microbatch) -> Iterator[None]:
    """Let a block compute a probe that `Microbatch.is_precise`, and record the types that it uses."""
    with (
        torch.compiler.set_stance("force_eager"),  # other flags would make it compile again
        _precise_flags(),
        warnings.catch_warnings(),
        _Products(probe),
    ):
        warnings.filterwarnings("ignore", "(?s).*deterministic")
        yield


@contextlib.contextmanager
def _precise_flags() -> Iterator[None]:
    """Turn TF32, sums in 16 bits and nondeterministic algorithms off in a block.

    PyTorch has an older and a newer interface for TF32, and reading the older one raises an error if
    they disagree. So this function changes every flag that it can read, and no other.
    """
    saved = _read_flags()
    deterministic = torch.get_deterministic_debug_mode()
    matmul = "highest"
    with contextlib.suppress(RuntimeError):
        matmul = torch.get_float32_matmul_precision()
    try:
        torch.set_deterministic_debug_mode(deterministic or "warn")
        if matmul != "highest":
            torch.set_float32_matmul_precision("highest")
        _write_flags({path: _PRECISE_FLAGS[path] for path in saved})
        yield
    finally:
        torch.set_deterministic_debug_mode(deterministic)
        if matmul != "highest":
            torch.set_float32_matmul_precision(matmul)
        _write_flags(saved)


def _read_flags() -> dict[str, Any]:
    flags = {}
    for path in _PRECISE_FLAGS:
        with contextlib.suppress(AttributeError, RuntimeError):
            flags[path] = attrgetter(path)(torch.backends)
    return flags


def _write_flags(flags: dict[str, Any]) -> None:
    for path, value in flags.items():
        if _read_flags().get(path) != value:  # some setters also reset a related flag
            owner, _, name = path.rpartition(".")
            with contextlib.suppress(RuntimeError):  # the script has frozen the flags
                setattr(attrgetter(owner)(torch.backends), name, value)


class _Products(internals.DispatchMode):
    """Finds the precision of each product, and in a perturbed probe gives it new rounding errors.

    It computes ``(a * c) @ (b / c)`` instead of ``a @ b``. That is the same product, but both factors
    are rounded anew, to whatever precision the device uses. So it need not know that precision.
    """

    supports_higher_order_operators = True

    def __init__(self, probe: Microbatch) -> None:
        super().__init__()
        self._probe = probe
        self._scales = np.random.default_rng(probe.perturbation)

    def __torch_dispatch__(
        self, operator: Any, types: Any, args: Any = (), kwargs: Any = None
    ) -> Any:
        start = _first_factor(operator)
        if start is not None:
            if types:  # a tensor subclass comes back with its plain tensors
                return NotImplemented
            args = list(args)
            args[start : start + 2] = self._perturb(args[start : start + 2])
        result = operator(*args, **(kwargs or {}))
        if isinstance(result, torch.Tensor):
            self._probe.rounding = max(self._probe.rounding, rounding_of(result.dtype))
        return result

    def _perturb(self, factors: list[Any]) -> list[Any]:
        if not all(map(_can_scale, factors)):
            return factors
        samples = [_sample(factor) for factor in factors]
        # A script may rely on an exact product with a mask, or with indices.
        if any(one.size < MIN_DISTINCT or np.array_equal(one, one.round()) for one in samples):
            return factors
        precision = min(map(original_type, samples), key=ROUNDING.__getitem__)
        self._probe.rounding = max(self._probe.rounding, ROUNDING[precision])
        if not self._probe.perturbation:
            return factors
        scale = self._scales.uniform(0.7, 0.95)
        scaled = [factors[0] * scale, factors[1] / scale]
        for factor in scaled:
            if factor.dtype == torch.float32:  # which may have been widened
                unit = 1 << MISSING_BITS.get(precision, SUMMATION_BITS)
                bits = factor.view(torch.int32)
                bits.add_(unit // 2).bitwise_and_(bits.new_full((), -unit))
        return scaled


def _first_factor(operator: Any) -> int | None:
    """Return the position of the first factor among an operator's arguments, if it is a product."""
    if getattr(operator, "namespace", None) != "aten":
        return None
    name = operator.overloadpacket.__name__
    if "scaled_dot_product" in name and "backward" not in name:  # the query and the key
        return 0
    return _FIRST_FACTOR.get(name)


def _can_scale(tensor: Any) -> bool:
    is_dense = tensor.layout == torch.strided and not (tensor.is_nested or tensor.is_meta)
    return bool(is_dense and tensor.dtype in _TYPES and tensor.numel() <= MAX_ELEMENTS)


def _sample(tensor: Any) -> Any:
    """Return the distinct values among some thousand elements of a tensor, as float32 on the host."""
    count = round(1024 ** (1 / tensor.dim()))
    grid = tuple(slice(None, None, max(size // count, 1)) for size in tensor.shape)
    return np.unique(tensor.detach()[grid].cpu().float().numpy())
