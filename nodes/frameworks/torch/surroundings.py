"""Finds the script's tensors that are outside its model, and detects whether the loop modifies them."""

from __future__ import annotations

import contextlib
import gc
import weakref
from bisect import bisect_left
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from typing import Any

import torch

from nodes.frameworks.torch.model import MOVING_AVERAGES, checksum
from paramserver.errors import UserError


class Surroundings:
    """The tensors outside the model that a loop might train or average.

    These are the buffers of other modules, other parameters, and copies or views of the trained
    parameters. Every worker has its own instances of them, and computes only some of the microbatches.
    If the loop updated them, the result would therefore depend on the number of workers.

    Args:
        model: The script's module.
        trained: Its trained parameters, with their names.

    Attributes:
        aliased: The trained parameters whose memory another tensor refers to.
    """

    def __init__(self, model: Any, trained: Mapping[Any, str]) -> None:
        self.aliased: set[Any] = set()
        self._watched: list[tuple[str, Callable[[], Any]]] = []
        self._copies: list[tuple[str, Callable[[], Any]]] = []
        self._search(model, trained)
        if self._copies:
            gc.collect()  # a copy that is garbage now would later seem to have been replaced
            self._copies = [(name, get) for name, get in self._copies if get() is not None]
        self._watched += self._copies
        self._checksums = [_checksum(get()) for _, get in self._watched]

    def _search(self, model: Any, trained: Mapping[Any, str]) -> None:
        own = {id(one) for one in (*model.modules(), *model.parameters())}
        own |= {id(tensor) for module in model.modules() for _, tensor in _buffers(module)}
        modules, tensors = _live_objects(own)
        shapes = {parameter.shape for parameter in trained if parameter.numel()}
        originals = {_key(parameter): parameter for parameter in trained if parameter.numel()}
        ordered = sorted(trained, key=torch.Tensor.data_ptr)
        starts = [parameter.data_ptr() for parameter in ordered]
        for tensor in tensors:
            with contextlib.suppress(RuntimeError):  # it has no plain storage
                start = tensor.data_ptr()
                first, stop = bisect_left(starts, start), bisect_left(starts, start + tensor.nbytes)
                near = ordered[max(first - 1, 0) : stop]
                if aliased := [p for p in near if start < p.data_ptr() + p.nbytes]:
                    self.aliased.update(aliased)
                elif isinstance(tensor, torch.nn.Parameter) or (
                    tensor.requires_grad and tensor.is_leaf
                ):
                    name = f"a parameter of shape {list(tensor.shape)}"
                    self._watched.append((name, weakref.ref(tensor)))
                elif tensor.shape in shapes:
                    original = originals.get(_key(tensor))
                    if original is not None and is_copy(tensor, original):
                        self._copies.append((f"a copy of {trained[original]}", weakref.ref(tensor)))
        for module in modules:
            self._watched += [
                (f"{type(module).__name__}.{name}", partial(_buffer, weakref.ref(module), name))
                for name, tensor in _buffers(module)
                if id(tensor) not in own
            ]

    def check_unchanged(self) -> None:
        """Raise `UserError` if the script has modified one of the tensors. This hashes all of them."""
        replaced = [name for name, get in self._copies if get() is None]
        changed = replaced if len(replaced) > 1 else []  # one may be a variable that was reused
        for (name, get), before in zip(self._watched, self._checksums, strict=True):
            if (now := _checksum(get())) is not None and before not in (None, now):
                changed.append(name)
        if changed:
            raise UserError(
                f"the loop modified {changed[0]} outside the model, but each worker has its own: pass "
                "prepare() one module and one optimizer with all that is trained, and call eval() on "
                f"other modules. {MOVING_AVERAGES}"
            )


def _live_objects(excluded: set[int]) -> tuple[list[Any], list[Any]]:
    """Return the process's modules and plain tensors, except those whose ``id`` is excluded."""
    everything = gc.get_objects()
    # Types are compared directly, because isinstance() would run the code of lazy proxy objects.
    plain = {torch.Tensor, torch.nn.Parameter}
    kinds = plain | {k for k in set(map(type, everything)) if issubclass(k, torch.nn.Module)}
    found = [one for one in everything if type(one) in kinds and id(one) not in excluded]
    return [one for one in found if type(one) not in plain], [t for t in found if type(t) in plain]


def _buffers(module: Any) -> Iterator[tuple[str, Any]]:
    """Yield a module's own persistent buffers."""
    attributes = vars(module)  # its constructor may have failed
    local = attributes.get("_non_persistent_buffers_set", ())
    for name, tensor in attributes.get("_buffers", {}).items():
        if name not in local:
            yield name, tensor


def _buffer(module: Callable[[], Any], name: str) -> Any:
    return None if (owner := module()) is None else dict(_buffers(owner)).get(name)


def _key(tensor: Any) -> object:
    """Return a tensor's shape and first element, as a key for finding possible copies of it.

    Comparing keys is a cheap filter before a full comparison, because a dataset may hold millions of
    tensors.
    """
    return tensor.shape, tensor.detach()[(0,) * tensor.dim()].item()


def is_copy(tensor: Any, parameter: Any) -> bool:
    """Return True if ``tensor`` is a copy of ``parameter``.

    A tensor whose elements are all the same, such as zeros, does not count, because it may be equal by
    coincidence.
    """
    if tensor.requires_grad or not tensor.is_floating_point():
        return False
    return bool(torch.equal(tensor.to(parameter), parameter) and tensor.min() != tensor.max())


def _checksum(tensor: Any) -> str | None:
    """Return a tensor's hash, or None if the tensor was freed or has no values, like a lazy tensor."""
    with contextlib.suppress(RuntimeError, TypeError, ValueError):
        return None if tensor is None else checksum(tensor)
    return None
