"""The state that the main worker decides: ``run.state``, and the attributes of plain objects."""

from __future__ import annotations

import contextlib
import io
import itertools
import logging
import math
import sys
from collections.abc import Collection, Hashable, ItemsView, Iterator
from typing import Any

import msgpack
import xxhash

from nodes.frameworks.state.discovery import contents
from nodes.frameworks.state.framework import Framework
from nodes.frameworks.state.trees import CODE, Packer, is_user_defined, package_of

MAX_ELEMENTS = 200_000
"""The most elements in the containers of a small value. Reading that many takes about 0.1 s."""
MAX_ATTRIBUTE_BYTES = 64 << 20
"""An attribute whose tensors are larger than this after the set-up is only sampled for changes."""
MAX_SAMPLES = 4096
"""The size of a sample: the elements of a tensor, or the tensors of an attribute."""


class Variables:
    """``run.state``: values that are saved with the run, as attributes or as items.

    Assigning a value that cannot be saved raises `UserError`.
    """

    __slots__ = ("__dict__", "_framework")

    def __init__(self, framework: Framework) -> None:
        object.__setattr__(self, "_framework", framework)

    def __setattr__(self, name: str, value: Any) -> None:
        if vars(self).get(name) is not value:
            Packer(self._framework).pack(value, f"run.state.{name}")
        vars(self)[name] = value

    __setitem__ = __setattr__

    def __getattr__(self, name: str) -> Any:
        raise AttributeError(f"run.state.{name} has no value: assign one before the loop")

    def __getitem__(self, name: str) -> Any:
        return vars(self)[name]

    def __iter__(self) -> Iterator[str]:
        return iter(vars(self))

    def items(self) -> ItemsView[str, Any]:
        """Return the names and values."""
        return vars(self).items()

    def __repr__(self) -> str:
        return f"run.state({vars(self)})"


class Attributes:
    """The attributes of a plain object that was passed to ``prepare``, such as the script's trainer.

    Such an object mixes state with set-up. An attribute is state once it has changed after the start of
    the first loop. The others stay each worker's own, so ``self.step`` reaches a joining worker, but
    ``self.device`` does not. Neither does what cannot be saved, such as a file or a data loader.

    Args:
        owner: The object.
        ignored: The names of attributes that are never state.
        max_bytes: See `MAX_ATTRIBUTE_BYTES`.
    """

    def __init__(
        self, owner: object, ignored: Collection[str] = (), max_bytes: int = MAX_ATTRIBUTE_BYTES
    ) -> None:
        self._max_bytes = max_bytes
        self.owner = owner
        self._ignored = ignored
        self._initial: dict[str, tuple[int, int | None]] | None = None  # identities and hashes
        self._initial_scalars: dict[str, Any] = {}
        self._samples: dict[str, set[tuple[str, int]]] = {}
        self._changed: set[str] = set()

    def end_setup(self, framework: Framework, registered: Collection[int]) -> None:
        """When the first loop begins, record the attributes' values, with which `changed` compares."""
        if self._initial is not None:
            return
        self._initial = {}
        for name, value in self._candidates(registered):
            self._remember(name, value, framework)

    def _remember(self, name: str, value: Any, framework: Framework) -> None:
        assert self._initial is not None
        self._initial[name] = (
            id(value),
            fingerprint(value, framework, MAX_ELEMENTS, self._max_bytes),
        )
        if isinstance(value, int | float | str):
            self._initial_scalars[name] = value

    def watch_large(self, framework: Framework, saved: Collection[Hashable]) -> None:
        """Record samples of the floats in attributes that are too large to hash, for `changed`.

        This detects changes to an average of the weights, but ignores a dataset that only shuffles
        its indices. Tensors whose addresses are in ``saved`` are skipped, because they are saved
        anyway.
        """
        for name, (_, content) in (self._initial or {}).items():
            if content is None and name not in self._samples:
                self._samples[name] = _sample_floats(vars(self.owner).get(name), framework, saved)

    def changed(self, framework: Framework, registered: Collection[int]) -> list[str]:
        """Return the names of the attributes that must be saved: those changed since `end_setup`.

        Args:
            framework: Converts the values.
            registered: The ``id`` of each object that is saved anyway.
        """
        names: list[str] = []
        if self._initial is None:
            return names
        for name, value in self._candidates(registered):
            identity, initial = self._initial.get(name, (None, None))
            if initial is None and identity == id(value) and name not in self._changed:
                samples = self._samples.get(name)
                if not samples or samples <= _sample_floats(value, framework):
                    continue  # it is still the data set or the file of the set-up
            content = fingerprint(value, framework)
            if content is not None and (content != initial or name in self._changed):
                names.append(name)
        self._changed.update(names)
        return names

    def include(self, name: str) -> None:
        """Treat the attribute ``name`` as changed, so that it is saved with the state from now on.

        Call this if its value was loaded from another worker or from a checkpoint.
        """
        self._changed.add(name)

    def reset_scalars(self, keep: Collection[str]) -> None:
        """Reset the numbers and strings to their values at `end_setup`, except for those in ``keep``.

        Call this when loading a saved state, which omits unchanged attributes. For example, each
        epoch sets ``self.is_first = True``, and its first step resets that. The saved state lacks the
        attribute, so a worker that joins within the epoch would otherwise keep True.
        """
        for name, value in self._initial_scalars.items():
            if name not in keep:
                vars(self.owner)[name] = value

    def unsaved(self, framework: Framework) -> list[str]:
        """Name the attributes that cannot be saved, other than data, files and loggers."""
        return [
            name
            for name, value in self._candidates(registered=())
            if not _can_be_saved(value, framework) and not all(map(_is_setup, contents([value])))
        ]

    def _candidates(self, registered: Collection[int]) -> list[tuple[str, Any]]:
        return [
            (name, value)
            for name, value in vars(self.owner).items()
            if name not in self._ignored
            and id(value) not in registered
            and not _is_loader(value)
            and not _is_library_code(value)
        ]


