"""Recognizes the frozen tensors that every worker has created itself, so that no state includes them.

A frozen tensor is *original* while it has the values that it had at the first ``prepare``. A state
has only its checksum. PyTorch does not record a write through ``.data``, so a tensor is read each time
before it is left out. An accelerator does that in its own memory; see `Framework.digest`.

A worker on another kind of device may have created a tensor with other rounding errors. It keeps its
own values, and calls them by the run's checksum from then on. So all workers are compared with the
run's first one, and small differences cannot add up over many joins.
"""

from __future__ import annotations

import weakref
from collections import UserDict, deque
from collections.abc import Hashable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from nodes.frameworks.state.framework import Bytes, Framework
from nodes.frameworks.state.projections import Projection, project
from nodes.frameworks.state.trees import Packer
from paramserver.errors import UserError

MAX_COPIED_BYTES = 32 << 20
"""The maximum total size of the copies that a worker keeps of original tensors, in bytes."""


class _Initial(NamedTuple):
    """What is known about a tensor as it was at the first ``prepare``."""

    dtype: str
    checksum: int
    digest: int | None
    place: int  # in `FrozenBase.tensors`


class FrozenBase(NamedTuple):
    """The checksum and the projection of each frozen tensor, and the device that created them."""

    device: str
    tensors: list[tuple[int, Sequence[Any] | None]]


class FrozenTensors:
    """The frozen tensors of the models in ``objects``, which the first ``prepare`` has got by name.

    ``kind`` is this worker's `Description.kind`.

    Attributes:
        base: Describes the tensors for a saved state, as the run knows them.
        rounded: This worker's checksum and the run's, for the tensors that differ by rounding.
    """

    def __init__(self, framework: Framework, objects: Mapping[str, Any], kind: str = "") -> None:
        self._own = FrozenBase(f"{kind}, {framework.cpu_kernels()}", [])
        self.base = self._own
        self.rounded: set[tuple[int, int]] = set()
        self._framework = framework
        self._initial = weakref.WeakKeyDictionary[Any, dict[str, _Initial]]()
        self._checksums: set[int] = set()
        self._addresses: set[Hashable] = set()
        self._copies: dict[int, Bytes] = {}
        for _, model, key, tensor in self._find(objects):
            checksum = framework.checksum(tensor)
            dtype = framework.layout(tensor).dtype
            initial = _Initial(dtype, checksum, framework.digest(tensor), len(self._own.tensors))
            self._own.tensors.append((checksum, project(tensor, framework)))
            self._initial.setdefault(model, {})[key] = initial
            self._checksums.add(checksum)
            self._addresses.add(framework.address(tensor))

    def _find(self, values: Mapping[Any, Any]) -> Iterator[tuple[str, Any, str, Any]]:
        """Yield (model's name, model, name within the model, tensor) for each frozen tensor."""
        framework = self._framework
        for name, value in values.items():
            if isinstance(value, dict | UserDict):
                yield from self._find({f"{name}.{key}": one for key, one in value.items()})
            elif isinstance(value, list | tuple | deque):
                yield from self._find({name: dict(enumerate(value))})
            else:
                for key, leaf in Packer(framework).leaves(framework.frozen(value), ""):
                    if framework.is_tensor(leaf):
                        yield name, value, key, leaf

    def _known(self, objects: Mapping[str, Any]) -> Iterator[tuple[str, Any, _Initial]]:
        """Yield the name, value and record of each tensor that was frozen at first, and still is."""
        if self._initial:
            for name, model, key, tensor in self._find(objects):
                if key in self._initial.get(model, ()):
                    yield name + key, tensor, self._initial[model][key]

    def converted(self, objects: Mapping[str, Any]) -> set[str]:
        """Return the names of the frozen tensors that have been converted to another type."""
        return {
            name
            for name, tensor, initial in self._known(objects)
            if self._framework.layout(tensor).dtype != initial.dtype
        }

    def originals(self, objects: Mapping[str, Any]) -> OriginalTensors:
        """Read the frozen tensors of the named ``objects``, and return those that are original."""
        found = OriginalTensors(self._framework)
        for name, tensor, initial in self._known(objects):
            digest = self._framework.digest(tensor)
            if digest is None or initial.digest is None:
                is_original = self._framework.checksum(tensor) == initial.checksum
            else:
                is_original = digest == initial.digest
            if is_original:
                found.add(name, tensor, self.base.tensors[initial.place][0])
        return found

    def keep_copy(self, tensor: Any) -> None:
        """Copy a tensor if it is original, before a worker that catches up overwrites it.

        That worker goes back in time. For example, an epoch unfreezes a layer, so the saved state has
        the trained layer. The mark at the start of that epoch then asks for the original again.
        """
        framework = self._framework
        if tensor is None or framework.address(tensor) not in self._addresses:
            return
        if sum(map(len, self._copies.values())) + framework.layout(tensor).size <= MAX_COPIED_BYTES:
            checksum = framework.checksum(tensor)
            if checksum in self._checksums:
                aliases = [theirs for own, theirs in self.rounded if own == checksum]
                copy = framework.to_bytes(tensor).copy()
                self._copies |= dict.fromkeys([checksum, *aliases], copy)

    def fetch(self, checksum: int, into: Any, name: str, *, final: bool) -> Bytes | None:
        """Return the bytes of a tensor that a state has left out, or None if ``into`` has them.

        Only the ``final`` load reads the tensor. It raises `UserError` if this worker lacks the values.
        """
        if checksum in self._copies:
            return self._copies[checksum]
        if into is None:
            raise _differs(name)
        own = self._framework.checksum(into) if final else checksum
        if own != checksum and (own, checksum) not in self.rounded:
            raise _differs(name)
        return None

    def adopt(self, base: FrozenBase) -> None:
        """Take the run's checksums for the tensors that another device has rounded differently."""
        if len(base.tensors) != len(self._own.tensors):
            return
        is_unlike = base.device != self._own.device
        self.base = FrozenBase(base.device, [])
        for own, theirs in zip(self._own.tensors, base.tensors, strict=True):
            if is_unlike and own[0] != theirs[0] and _are_close(own[1], theirs[1]):
                self.rounded.add((own[0], theirs[0]))
                self._checksums.add(theirs[0])
                self.base.tensors.append(theirs)
            else:
                self.base.tensors.append(own)

    def require(self, checksums: Mapping[str, int]) -> None:
        """Raise `UserError` unless this worker has created the tensors that a state has left out."""
        for name, checksum in checksums.items():
            if checksum not in self._checksums:
                raise _differs(name)


