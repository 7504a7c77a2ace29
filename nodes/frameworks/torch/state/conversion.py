"""Converts PyTorch's tensors, modules, optimizers and generators for `nodes.frameworks.state`."""

from __future__ import annotations

import contextlib
import os
import sys
from collections.abc import Hashable, Iterable, Mapping
from typing import Any

import numpy as np
import numpy.typing as npt
import torch

from nodes.frameworks.state import Framework, TensorLayout, is_generator
from nodes.frameworks.state.framework import (
    ACCELERATOR,
    CPU,
    HOST,
    LOCAL,
    PIECE_BYTES,
    Bytes,
    Role,
    StoredBytes,
)
from nodes.frameworks.state.trees import is_user_defined
from nodes.frameworks.state.variables import MAX_ATTRIBUTE_BYTES, fingerprint
from nodes.frameworks.torch import devices, internals
from nodes.frameworks.torch.buffers.statistics import STATISTICS
from nodes.frameworks.torch.internals import plain_name
from nodes.frameworks.torch.sparse.row_sources import RunRows
from nodes.frameworks.torch.state import applied_gradients, tensors
from nodes.frameworks.torch.state.frozen import frozen_entries
from nodes.frameworks.torch.transfers import HostTransfers

MAX_ENTRIES = 1000
"""A module's list or dict with more entries is taken for set-up, such as a vocabulary."""
_NUMBERS = (bool, int, float, type(None))


def _parameters(optimizer: Any) -> dict[int, Any]:
    return dict(enumerate(p for group in optimizer.param_groups for p in group["params"]))


def _gradients(parameters: Mapping[Any, Any]) -> dict[str, Any]:
    return {
        "requires_grad": {name: p.requires_grad for name, p in parameters.items()},
        "grad": {name: applied_gradients.capture_gradient(p) for name, p in parameters.items()},
    }


def _restore_gradients(parameters: Mapping[Any, Any], tree: Any) -> None:
    for name, parameter in parameters.items():
        parameter.requires_grad_(tree["requires_grad"][name])
        grad, is_applied, is_always_cleared = tree["grad"][name]
        if isinstance(grad, torch.Tensor):
            grad = _like(parameter, grad.to(parameter.device))
        applied_gradients.restore_gradient(
            parameter, grad, is_applied=is_applied, is_always_cleared=is_always_cleared
        )


def _follow_conversion(parameter: Any, saved: Any) -> None:
    """Give a frozen parameter its saved type. A quantized layer converts its bias in its first call."""
    is_frozen = not (parameter.requires_grad or saved.requires_grad)
    if is_frozen and saved.dtype != parameter.dtype and saved.shape == parameter.shape:
        parameter.data = saved.to(parameter.device)


def _like(parameter: Any, tensor: Any) -> Any:
    """Give a loaded tensor the memory format of its parameter, such as channels last.

    Fused optimizers walk through a parameter, its gradient and its state in the order of memory. With
    different formats, they would silently pair the wrong elements.
    """
    if tensor.is_sparse or tensor.shape != parameter.shape or parameter.is_contiguous():
        return tensor
    if tensors.is_wrapper(tensor) or tensor.stride() == parameter.stride():
        return tensor
    return torch.empty_like(parameter, dtype=tensor.dtype, device=tensor.device).copy_(tensor)


