"""Every use of PyTorch's private names. Check this module for each new version.

Each name has a test of its behavior in ``test_torch_internals.py``, because a private name may change
its meaning without an error.
"""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Sequence
from typing import Any

import torch
from torch.utils import _python_dispatch

# Modules

MODULE_ATTRIBUTES = frozenset(vars(torch.nn.Module()))
"""The attributes that every module has."""
TENSOR_TABLES = ("_parameters", "_buffers")
"""The attributes in which a module keeps its registered tensors."""
CHILD_TABLE = "_modules"
"""The attribute in which a module keeps its children."""


def is_batch_norm(module: Any) -> bool:
    """Return True for PyTorch's batch normalization layers."""
    return isinstance(module, torch.nn.modules.batchnorm._BatchNorm)


def is_normalization(module: Any) -> bool:
    """Return True for PyTorch's batch and instance normalization layers."""
    return isinstance(module, torch.nn.modules.batchnorm._NormBase)


def buffers_of(module: Any) -> Any:
    """Return the writable table of a module's own buffers, including those that are None."""
    return module._buffers


def is_persistent(module: Any, name: str) -> bool:
    """Return True if a module's buffer belongs to its ``state_dict``."""
    return name not in getattr(module, "_non_persistent_buffers_set", ())


def hooks_of(module: Any) -> list[tuple[int, Any]]:
    """Return the forward and backward hooks of a module and its own parameters, with their ids."""
    names = ("_forward_hooks", "_forward_pre_hooks", "_backward_hooks", "_backward_pre_hooks")
    tables = [getattr(module, name, None) for name in names]
    tables += [getattr(one, "_backward_hooks", None) for one in module.parameters(recurse=False)]
    return [one for table in tables if table for one in table.items()]


def next_hook_id() -> int:
    """Return the id of the next hook that will be registered. The ids increase."""
    return int(torch.utils.hooks.RemovableHandle.next_id)


def uncompiled(value: Any) -> Any:
    """Return the module that ``torch.compile`` has wrapped, and any other value as it is."""
    return value._orig_mod if type(value).__name__ == "OptimizedModule" else value


def plain_name(name: str) -> str:
    """Return the name of a tensor or a module without the wrappers that ``torch.compile`` adds."""
    return name.replace("_orig_mod.", "")


def uses_compiler() -> bool:
    """Return True if ``torch.compile`` has wrapped a module or a function, even one not called yet."""
    return any(torch._dynamo.eval_frame.cached_backends.values())


def may_use_cuda_graphs() -> bool:
    """Return False if ``torch.compile`` has made no CUDA graph, for which it imports this module."""
    return "torch._inductor.cudagraph_trees" in sys.modules


# Tensors


def version_of(tensor: Any) -> int:
    """Return a counter that increases with each write to a tensor, except through ``.data``."""
    return int(tensor._version)


def shares_memory(tensor: Any) -> bool:
    """Return True if another tensor has the same storage as this dense one."""
    storage = tensor.untyped_storage()  # which counts as a user too
    return bool(torch._C._storage_Use_Count(storage._cdata) > 2)


def sparse_parts(tensor: Any) -> tuple[Any, Any]:
    """Return the indices and the values of a sparse tensor, without coalescing it."""
    return tensor._indices(), tensor._values()


def copy_each(targets: Sequence[Any], sources: Sequence[Any]) -> None:
    """Copy each source into its target. On a GPU, that takes one kernel."""
    torch._foreach_copy_(targets, sources)


# Autograd


def has_gradient_hooks(tensor: Any) -> bool:
    """Return True if a hook receives a tensor's gradient, before or after it is accumulated."""
    return bool(tensor._backward_hooks or tensor._post_accumulate_grad_hooks)


def backward_pass_id() -> int:
    """Return a number that identifies the backward pass in progress."""
    return int(torch._C._current_graph_task_id())


# Operators

DispatchMode: Any = _python_dispatch.TorchDispatchMode
"""The base class of a context manager that sees every operator, below autograd."""


def argument_names(operator: Any) -> list[str]:
    """Return the names of the arguments of an operator that a `DispatchMode` has seen."""
    return [argument.name for argument in operator._schema.arguments]


# Optimizers, scalers and loaders


def has_stepped(optimizer: Any) -> bool:
    """Return the flag by which a scheduler knows that its optimizer has made a step."""
    return bool(getattr(optimizer, "_opt_called", False))


def set_stepped(optimizer: Any, *, stepped: bool) -> None:
    """Set the flag that `has_stepped` returns."""
    optimizer._opt_called = stepped


def scale_of(scaler: Any) -> Any:
    """Return the scale of an enabled GradScaler as a tensor, without waiting for its device."""
    return scaler._get_scale_async()


def has_unscaled(scaler: Any, optimizer: Any) -> bool:
    """Return True if a GradScaler has unscaled or stepped an optimizer since its last update."""
    return id(optimizer) in scaler._per_optimizer_states


def stop_loader_processes(iterator: Any) -> None:
    """End the processes of a ``DataLoader``'s iterator, if it has any."""
    with contextlib.suppress(AttributeError):
        iterator._shutdown_workers()


# Tensor subclasses


def call_plainly(function: Any, /, *args: Any, **kwargs: Any) -> Any:
    """Call a function without the ``__torch_function__`` of any subclass."""
    with torch._C.DisableTorchFunctionSubclass():
        return function(*args, **kwargs)


def plain_view(tensor: Any) -> Any:
    """Return a plain, detached tensor with the memory of a subclass that is no wrapper."""
    return call_plainly(torch.Tensor.detach, tensor)


def has_own_dispatch(cls: Any) -> bool:
    """Return True if a tensor's class implements PyTorch's operators itself."""
    return cls.__torch_dispatch__ is not torch.Tensor.__torch_dispatch__


def has_elements(tensor: Any) -> bool:
    """Return False for a wrapper subclass, which has no memory of its own."""
    return bool(
        call_plainly(torch.Tensor.data_ptr, tensor) > tensor.storage_offset() * tensor.itemsize
    )


def new_wrapper(cls: Any, shape: Any, strides: Any, dtype: Any, device: Any) -> Any:
    """Return an instance of a wrapper subclass without any attributes."""
    return torch.Tensor._make_wrapper_subclass(cls, shape, strides, dtype=dtype, device=device)


def empty_quantized(
    scale: Any, zero_point: Any, axis: int | None, shape: Any, dtype: Any, device: Any
) -> Any:
    """Return an uninitialized quantized tensor, with one scale, or with one along each ``axis``."""
    if axis is None:
        return torch._empty_affine_quantized(
            shape, scale=scale.item(), zero_point=zero_point.item(), dtype=dtype, device=device
        )
    return torch._empty_per_channel_affine_quantized(
        shape, scales=scale, zero_points=zero_point, axis=axis, dtype=dtype, device=device
    )
