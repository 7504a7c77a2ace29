"""The sources from which an embedding module reads its rows, and to which it passes their gradients."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Any, ClassVar, NamedTuple, Protocol

import numpy as np
import torch

from nodes.frameworks.torch import internals
from paramserver.base import Floats
from paramserver.checkpoint import lookup_rows
from paramserver.config import Ids, Keys
from paramserver.errors import UserError

if TYPE_CHECKING:
    from paramserver.client import SyncSparseTable


class Lookup(NamedTuple):
    """The result of looking up ids: their rows, float32 [ids, dim], and a callback for the gradient."""

    rows: Floats
    backward: Callable[[Floats], None]


class RowSource(Protocol):
    """The interface through which an embedding module reads its rows."""

    def read(self, ids: Ids, module: torch.nn.Module) -> Lookup:
        """Return the embedding rows of the distinct ``ids`` for one forward pass of ``module``."""

    def tensors(self) -> dict[str, torch.Tensor]:
        """Return the tensors, by name, that represent the rows in the module's ``state_dict``."""


class StoredRows:
    """A `RowSource` whose rows are held by this process, and are not trained.

    A new module has such a source without any rows. The module gets a source with rows when it loads
    a state dict or a model file, or is copied from a module that a run trains.

    Args:
        keys: int64 [rows] on the CPU. Viewed as uint64, these are the results of
            `paramserver.config.spec.rows.keys_of` in ascending order.
        weights: float32 [rows, dim] on the CPU. Both tensors may be memory-mapped, and are not copied.

    Attributes:
        in_loop: True while this process computes a microbatch of a run.
    """

    in_loop: ClassVar[bool] = False

    def __init__(self, keys: torch.Tensor, weights: torch.Tensor) -> None:
        self.keys = keys
        self.weights = weights

    @classmethod
    def empty(cls, dim: int) -> StoredRows:
        """Return a source without any rows."""
        keys = torch.zeros(0, dtype=torch.int64, device="cpu")
        return cls(keys, keys.float().view(0, dim))

    @classmethod
    def of_arrays(cls, keys: Keys, weights: Floats) -> StoredRows:
        """Return a source that uses NumPy arrays of uint64 keys and of rows, without copying them."""
        return cls(torch.from_numpy(keys.view(np.int64)), torch.from_numpy(weights))

    @classmethod
    def of_state(cls, keys: Any, weights: Any, dim: int) -> StoredRows:
        """Return a source for the keys and weights of a state dict.

        The tensors are copied only if they are not on the CPU, or need a conversion.

        Raises:
            ValueError: The tensors are not the keys and rows of a module whose width is ``dim``.
        """
        if not torch.is_tensor(keys) or keys.dtype != torch.int64 or keys.dim() != 1:
            raise ValueError("keys must be an int64 vector")
        if not torch.is_tensor(weights) or weights.shape != (len(keys), dim):
            raise ValueError(f"weights must have shape {[len(keys), dim]}")
        stored = cls(keys.cpu().contiguous(), weights.detach().to("cpu", torch.float32))
        if not (stored.unsigned_keys[1:] > stored.unsigned_keys[:-1]).all():
            raise ValueError("keys must keep the order in which state_dict() returned them")
        return stored

    @property
    def unsigned_keys(self) -> Keys:
        """A view of the keys as uint64, which is the type by which they are sorted."""
        keys: Keys = self.keys.numpy().view(np.uint64)
        return keys

    def __len__(self) -> int:
        return len(self.keys)

    def read(self, ids: Ids, module: torch.nn.Module) -> Lookup:
        """Look up ids, with zeros for those without a row."""
        if self.in_loop and not len(self):
            raise UserError(
                "the loop called an embedding module that is not part of the model, or is a copy of "
                "one, so it has no rows: pass prepare() all modules that are trained"
            )
        return Lookup(lookup_rows(self.unsigned_keys, self.weights.numpy(), ids), refuse_gradient)

    def tensors(self) -> dict[str, torch.Tensor]:
        """Return the ids and their embedding rows, as entries for the module's ``state_dict``."""
        return {"keys": self.keys, "weights": self.weights}


def refuse_gradient(gradient: Floats) -> None:
    """Raise `UserError` for a gradient of rows that are not being trained."""
    raise UserError(
        "an embedding module got a gradient that nothing would apply: rows train only with "
        "run.backward(), or with from_table(). To keep them fixed, call its "
        "requires_grad_(False)"
    )


class RunRows:
    """The `RowSource` of a module that a run trains. A copy of it is a `StoredRows`.

    Args:
        read: Looks up ids in the run's sparse table.
        download: Returns all of its current rows.
    """

    _is_hidden: ClassVar[bool] = False

    def __init__(self, read: Callable[[Ids], Lookup], download: Callable[[], StoredRows]) -> None:
        self._read = read
        self.download = download

    @classmethod
    @contextlib.contextmanager
    def hidden(cls) -> Iterator[None]:
        """Leave the rows out of all state dicts within the block, because the shards keep them."""
        earlier = cls._is_hidden
        cls._is_hidden = True
        try:
            yield
        finally:
            cls._is_hidden = earlier

    def read(self, ids: Ids, module: torch.nn.Module) -> Lookup:
        """Pull the rows of ``ids``. Outside a microbatch, an id without a row reads as zeros."""
        return self._read(ids)

    def tensors(self) -> dict[str, torch.Tensor]:
        """Download the keys and rows, as entries for the module's ``state_dict``."""
        return {} if self._is_hidden else self.download().tensors()

    def __reduce__(self) -> tuple[Any, ...]:
        return StoredRows, tuple(self.download().tensors().values())


class TableRows:
    """A `RowSource` over a sparse table of `paramserver.connect_sync`.

    Each backward pass is one push.
    """

    def __init__(self, table: SyncSparseTable) -> None:
        self._table = table
        self._gradients: list[tuple[Ids, Floats]] = []
        self._pass = -1
        self._hooked: object = None

    def read(self, ids: Ids, module: torch.nn.Module) -> Lookup:
        """Pull the rows of ``ids``. In evaluation mode, an id without a row reads as zeros."""
        # Autograd reaches the anchor after all lookups. Loading a state dict may replace it.
        if module.anchor is not self._hooked and module.anchor.requires_grad:
            module.anchor.register_post_accumulate_grad_hook(self._push)
            self._hooked = module.anchor

        def backward(gradient: Floats) -> None:
            # An earlier pass may have failed, or have been torch.autograd.grad().
            if (current := internals.backward_pass_id()) != self._pass:
                self._gradients = []
                self._pass = current
            self._gradients.append((ids, gradient))

        return Lookup(self._table.pull(ids, training=module.training), backward)

    def _push(self, anchor: Any) -> None:
        gradients = self._gradients
        self._gradients = []
        anchor.grad = None
        if gradients and self._pass == internals.backward_pass_id():
            self._table.push(*map(np.concatenate, zip(*gradients, strict=True)))

    def tensors(self) -> dict[str, torch.Tensor]:
        """Return no ``state_dict`` entries, because the rows are saved in the table's checkpoints."""
        return {}
