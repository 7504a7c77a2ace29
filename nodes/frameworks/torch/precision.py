"""Finds out how precisely a device multiplies, and turns autocast off for a probe."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import Any

import torch

from nodes.frameworks.loop import Precision
from nodes.frameworks.patching import replaced


def precision_of_products(device: Any) -> Precision:
    """Return the precision in which a device multiplies float32 tensors at present.

    That depends on several flags and on the hardware, so it is measured. TF32 keeps the first of the
    two small terms below, and bfloat16 keeps neither.
    """
    factor = 1 + 2**-9 + 2**-14
    matrix = torch.full((64, 64), factor, dtype=torch.float32, device=device)
    product = float((matrix @ torch.full_like(matrix, 1 / 64))[0, 0])
    if product == 1:
        return Precision.BFLOAT16
    if product != factor or device.type == "cuda":  # where convolutions use TF32 by default
        return Precision.FLOAT16
    return Precision.FLOAT32


@contextlib.contextmanager
def without_autocast(device: Any) -> Iterator[None]:
    """Keep autocast off in a block, although the script's own ``torch.autocast`` lies within it.

    PyTorch lets the innermost context decide. So the function with which that context turns autocast
    on is replaced. This also covers checkpointed segments, which enter it again in the backward pass.
    """
    with (
        torch.autocast(device.type, enabled=False),
        replaced(torch, "set_autocast_enabled", lambda *_: None),
    ):
        yield
