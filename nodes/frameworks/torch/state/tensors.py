"""Takes tensor subclasses and quantized tensors apart into plain tensors, and rebuilds them.

A *wrapper* subclass has no elements of its own, and keeps tensors in its attributes, as torchao's
weights do. Like ``torch.load``, this module rebuilds a subclass from its attributes, and calls no
constructor. The class must be a subclass of ``Tensor`` that the script has imported.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch

from nodes.frameworks.state.framework import ELEMENTS, LOCAL
from nodes.frameworks.state.trees import find_definition, name_of
from nodes.frameworks.torch import internals

_ROW_WORDS = 509
"""A prime, so that the rows and columns of `sums_of` are not those of the tensor."""


def _attributes(tensor: Any) -> dict[str, Any]:
    state: Any = object.__getstate__(tensor)
    tables = state if isinstance(state, tuple) else [state]  # a second one has the slots
    return {key: value for table in tables if table for key, value in table.items()}


def is_wrapper(tensor: Any) -> bool:
    """Return True if a tensor's values are in other tensors on its device."""
    return (
        internals.has_own_dispatch(type(tensor))
        and any(
            isinstance(one, torch.Tensor) and one.device == tensor.device
            for one in _attributes(tensor).values()
        )
        and not internals.has_elements(tensor)
    )


def has_parts(value: Any) -> bool:
    """Return True for a subclass that `capture_subclass` takes apart.

    A subclass of ``Parameter`` is loaded in place, and its module saves what else it needs.
    """
    cls = type(value)
    if cls is torch.Tensor or not issubclass(cls, torch.Tensor):
        return False
    if torch.nn.parameter.is_lazy(value) or value.layout != torch.strided:
        return False
    if internals.has_own_dispatch(cls) and not internals.has_elements(value):
        return is_wrapper(value)
    return not issubclass(cls, torch.nn.Parameter)


def capture_subclass(tensor: Any, is_data: Callable[[Any], bool]) -> dict[str, Any]:
    """Return the inner tensors of a tensor subclass, and its class and other attributes.

    Unless the subclass is a wrapper, only the attributes for which ``is_data`` is true are included.
    """
    attributes = _attributes(tensor)
    if not is_wrapper(tensor):
        attributes = {key: value for key, value in attributes.items() if is_data(value)}
        attributes[ELEMENTS] = internals.plain_view(tensor)
    inner = {key: one for key, one in attributes.items() if isinstance(one, torch.Tensor)}
    local = {
        "class": name_of(type(tensor)),
        "layout": (tuple(tensor.shape), tensor.stride(), tensor.dtype),
        "trainable": tensor.requires_grad and tensor.is_leaf,
        "attributes": {key: one for key, one in attributes.items() if key not in inner},
    }
    return {**inner, LOCAL: local}


def restore_subclass(tree: Any, into: Any) -> Any:
    """Rebuild a tensor from the result of `capture_subclass`, reusing ``into`` if possible.

    The result is None if the tensor's class is not imported, or cannot be rebuilt.
    """
    inner = dict(tree)
    local = inner.pop(LOCAL)
    elements = inner.pop(ELEMENTS, None)
    cls = find_definition(local["class"]) if into is None else type(into)
    if not (isinstance(cls, type) and issubclass(cls, torch.Tensor)):
        return None
    if elements is not None:
        if into is None or into.data_ptr() != elements.data_ptr():
            into = elements.as_subclass(cls)
    elif not (inner and internals.has_own_dispatch(cls)):
        return None
    elif any(getattr(into, key, None) is not one for key, one in inner.items()):
        device = max(inner.values(), key=torch.numel).device
        shape, strides, dtype = local["layout"]
        into = internals.new_wrapper(cls, shape, strides, dtype, device)
    for key, value in {**inner, **local["attributes"]}.items():
        object.__setattr__(into, key, value)
    if local["trainable"]:
        into.requires_grad_()
    return into


def capture_quantized(tensor: Any) -> dict[str, Any]:
    """Return the integers and the constants of a quantized tensor of ``torch.ao``."""
    if tensor.qscheme() == torch.per_tensor_affine:
        scale = torch.tensor(tensor.q_scale(), dtype=torch.float64, device="cpu")
        zero_point = torch.tensor(tensor.q_zero_point(), device="cpu")
        axis = None
    else:
        scale = tensor.q_per_channel_scales()
        zero_point = tensor.q_per_channel_zero_points()
        axis = tensor.q_per_channel_axis()
    return {
        ELEMENTS: tensor.int_repr(),
        "scale": scale,
        "zero_point": zero_point,
        LOCAL: (axis, tuple(tensor.shape), tensor.dtype),
    }


def restore_quantized(tree: Any) -> Any:
    """Return a new tensor from the result of `capture_quantized`."""
    axis, shape, dtype = tree[LOCAL]
    integers = tree[ELEMENTS].contiguous()
    tensor = internals.empty_quantized(
        tree["scale"], tree["zero_point"], axis, shape, dtype, integers.device
    )
    tensor.untyped_storage().copy_(integers.untyped_storage())
    return tensor


def bytes_of(tensor: Any) -> Any:
    """Return a tensor's bytes in row-major order, on its device, and if possible without a copy."""
    dense = tensor.detach().resolve_conj().resolve_neg().contiguous()
    return dense.as_strided([dense.numel()], [1]).view(torch.uint8)


def sums_of(tensor: Any) -> Any:
    """Arrange a tensor's bytes as a matrix of integers, and return its row sums and column sums.

    The sums wrap around, so they are exact in any order. A change alters them unless it cancels in
    every row and in every column.
    """
    data = bytes_of(tensor)
    if data.storage_offset() % 8:
        data = data.clone()
    whole = len(data) - len(data) % (8 * _ROW_WORDS)
    if not whole:
        return data
    words = data[:whole].view(torch.int64).view(-1, _ROW_WORDS)
    return torch.cat([bytes_of(words.sum(0)), bytes_of(words.sum(1)), data[whole:]])
