"""Emulates how GPUs round PyTorch's matrix products and convolutions, at the speed of float32."""

from __future__ import annotations

from typing import Any, Literal

import numpy as np
import torch

from nodes.frameworks.torch import internals

_FACTORS = {
    "mm": (0, 1),
    "bmm": (0, 1),
    "addmm": (1, 2),
    "convolution": (0, 1),
    "convolution_backward": (0, 1, 2),
}


class Arithmetic(internals.DispatchMode):
    """Rounds the factors of this thread's products, adds in float32, and rounds a result of 16 bits.

    Around a whole script, it is hidden from the probes, as a device's arithmetic is. In the body of a
    loop, they see it, as they see a script that rounds by hand.

    Args:
        precision: "tfloat32", or the name of a type. A tensor of 16 bits keeps its own type.
        order: The order of addition, which is emulated by an error in the last bits of each sum. With
            "random", it changes from call to call.
    """

    def __init__(
        self,
        precision: str,
        order: Literal["usual", "other", "random"] = "usual",
    ) -> None:
        super().__init__()
        self._precision = precision
        self._order = order
        self._random = np.random.default_rng(0)

    def __torch_dispatch__(
        self, operator: Any, types: Any, args: Any = (), kwargs: Any = None
    ) -> Any:
        factors = _FACTORS.get(operator.overloadpacket.__name__)
        if factors is None:
            return operator(*args, **(kwargs or {}))
        widened = [one.float() if torch.is_tensor(one) else one for one in args]
        for index in factors:
            widened[index] = self._round(widened[index])
        result = operator(*widened, **(kwargs or {}))
        if isinstance(result, tuple):
            return tuple(
                None if one is None else self._finish(one, args[0].dtype) for one in result
            )
        return self._finish(result, args[0].dtype)

    def _round(self, tensor: Any) -> Any:
        if self._precision != "tfloat32":
            return tensor.to(getattr(torch, self._precision)).float()
        return ((tensor.view(torch.int32) + 0x1000) & -0x2000).view(torch.float32)

    def _finish(self, total: Any, dtype: Any) -> Any:
        if self._order != "usual":
            random = self._random
            if self._order == "other":
                random = np.random.default_rng(total.numel())  # so the shape chooses the algorithm
            errors = torch.from_numpy(random.random(total.shape, np.float32) - 0.5)
            total = total + total * errors * 1e-5
        if self._precision != "tfloat32":
            total = self._round(total)
        return total.to(dtype)
