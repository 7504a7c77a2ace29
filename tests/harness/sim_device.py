"""The PyTorch device "sim", which computes on the CPU, but has the rules of a GPU.

Its tensors are plain ``torch.Tensor`` objects on PyTorch's PrivateUse1 backend. As on CUDA:

- An operator refuses tensors on two devices, and ``numpy()`` refuses a tensor on this one.
- It has its own random numbers, and its backward pass runs in another thread.
- A non-blocking copy to pinned memory arrives only when the host waits for it. Until then, new pinned
  memory holds NaN. Changing the source of a non-blocking copy from pinned memory too early is an error.

It has one stream, and no sparse tensors, LSTM, GRU, autocast, ``torch.compile`` or ``torch.Generator``.
Tensors may be on "sim:1" too, but only "sim:0" can run a backward pass.

Importing this module makes the device the accelerator of the whole process, which cannot be undone, and
must precede the first backward pass. So only scripts and ``device_cases.py`` import it.
"""

from __future__ import annotations

import contextlib
import ctypes
from collections import Counter, deque
from collections.abc import Callable, Iterator
from functools import partial
from types import SimpleNamespace
from typing import Any

import torch
from torch.utils._device import _device_constructors
from torch.utils.backend_registration import _setup_privateuseone_for_python_backend

from nodes.frameworks.torch import transfers

COUNTS = Counter[str]()
"""The numbers of "uploads", "downloads", "uploaded bytes", "downloaded bytes" and "waits"."""
aten = torch.ops.aten
_CPU = torch.device("cpu")
_CPU_KERNEL = torch.DispatchKeySet(torch.DispatchKey.CPU)
_TAKE_CPU_INDICES = (aten.index, aten.index_put_, aten._index_put_impl_)
_generators = [torch.Generator(), torch.Generator()]
_current = [0]  # the stack of current devices

# Memory


def _empty(dtype: Any, index: int) -> Any:
    """Return an empty tensor on a device. Only DLPack can create one with an index other than 0."""
    if not index:
        return torch._C._acc.create_empty_tensor((0,), dtype)
    capsule = torch.to_dlpack(_empty(dtype, 0))
    signature = ctypes.PYFUNCTYPE(ctypes.POINTER(ctypes.c_int32), ctypes.py_object, ctypes.c_char_p)
    fields = signature(("PyCapsule_GetPointer", ctypes.pythonapi))(capsule, b"dltensor")
    fields[3] = index  # DLTensor.device.device_id
    return torch.from_dlpack(capsule)


def _alias(tensor: Any, device: Any) -> Any:
    """Return a tensor on ``device`` that shares the memory of one on another device."""
    owner = tensor.untyped_storage()
    if device == _CPU:
        alias = torch.empty(0, dtype=tensor.dtype, device=_CPU)
    else:
        device = torch.device("sim", device.index or 0)
        alias = _empty(tensor.dtype, device.index)
    storage = torch._C._construct_storage_from_data_pointer(
        owner.data_ptr(), device, owner.nbytes()
    )
    storage.owner = owner
    return _set(alias, storage, tensor.storage_offset(), tensor.shape, tensor.stride())


_set = partial(aten.set_.source_Storage_storage_offset.redispatch, _CPU_KERNEL)


def _on_host(value: Any) -> Any:
    if isinstance(value, torch.device):
        return _CPU
    if not torch.is_tensor(value) or value.is_cpu:
        return value
    if not value.numel():  # an operator may resize it
        return torch.empty(value.shape, dtype=value.dtype, device=_CPU)
    return _alias(value, _CPU)


def _resize(tensor: Any, size: Any, **_: Any) -> Any:
    if list(tensor.shape) == list(size):
        return tensor
    return _adopt(tensor, _on_host(tensor).clone().resize_(size))


def _adopt(tensor: Any, host: Any) -> Any:
    """Give a tensor on the device the memory and the shape of ``host``."""
    storage = _alias(host, tensor.device).untyped_storage()
    return _set(tensor, storage, host.storage_offset(), host.shape, host.stride())


def _copy_storage(storage: Any, device: Any = None, **_: Any) -> Any:
    """Copy a storage for ``deepcopy`` and ``torch.load``, which would need an allocator."""
    tensor = torch.empty(0, dtype=torch.uint8, device=storage.device).set_(storage)
    return tensor.to(device or storage.device, copy=True).untyped_storage()


