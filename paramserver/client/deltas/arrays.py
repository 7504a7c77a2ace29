"""The arrays of a user's training loop, which a stream reads and overwrites in place."""

import functools
import math
import sys
import weakref
from collections.abc import Iterator
from typing import Any

import numpy as np

from paramserver.base import Floats
from paramserver.client.values import leaves_of, views
from paramserver.config import TableSpec
from paramserver.errors import UserError

_INTEGER_TYPES = ("int", "uint", "bool")


def _dtype_of(array: object) -> str:
    return str(getattr(array, "dtype", "numbers")).removeprefix("torch.")


def _address(array: Any) -> int:
    """Return the address of the first element of a NumPy array or a PyTorch tensor."""
    address: int = array.ctypes.data if isinstance(array, np.ndarray) else array.data_ptr()
    return address


def _addresses_in(member: Any) -> set[int]:
    """Return the addresses of the tensors in a PyTorch module, or in one of its attributes."""
    torch = sys.modules["torch"]
    is_module = isinstance(member, torch.nn.Module)
    tensors = [*member.parameters(), *member.buffers()] if is_module else [member]
    dense = [
        one for one in tensors if isinstance(one, torch.Tensor) and one.layout == torch.strided
    ]
    return {one.data_ptr() for one in dense if not torch.nn.parameter.is_lazy(one)}


@functools.cache
def _watchers() -> dict[int, weakref.ref[UserArrays]]:
    """Return the objects that learn of each tensor or layer that a PyTorch module replaces.

    The hooks stay for the life of the process, because PyTorch's list of them is not thread-safe.
    """
    watchers: dict[int, weakref.ref[UserArrays]] = {}

    def on_assignment(module: Any, name: str, new: object) -> None:
        if watchers and (old := getattr(module, name, None)) is not None and old is not new:
            for reference in [*watchers.values()]:
                if (watcher := reference()) is not None:
                    watcher.replaced.append((weakref.ref(module), old))

    hooks = sys.modules["torch"].nn.modules.module
    hooks.register_module_parameter_registration_hook(on_assignment)
    hooks.register_module_buffer_registration_hook(on_assignment)
    hooks.register_module_module_registration_hook(on_assignment)
    return watchers


class UserArrays:
    """Copies between the user's ``value`` and a table's flat array.

    The value's dicts and lists are read anew in each call, so the user may put other arrays into them.

    Attributes:
        replaced: Each PyTorch module that has replaced an attribute since the last `require_in_use`,
            with that attribute's old value.
    """

    def __init__(self, table: str, value: object, spec: TableSpec) -> None:
        self._table = table
        self._value = value
        self._spec = spec
        self.replaced: list[tuple[weakref.ref[Any], object]] = []

    def watch(self) -> None:
        """Notice the tensors that PyTorch's modules replace, until `unwatch`."""
        if "torch" in sys.modules:
            _watchers()[id(self)] = weakref.ref(self)

    def unwatch(self) -> None:
        """Undo `watch`."""
        if "torch" in sys.modules:
            _watchers().pop(id(self), None)

    def require_in_use(self) -> None:
        """Raise `UserError` if a model has replaced one of the arrays, and so trains another."""
        dropped: set[int] = set()
        while self.replaced:
            reference, old = self.replaced.pop()
            if (module := reference()) is not None:
                dropped |= _addresses_in(old) - _addresses_in(module)
        for path, array in self._arrays().items() if dropped else ():
            if math.prod(array.shape) and _address(array) in dropped:
                raise UserError(
                    f"the model has replaced {path!r:.80} of table {self._table!r}, so its steps "
                    "would be lost: change tensors in place, as load_state_dict() does without "
                    "assign=True, or open a new stream for the new ones"
                )

    def read(self, span: slice, flat: Floats) -> None:
        """Copy each array that overlaps ``span`` to its place in ``flat``, float32 [size]."""
        for array, view in self._overlapping(span, flat):
            view[...] = array if isinstance(array, np.ndarray) else array.numpy(force=True)

    def write(self, span: slice, flat: Floats) -> None:
        """Overwrite each array that overlaps ``span`` with its part of ``flat``."""
        for array, view in self._overlapping(span, flat):
            values = view if _dtype_of(array) == "float32" else np.asarray(np.rint(view))
            if isinstance(array, np.ndarray):
                array[...] = values
            else:
                array.detach().copy_(sys.modules["torch"].from_numpy(values))

    def _overlapping(self, span: slice, flat: Floats) -> Iterator[tuple[Any, Floats]]:
        arrays = self._arrays()
        start = 0
        for path, view in views(self._spec, flat):
            if start < span.stop and start + view.size > span.start:
                yield arrays[path], view
            start += view.size

    def _arrays(self) -> dict[str, Any]:
        """Return the NumPy arrays or PyTorch tensors themselves, by their paths.

        Raises:
            UserError: The structure or shapes differ from the table's, or an array cannot be updated
                in place. That includes one that occurs twice, and would be updated twice.
        """
        spec = self._spec
        arrays = leaves_of(self._table, self._value, spec, self._require_writable)
        paths: dict[int, str] = {}  # by address
        trainable = spec.size - spec.state
        for path, shape in spec.arrays.items():
            array = arrays[path]
            dtype = _dtype_of(array)
            size = math.prod(shape)
            # Statistics include counters and masks.
            if dtype != "float32" and (trainable > 0 or not dtype.startswith(_INTEGER_TYPES)):
                raise self._unsuitable(path, array)
            if size and (first := paths.setdefault(_address(array), path)) != path:
                raise UserError(
                    f"table {self._table!r} expects each array once, but {path!r:.80} is also "
                    f"{first!r:.80}: leave one of them out of the table"
                )
            trainable -= size
        return arrays

    def _require_writable(self, path: str, array: Any) -> Any:
        is_tensor = isinstance(array, getattr(sys.modules.get("torch"), "Tensor", ()))
        if not is_tensor and not (isinstance(array, np.ndarray) and array.flags.writeable):
            raise self._unsuitable(path, array)
        return array

    def _unsuitable(self, path: str, array: object) -> UserError:
        return UserError(
            f"table {self._table!r} expects a writable NumPy array or PyTorch tensor of float32"
            f"{f' for {path!r:.80}' if path else ''}, not this {type(array).__name__} of "
            f"{_dtype_of(array)}: convert it, leave it out of the table, or use push_delta()"
        )