class _Torch(Framework):
    """See `Framework`."""

    format = "pt"
    module_attributes = internals.MODULE_ATTRIBUTES
    first_hook = sys.maxsize

    def is_tensor(self, value: object) -> bool:
        if not issubclass(type(value), torch.Tensor):
            return super().is_tensor(value)
        tensor: Any = value
        special = tensor.is_quantized or tensor.is_meta or tensor.is_nested
        return tensor.layout == torch.strided and not (
            special or torch.nn.parameter.is_lazy(tensor) or tensors.is_wrapper(tensor)
        )

    def is_plain_tensor(self, value: object) -> bool:
        return self.is_tensor(value) and not tensors.has_parts(value)

    def layout(self, tensor: Any) -> TensorLayout:
        if not isinstance(tensor, torch.Tensor):
            return super().layout(tensor)
        dtype = str(tensor.dtype).removeprefix("torch.")
        trainable = tensor.requires_grad and tensor.is_leaf
        return TensorLayout(
            dtype, list(tensor.shape), devices.describe(tensor.device), tensor.nbytes, trainable
        )

    def uses_accelerator(self) -> bool:
        return bool(devices.model_device().type != "cpu")

    def is_device_name(self, value: object) -> bool:
        return type(value) is str and devices.is_name(value)

    def address(self, tensor: Any) -> Hashable:
        if not isinstance(tensor, torch.Tensor):
            return super().address(tensor)
        return tensor.data_ptr() or id(tensor), tensor.dtype, tensor.shape, tensor.stride()

    def to_numpy(self, tensor: Any) -> npt.NDArray[Any]:
        if not isinstance(tensor, torch.Tensor):
            return super().to_numpy(tensor)
        narrow = tensor.is_floating_point() and tensor.itemsize < 4
        return np.asarray((tensor.float() if narrow else tensor).numpy(force=True))

    def to_bytes(self, tensor: Any) -> Bytes:
        if not isinstance(tensor, torch.Tensor):
            return super().to_bytes(tensor)
        return np.asarray(tensors.bytes_of(tensor).cpu().numpy())

    def from_bytes(self, data: Bytes, layout: TensorLayout, into: Any = None) -> Any:
        if layout.device == "numpy":
            return super().from_bytes(data, layout, into)
        dtype = getattr(torch, layout.dtype)
        values = torch.frombuffer(data, dtype=dtype) if data.size else torch.empty(0, dtype=dtype)
        values = values.reshape(layout.shape)
        if into is None or into.is_inference() or 0 in into.stride():
            device = devices.find(layout.device) if into is None else into.device
            if device.type == "mps" and dtype == torch.float64:  # which that device lacks
                device = "cpu"
            return values.to(device, copy=True).requires_grad_(layout.trainable)
        into.detach().copy_(values)
        return into

    def from_file(self, stored: StoredBytes, layout: TensorLayout, into: Any = None) -> Any:
        if layout.device == "numpy" or layout.size <= PIECE_BYTES:
            return super().from_file(stored, layout, into)
        if into is None:
            empty = self.from_bytes(np.empty(0, np.uint8), layout._replace(shape=[0]))
            into = empty.new_empty(layout.shape, requires_grad=layout.trainable)
        elif into.is_inference() or 0 in into.stride():
            into = into.new_empty(layout.shape, requires_grad=layout.trainable)
        start = 0
        for piece in self.split(into.detach()):
            data = stored.file.read_bytes(stored.name, slice(start, start + piece.nbytes))
            piece.copy_(torch.frombuffer(data, dtype=piece.dtype).view(piece.shape))
            start += piece.nbytes
        return into

    def cpu_kernels(self) -> str:
        return str(torch.backends.cpu.get_cpu_capability())

    def digest(self, tensor: Any) -> int | None:
        if getattr(tensor, "is_cpu", True):
            return None
        sums = torch.cat([tensors.sums_of(piece) for piece in self.split(tensor.detach())])
        return self.checksum(sums)

    def copy(self, tensor: Any) -> Any:
        if not isinstance(tensor, torch.Tensor):
            return super().copy(tensor)
        if tensor.requires_grad:
            return tensor.clone()
        return torch.empty_like(tensor, pin_memory=tensor.is_pinned()).copy_(tensor)

    def take_rows(self, array: Any, rows: npt.NDArray[np.int64]) -> Any:
        if not isinstance(array, torch.Tensor):
            return super().take_rows(array, rows)
        return array[HostTransfers().upload(rows, array.device)]

    def alias(self, tensor: Any, layout: TensorLayout) -> Any:
        detach = getattr(tensor, "requires_grad", False) and not layout.trainable
        tensor = tensor.detach() if detach else tensor
        if (
            layout.device in (ACCELERATOR, HOST)
            and self.uses_accelerator()
            and not layout.trainable
        ):
            return tensor.to(devices.find(layout.device))
        return tensor

    def label(self, value: Any) -> str:
        return super().label(internals.uncompiled(value))

    def role(self, value: Any) -> Role | None:
        cls = type(value)  # isinstance() would follow a weak proxy, which may be dead
        if issubclass(cls, torch.nn.Module):
            return "model"
        if issubclass(cls, torch.optim.Optimizer):
            return "optimizer"
        return "other" if issubclass(cls, torch.amp.GradScaler) else None

    def parameters(self, value: Any) -> Iterable[Any]:
        if isinstance(value, torch.optim.Optimizer):
            return _parameters(value).values()
        return list(value.parameters())

    def capture(self, value: Any) -> tuple[str, Any] | None:
        if tensors.has_parts(value):
            return "tensor", tensors.capture_subclass(value, _is_data)
        if isinstance(value, torch.Tensor) and value.is_quantized:
            return "quantized", tensors.capture_quantized(value)
        if isinstance(value, torch.nn.Module):
            with RunRows.hidden():
                return "module", _capture_module(value)
        if isinstance(value, torch.optim.Optimizer):
            # It may train tensors that belong to no module, such as a temperature.
            parameters = _parameters(value)
            # A scheduler warns if it finds that the optimizer has never stepped.
            local = {**_gradients(parameters), "stepped": internals.has_stepped(value)}
            own = {"parameters": parameters, LOCAL: local}
            return "optimizer", {**devices.without_kernel_flags(value.state_dict()), **own}
        if isinstance(value, torch.amp.GradScaler):  # which only some workers may have enabled
            return "object", {LOCAL: value.state_dict()}
        if isinstance(value, torch.Generator):
            return "torch.Generator", devices.capture_generator(value)
        if isinstance(value, torch.Tensor) and value.is_sparse:
            return "torch.sparse", (*internals.sparse_parts(value), list(value.shape))
        if isinstance(value, torch.device):
            # In a worker that trains on its CPU, a script's `device` is that of the model.
            role = devices.describe(value)
            return "torch.device", {LOCAL: ACCELERATOR if role == CPU else role}
        if isinstance(value, torch.dtype | torch.Size):
            size = isinstance(value, torch.Size)
            return f"torch.{type(value).__name__}", list(value) if size else str(value)
        return super().capture(value)

    def restore(self, kind: str, tree: Any, into: Any) -> Any:
        if kind == "torch.Generator":
            return devices.restore_generator(tree, into)
        if kind == "torch.sparse":
            return torch.sparse_coo_tensor(*tree, device=tree[1].device, check_invariants=True)
        if kind == "torch.dtype":
            return getattr(torch, tree.removeprefix("torch."))
        if kind == "torch.device":
            return into or devices.find(tree[LOCAL])
        if kind == "torch.Size":
            return torch.Size(tree)
        if kind == "tensor":
            return tensors.restore_subclass(tree, into)
        if kind == "quantized":
            return tensors.restore_quantized(tree)
        if kind == "module" and into is not None:
            with RunRows.hidden():
                _restore_module(into, tree)
        elif kind == "optimizer" and into is not None:
            _restore_optimizer(into, tree)
        elif isinstance(into, torch.amp.GradScaler):
            into.load_state_dict(tree[LOCAL] or into.state_dict())
        else:
            return super().restore(kind, tree, into)
        return into

    def extend(self, kind: str, tree: Any, into: Any) -> None:
        if kind != "optimizer":
            return
        for group in tree["param_groups"][len(into.param_groups) :]:
            added = [tree["parameters"][index] for index in group["params"]]
            if all(isinstance(one, torch.nn.Parameter) for one in added):  # of a loaded model
                into.add_param_group({"params": added})

    def begin_loop(self) -> None:
        self.first_hook = internals.next_hook_id()

    def frozen(self, value: Any) -> Mapping[str, Any]:
        if not isinstance(value, torch.nn.Module):
            return {}
        with RunRows.hidden():
            return {plain_name(name): entry for name, entry in frozen_entries(value).items()}

    def running_statistics(self, value: Any) -> list[Any]:
        if self.role(value) != "model":
            return []
        tables = map(internals.buffers_of, filter(internals.is_normalization, value.modules()))
        buffers = (table.get(name) for table in tables for name in STATISTICS)
        return list(filter(self.is_tensor, buffers))

    def get_generators(self) -> dict[str, bytes]:
        return devices.get_generators()

    def set_generators(self, states: Mapping[str, bytes]) -> None:
        devices.set_generators(states)

    def seed_generators(self, seed: int) -> None:
        devices.seed_generators(seed)