class OriginalTensors:
    """The checksums of the tensors that are original at one moment.

    A tensor is found by its address, because an optimizer or a variable may refer to it too. It is also
    found by its name, because a quantized layer creates some tensors anew for each state dict.
    """

    def __init__(self, framework: Framework) -> None:
        self._framework = framework
        self._checksums: dict[Hashable, int] = {}
        self._tensors: list[Any] = []  # which keeps their addresses from being reused

    def add(self, name: str, tensor: Any, checksum: int) -> None:
        """Record that a tensor is original."""
        self._checksums[name] = checksum
        self._checksums[self._framework.address(tensor)] = checksum
        self._tensors.append(tensor)

    def checksum(self, value: Any, name: str = "") -> int | None:
        """Return the checksum of an original tensor, or None for any other value."""
        if not self._checksums or not self._framework.is_tensor(value):
            return None
        return self._checksums.get(self._framework.address(value), self._checksums.get(name))


def _are_close(own: Sequence[Any] | None, other: Sequence[Any] | None) -> bool:
    return own is not None and other is not None and Projection(*own).is_close(Projection(*other))


def _differs(name: str) -> UserError:
    return UserError(
        f"the frozen parameter {name} differs from the run's: every worker and every resume must load "
        "the same base model in the same type. If the script quantizes it, unlike GPUs or CPUs may "
        "round too differently: quantize it once, save it, and load that copy everywhere"
    )