def _is_pinned(tensor: Any) -> bool:
    return hasattr(tensor.untyped_storage(), "is_page_locked")


def _allocate(factory: Any, *args: Any, pin_memory: bool = False, **options: Any) -> Any:
    tensor = factory(*args, **options)
    if pin_memory:
        assert tensor.is_cpu, "only CPU tensors can be pinned"
        tensor.untyped_storage().fill_(255).is_page_locked = True
    return tensor


def _pin(tensor: Any) -> Any:
    if _is_pinned(tensor):
        return tensor
    return torch.empty_like(tensor, pin_memory=True).copy_(tensor)


# Transfers


class _Stream:
    """The non-blocking copies, which finish as late as they may."""

    def __init__(self) -> None:
        self.pending = deque[Callable[[], object]]()
        self.finished = 0

    @property
    def issued(self) -> int:
        return self.finished + len(self.pending)

    def is_capturing(self) -> bool:
        return False  # PyTorch's optimizers ask whether a graph is being recorded

    def finish(self, count: int) -> None:
        while self.finished < count:
            self.finished += 1
            self.pending.popleft()()

    def synchronize(self, *_: Any) -> None:
        COUNTS["waits"] += 1
        self.finish(self.issued)

    def record_event(self) -> _Event:
        return _Event()


class _Event:
    """A place in the stream. The device reaches it when it is awaited, or queried a second time."""

    def __init__(self) -> None:
        self._place = _stream.issued
        self._was_queried = False

    def query(self) -> bool:
        if self._was_queried:
            _stream.finish(self._place)
        self._was_queried = True
        return _stream.finished >= self._place

    def synchronize(self) -> None:
        COUNTS["waits"] += _stream.finished < self._place
        _stream.finish(self._place)


_stream = _Stream()


def _copy(source: Any, target: Any, non_blocking: bool = False) -> Any:
    if source.is_cpu or target.is_cpu:
        direction = "upload" if source.is_cpu else "download"
        host = source if source.is_cpu else target
        COUNTS[f"{direction}s"] += 1
        COUNTS[f"{direction}ed bytes"] += host.nbytes
        if not (non_blocking and _is_pinned(host)):
            _stream.synchronize()
        elif target.is_cpu:
            _stream.pending.append(partial(target.data.copy_, _on_host(source).clone()))
            target.untyped_storage().last_download = _stream.issued
            return target
        else:
            _stream.finish(getattr(source.untyped_storage(), "last_download", 0))
            _stream.pending.append(partial(_check_unchanged, source, source.clone()))
    _on_host(target).copy_(_on_host(source))
    return target


def _check_unchanged(source: Any, uploaded: Any) -> None:
    if not torch.allclose(source, uploaded, rtol=0, atol=0, equal_nan=True):
        raise RuntimeError("pinned memory was overwritten before its copy to sim had finished")


def _to_copy(tensor: Any, non_blocking: bool = False, **options: Any) -> Any:
    options["pin_memory"] = non_blocking and options.get("device") == _CPU
    return _copy(tensor, torch.empty_like(tensor, **options), non_blocking)


# Operators


@contextlib.contextmanager
def _own_random_numbers(device: Any) -> Iterator[None]:
    generator = _generators[device.index or 0]
    saved = torch.get_rng_state()
    torch.set_rng_state(generator.get_state())
    try:
        yield
    finally:
        generator.set_state(torch.get_rng_state())
        torch.set_rng_state(saved)


def _map(function: Any, tree: Any) -> Any:
    """Apply a function to each leaf. PyTorch's ``tree_map`` would take most of an operator's time."""
    if isinstance(tree, (list, tuple)):
        return type(tree)([_map(function, one) for one in tree])
    if isinstance(tree, dict):
        return {key: _map(function, one) for key, one in tree.items()}
    return function(tree)


def _tensors(tree: Any) -> list[Any]:
    leaves: list[Any] = []
    _map(leaves.append, tree)
    return [one for one in leaves if isinstance(one, torch.Tensor)]