def _is_data(value: Any, depth: int = 0) -> bool:
    """Return True for a small tree of numbers, tensors and strings, but not for a host's own path."""
    if type(value) in (list, tuple, dict):
        parts = [*value, *value.values()] if type(value) is dict else value
        return (
            depth < 3 and len(value) <= MAX_ENTRIES and all(_is_data(p, depth + 1) for p in parts)
        )
    if TORCH.is_tensor(value) or tensors.has_parts(value):
        return getattr(value, "grad_fn", None) is None and value.nbytes <= MAX_ATTRIBUTE_BYTES
    if type(value) is str:
        return not os.path.isabs(value)
    return (
        type(value) in _NUMBERS or isinstance(value, np.number | torch.dtype) or is_generator(value)
    )


def _signature(module: Any) -> str:
    """Return a module's class name and the number of hooks that the training loop has added.

    Neither can be loaded from a saved state, so they can only be compared.
    """
    hooks = internals.hooks_of(module)
    count = sum(key >= TORCH.first_hook and is_user_defined(hook) for key, hook in hooks)
    name = type(module).__name__
    return f"{name} with {count} hooks from the loop" if count else name


def attributes_of(module: Any) -> dict[str, Any]:
    """Return the plain attributes that a loop may change, such as a dropout rate or a pruning mask."""
    is_own = is_user_defined(type(module))
    found = dict[str, Any]()
    for key, value in vars(module).items():
        is_private = key in internals.MODULE_ATTRIBUTES or (key.startswith("_") and not is_own)
        if type(value) in (bool, int, float) or (not is_private and _is_data(value)):
            found[key] = value
    return found | {"training": module.training, "(class)": _signature(module)}


