"""Connects a model's embedding modules to the sparse tables of a run."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from typing import Any, NoReturn

import numpy as np

from nodes.frameworks.torch.embedding import RowModule, row_modules
from nodes.frameworks.torch.model import checksum
from nodes.frameworks.torch.row_sources import Lookup, StoredRows
from paramserver.base import Floats
from paramserver.checkpoint import MappedRows
from paramserver.config import Ids
from paramserver.errors import UserError
from paramserver.training import RowGradient

COMPARED_ROWS = 256
"""The approximate number of rows of a frozen module that the workers of a script compare."""


class SparseTables:
    """The embedding modules of a model, and the rows and gradients of the current microbatch.

    Args:
        model: The script's module.
        optimizer: Its optimizer.
        trained: The parameters that require a gradient and are in the optimizer.
        pull: Returns the rows of a table's distinct ids, as of the current step.

    Attributes:
        specs: The sparse tables of the trained modules, by name.
        settings: The size and a checksum of each frozen module, which must be the same on all workers.

    Raises:
        UserError: A module cannot be trained as the script has set it up.
    """

    def __init__(
        self,
        model: Any,
        optimizer: Any,
        trained: Mapping[Any, str],
        pull: Callable[[str, Ids], Floats],
    ) -> None:
        self._pull = pull
        self._modules: dict[str, RowModule] = {}
        self.settings: dict[str, str] = {}
        for name, module in row_modules(model).items():
            if not isinstance(source := module.source, StoredRows):
                raise UserError(
                    f"{name} is from_table(), whose pushes a run would repeat after a failure: "
                    "create it with its own optimizer"
                )
            if module.anchor in trained:
                _check_trainable(name, module, len(source))
                self._modules[name] = module
            elif len(source):
                sample = checksum(source.weights[:: len(source) // COMPARED_ROWS + 1])
                self.settings[f"the frozen {name}"] = f"{len(source):,} rows with checksum {sample}"
            else:
                raise UserError(
                    f"{name} has no rows, and would get none: leave it unfrozen before the loop, and "
                    "give the optimizer all of model.parameters()"
                )
        self._check_groups(optimizer)
        self.specs = {name: module.spec for name, module in self._modules.items()}
        self._pulled: dict[tuple[str, bytes], Floats] = {}
        self._gradients: dict[str, list[RowGradient]] = {}
        self._iteration, self._collecting = 0, False

    def _check_groups(self, optimizer: Any) -> None:
        anchors = {module.anchor: name for name, module in self._modules.items()}
        groups = [group for group in optimizer.param_groups if group["params"]]
        dense = {float(g["lr"]) for g in groups if any(p not in anchors for p in g["params"])}
        for group in groups:
            if dense and float(group["lr"]) not in dense:
                raise UserError(
                    f"the learning rate of {anchors[group['params'][0]]}'s parameter group would not "
                    "apply to its rows: set it in the module's own optimizer"
                )

    def attach(self) -> None:
        """Make the model's embedding modules read their rows from the run's sparse tables."""
        StoredRows.in_loop = True
        for name, module in self._modules.items():
            module.attach(_RunRows(partial(self._read, name)))

    def detach(self, final: Mapping[str, MappedRows]) -> None:
        """Give each module its final rows from ``final``, or no rows if the run did not finish."""
        StoredRows.in_loop = False
        self.begin_batch()
        for name, module in self._modules.items():
            if name in final:
                module.attach(StoredRows.of_arrays(*final[name].arrays))
            else:
                module.attach(StoredRows.empty(module.embedding_dim))

    def begin_batch(self) -> None:
        """Forget the rows and gradients of the previous microbatch."""
        self._pulled = {}
        self.begin_iteration()

    def begin_iteration(self) -> None:
        """Discard the gradients before the loop's body runs.

        The pulled rows are kept, because the body may be repeating the same batch.
        """
        self._iteration, self._gradients = self._iteration + 1, {}

    def _read(self, name: str, ids: Ids) -> Lookup:
        # A pull that fails returns zeros. A batch that is repeated to check the loop, or to
        # recompute its activations, must still see the same rows each time.
        key, iteration = (name, ids.tobytes()), self._iteration
        if key not in self._pulled:
            self._pulled[key] = self._pull(name, ids).copy()

        def backward(gradient: Floats) -> None:
            if iteration != self._iteration:
                raise UserError(
                    f"the loss uses rows that {name} returned in an earlier iteration, which other "
                    "workers have not run: call it again"
                )
            if self._collecting:  # not in torch.autograd.grad()
                self._gradients.setdefault(name, []).append(RowGradient(ids, gradient))

        return Lookup(self._pulled[key], backward)

    @contextlib.contextmanager
    def collecting(self) -> Iterator[None]:
        """Collect the row gradients of the backward pass inside the block.

        Any gradients that were collected earlier are discarded.
        """
        self._gradients, self._collecting = {}, True
        try:
            yield
        finally:
            self._collecting = False

    def gradients(self) -> dict[str, RowGradient]:
        """Return the gradient of each table that has one, from all calls of its module."""
        return {
            name: RowGradient(*map(np.concatenate, zip(*parts, strict=True)))
            for name, parts in self._gradients.items()
        }


def _check_trainable(name: str, module: RowModule, rows: int) -> None:
    if rows:
        raise UserError(
            f"{name} already has rows, but a run starts with empty tables: continue training with "
            "`paramserver run --resume`, or freeze it with requires_grad_(False)"
        )
    if module.anchor._backward_hooks or module.anchor._post_accumulate_grad_hooks:
        raise UserError(
            f"{name}.anchor has a gradient hook, which would not see the gradient of the rows: "
            "register it on the module's output"
        )


class _RunRows:
    """The `RowSource` of a trained module during the loop, which reads from the run's shards."""

    def __init__(self, read: Callable[[Ids], Lookup]) -> None:
        self._read = read

    def read(self, ids: Ids, module: object) -> Lookup:
        return self._read(ids)

    def tensors(self) -> NoReturn:
        raise UserError(
            "the loop cannot save or load an embedding module, whose rows are on the shards: the run "
            "writes checkpoints, and the code after the loop has the final rows"
        )

    def __reduce__(self) -> NoReturn:
        self.tensors()