def _can_be_saved(value: Any, framework: Framework) -> bool:
    """Return False if a part of a value cannot be saved. Only `MAX_ELEMENTS` parts are looked at."""
    try:
        Packer(framework, limit=MAX_ELEMENTS).pack(value, "")
    except OverflowError:
        return True
    except Exception:  # as in `fingerprint`
        return False
    return True


def _is_setup(value: Any) -> bool:
    """Return True for a loader, a dataset, a file, a logger or the run, which are a worker's own."""
    cls = type(value)
    is_data = hasattr(value, "batch_sampler") or hasattr(cls, "__getitem__")
    return is_data or issubclass(cls, io.IOBase | logging.Logger) or package_of(cls) == "nodes"


def _is_library_code(value: Any) -> bool:
    """Return True for a function or class that no other worker would load by its name."""
    return isinstance(value, CODE) and not is_user_defined(value)


def _is_loader(value: Any) -> bool:
    """Return True for data with a ``state_dict``, whose position the loop over it saves itself."""
    cls = type(value)
    return hasattr(cls, "state_dict") and hasattr(cls, "__iter__") and not callable(value)


def hash_sample(tensor: Any, framework: Framework) -> int:
    """Return a hash of evenly spaced elements of a tensor, without copying the whole tensor."""
    for axis in range(tensor.ndim):
        if (stride := math.prod(tensor.shape) // MAX_SAMPLES) > 1:
            earlier_axes = [slice(None)] * axis
            tensor = tensor[*earlier_axes, ::stride]
    return xxhash.xxh32_intdigest(framework.to_bytes(tensor).data)


def _sample_floats(
    value: Any, framework: Framework, ignored: Collection[Hashable] = ()
) -> set[tuple[str, int]]:
    """Return the name and `hash_sample` of each tensor of floats, if the value can be saved."""
    with contextlib.suppress(Exception):  # as in `fingerprint`
        tensors: dict[str, Any] = {}
        packer = Packer(
            framework, lambda one, name: tensors.update({name: one}), limit=MAX_ELEMENTS
        )
        packer.pack(value, "")
        return {
            (name, hash_sample(one, framework))
            for name, one in itertools.islice(tensors.items(), MAX_SAMPLES)
            if "float" in framework.layout(one).dtype and framework.address(one) not in ignored
        }
    return set()


def fingerprint(
    value: Any, framework: Framework, max_elements: int = sys.maxsize, max_bytes: int = sys.maxsize
) -> int | None:
    """Return a hash of a value's whole content, or None if it is too large or cannot be saved."""

    def store(tensor: Any, name: str) -> int:
        nonlocal max_bytes
        if (max_bytes := max_bytes - framework.layout(tensor).size) < 0:
            raise OverflowError(name)
        return framework.checksum(tensor)

    # The script's own code runs in here, such as a state_dict(), and may raise anything.
    with contextlib.suppress(Exception):
        node = Packer(framework, store, devices=False, limit=max_elements).pack(value, "")
        return xxhash.xxh3_64_intdigest(msgpack.packb(node)) >> 1
    return None