def _capture_module(module: Any) -> dict[str, Any]:
    state = {plain_name(name): one for name, one in module.state_dict(keep_vars=True).items()}
    buffers = {plain_name(name): one for name, one in module.named_buffers()}
    # A worker may have filled these from a mark or a preview, before the script cleared them.
    for prefix, owner in module.named_modules():
        for key, buffer in internals.buffers_of(owner).items():
            if buffer is None:
                buffers[plain_name(f"{prefix}.{key}".lstrip("."))] = None
    local = {
        "buffers": {name: one for name, one in buffers.items() if name not in state},
        "attributes": [attributes_of(one) for one in module.modules()],
        **_gradients({plain_name(name): p for name, p in module.named_parameters()}),
    }
    return {**state, LOCAL: local}


def _unloaded(module: Any, state: Mapping[str, Any]) -> list[str]:
    """Return the keys at which a module's state dict differs from ``state``."""
    own = module.state_dict(keep_vars=True)
    return [
        key
        for key in {**own, **state}
        if own.get(key) is not state.get(key)
        and fingerprint(own.get(key), TORCH) != fingerprint(state.get(key), TORCH)
    ]


def _load_state_dict(module: Any, saved: Mapping[str, Any]) -> None:
    """Load a state dict, most of whose tensors are the module's own, and are filled already.

    Quantized layers may reject entries that they have saved themselves. That is harmless if they end
    up with the saved values anyway.
    """
    state = module.state_dict(keep_vars=True)
    names = {plain_name(name): name for name in state}
    state.clear()  # it keeps the modules' versions in an attribute
    complete = {names.get(name, name): value for name, value in saved.items()}
    state.update(complete)
    try:
        module.load_state_dict(state)
    except RuntimeError:
        for key in state.keys() - _unloaded(module, complete):
            del state[key]
        if state:
            module.load_state_dict(state, strict=False)
        differing = _unloaded(module, complete)
        if differing:
            raise ValueError(f"load_state_dict() does not restore {differing[0]}") from None


def _restore_module(module: Any, tree: Any) -> None:
    state = dict(tree)
    local = state.pop(LOCAL)
    parameters = {plain_name(name): p for name, p in module.named_parameters()}
    for name, parameter in parameters.items():
        saved = state.get(name, parameter)
        _follow_conversion(parameter, saved)
        if saved.dtype != parameter.dtype:  # load_state_dict would convert it silently
            raise TypeError(f"{name} is {parameter.dtype} here, but {saved.dtype} there")
    # A script may replace a buffer by one of another shape, clear it, or fill one that was None.
    for prefix, owner in module.named_modules():
        for key, buffer in list(internals.buffers_of(owner).items()):
            name = plain_name(f"{prefix}.{key}".lstrip("."))
            saved = state.get(name, local["buffers"].get(name, buffer))
            if saved is buffer:
                continue
            if saved is not None and buffer is not None:
                saved = saved.to(buffer.device)
            internals.buffers_of(owner)[key] = saved
    _load_state_dict(module, state)
    for (name, one), attributes in zip(module.named_modules(), local["attributes"], strict=True):
        if (cls := attributes.pop("(class)")) != _signature(one):
            raise TypeError(f"{name} is a {_signature(one)} here, but a {cls} there")
        for key, value in attributes.items():
            own = getattr(one, key, None)
            if own is not value and not (type(own) is type(value) in _NUMBERS and own == value):
                setattr(one, key, value)
    _restore_gradients(parameters, local)


def _restore_optimizer(optimizer: Any, tree: Any) -> None:
    state = dict(tree)
    parameters = _parameters(optimizer)
    local = state.pop(LOCAL)
    saved = state.pop("parameters")
    devices.adapt_to_kernels(state, optimizer)
    with getattr(torch.optim, "preserve_state_dtype_on_load", contextlib.nullcontext)():
        optimizer.load_state_dict(state)
    internals.set_stepped(optimizer, stepped=local["stepped"])
    for index, parameter in parameters.items():
        if saved[index].shape != parameter.shape:
            raise ValueError(f"parameter {index} has the shape {list(saved[index].shape)} there")
        _follow_conversion(parameter, saved[index])
        if saved[index] is not parameter and saved[index].data_ptr() != parameter.data_ptr():
            raise ValueError(
                f"parameter {index} is another tensor there, as if a layer was replaced"
            )
        # A PyTorch that cannot preserve the state's type has converted it, which may round it.
        for key, value in state["state"].get(index, {}).items():
            if isinstance(value, torch.Tensor):
                own = optimizer.state[parameter]
                own[key] = _like(parameter, value.to(own[key].device))
    _restore_gradients(parameters, local)


TORCH = _Torch()