def _compute(operator: Any, *args: Any, **options: Any) -> Any:
    """Run an operator's CPU kernel on the memory of its arguments."""
    if operator.is_view or operator.overloadpacket is aten.set_:
        return operator.redispatch(_CPU_KERNEL, *args, **options)
    tensors = _tensors((args, options))
    devices = {one.device for one in tensors if one.dim() or not one.is_cpu}
    if operator.overloadpacket in _TAKE_CPU_INDICES and not args[0].is_cpu:
        devices.discard(_CPU)
    if torch.is_tensor(options.get("out")):  # a scalar on the CPU may only be read
        devices.add(options["out"].device)
    if len(devices) > 1:
        raise RuntimeError(f"{operator} got tensors on two devices: {sorted(map(str, devices))}")
    device = options.get("device") or devices.pop()
    host_args, host_options = _map(_on_host, (args, options))
    hosts = _tensors((host_args, host_options))
    originals = dict(zip(map(id, hosts), tensors, strict=True))
    is_random = torch.Tag.nondeterministic_seeded in operator.tags
    with _own_random_numbers(device) if is_random else contextlib.nullcontext():
        result = operator(*host_args, **host_options)

    def on_device(value: Any) -> Any:
        if not torch.is_tensor(value):
            return value
        original = originals.get(id(value))
        if original is None:
            return _alias(value, device)
        return original if original.shape == value.shape else _adopt(original, value)

    return _map(on_device, result)


@contextlib.contextmanager
def _select(device: Any) -> Iterator[None]:
    _current.append(device.index or 0)
    try:
        yield
    finally:
        _current.pop()


_setup_privateuseone_for_python_backend(
    "sim",
    SimpleNamespace(
        is_available=lambda: True,
        is_initialized=lambda: True,
        _is_in_bad_fork=lambda: False,
        current_device=lambda: 0,
        device_count=lambda: 2,
        get_device_name=lambda *_: "a simulated GPU",
        get_amp_supported_dtype=lambda: [torch.float16, torch.bfloat16],
        device=_select,
        synchronize=_stream.synchronize,
        manual_seed=lambda seed: _generators[_current[-1]].manual_seed(seed ^ 0x5151),
        manual_seed_all=lambda seed: [one.manual_seed(seed ^ 0x5151) for one in _generators],
        get_rng_state=lambda *_: _generators[_current[-1]].get_state(),
        set_rng_state=lambda state, *_: _generators[_current[-1]].set_state(state),
    ),
)
_fallback = torch.library.Library("_", "IMPL")
_fallback.fallback(_compute, "PrivateUse1")
_kernels = torch.library.Library("aten", "IMPL", "PrivateUse1")
_kernels.impl("_copy_from", _copy)
_kernels.impl("_to_copy", _to_copy)
_kernels.impl("resize_", _resize)
_kernels.impl("_local_scalar_dense", lambda tensor: tensor.cpu().item())
# This lets Module.to() keep the identity of each parameter.
_kernels.impl("_has_compatible_shallow_copy_type", lambda one, other: one.layout == other.layout)
# The default kernels of these would not reach the fallback, or would round otherwise than the CPU's.
for _name in ("convolution", "convolution_backward", "native_layer_norm", "native_group_norm"):
    _kernels.impl(_name, partial(_compute, getattr(aten, _name).default))
# The default kernel wraps the scalar in a tensor, which a fallback in Python gets as a number again.
_kernels.impl(aten.bitwise_and.Scalar, partial(_compute, aten.bitwise_and.Scalar))
# Under a dispatch mode, torch.tensor() cannot use a fallback that is written in Python.
for _operator in (aten.empty.memory_format, aten.empty_strided.default):
    _kernels.impl(_operator, partial(_compute, _operator))

# A backend in Python cannot register allocators and streams.
_device_constructors()  # caches the original functions, for `with torch.device(...)`
torch.empty = partial(_allocate, torch.empty)
torch.empty_like = partial(_allocate, torch.empty_like)
torch.Tensor.pin_memory = _pin
torch.Tensor.is_pinned = _is_pinned
torch.UntypedStorage.clone = _copy_storage
torch.UntypedStorage.to = _copy_storage
torch.accelerator.current_stream = lambda *_: _stream
torch.accelerator.empty_cache = lambda: None
torch.accelerator.synchronize = _stream.synchronize
transfers._ASYNCHRONOUS += ("sim",)
