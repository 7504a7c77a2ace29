"""Finds the frozen base of a PyTorch model, for `nodes.frameworks.state.frozen`."""

from __future__ import annotations

from typing import Any

import torch

from nodes.frameworks.state import contents
from nodes.frameworks.torch.sparse.embedding import row_modules

MAX_SAVED_CONSTANT_BYTES = 16 << 10
"""A buffer up to this size is always saved, so that the workers need not create it alike."""


def frozen_entries(model: Any) -> dict[str, Any]:
    """Return a model's frozen parameters and rows, and the constants that belong to such a base."""
    parameters = dict(model.named_parameters(remove_duplicate=False))
    buffers = dict(model.named_buffers(remove_duplicate=False))
    modules = dict(model.named_modules(remove_duplicate=False))
    state = model.state_dict(keep_vars=True)
    frozen = {name: one for name, one in model.named_parameters() if not one.requires_grad}
    owners = {*frozen, *(name.rpartition(".")[0] for name in frozen)}
    for name, entry in state.items():
        # Quantized layers add entries such as "SCB", "weight.absmax" and "weight.quant_state.nf4".
        if name not in parameters and name not in buffers:
            parent = name.rpartition(".")[0]
            is_packed = any(getattr(one, "is_quantized", False) for one in contents([entry]))
            if is_packed or parent in owners or parent.rpartition(".")[0] in frozen:
                frozen[name] = entry
    for name, buffer in buffers.items() if frozen and _is_base(model) else ():
        if (
            torch.nn.parameter.is_lazy(buffer)
            or buffer.numel() * buffer.itemsize <= MAX_SAVED_CONSTANT_BYTES
        ):
            continue
        # Floats that were not loaded with a base, such as a table of sines, vary with the device.
        owner = modules[name.rpartition(".")[0]]
        if _is_integer(buffer) or (name in state and _is_base(owner)):
            frozen[name] = buffer
    for name, module in row_modules(model).items():
        frozen |= {f"{name}.{key}": one for key, one in module.source.tensors().items()}
    return frozen


def _is_integer(tensor: Any) -> bool:
    return not (tensor.is_floating_point() or tensor.is_complex())


def _is_base(module: Any) -> bool:
    """Return True if most of a module's weights are frozen, or are packed into integer buffers."""
    weights = [*module.parameters(), *filter(_is_integer, module.buffers())]
    trained = sum(one.numel() for one in weights if one.requires_grad)
    return bool(sum(one.numel() for one in weights) > 2 * trained)
