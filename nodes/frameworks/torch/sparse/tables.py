"""Connects a script's embedding modules to the sparse tables of its run.

A microbatch's row gradients travel with its metrics, so every worker gets all of them, and adds them in
the same order. They then wait in place of ``.grad`` of the module's ``anchor``: ``zero_grad()``
discards them, and the step of the anchor's optimizer releases them. The rows therefore skip the steps
that the other parameters skip.

The table takes exactly one step for each step of the script, even without any gradient, so a saved
state and the rows belong together if their steps are equal. It is pushed when it is first needed:
before a read, before the next loop over microbatches, or before the state is saved.
"""

from __future__ import annotations

import contextlib
import math
import re
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from itertools import chain
from typing import Any, NamedTuple

import numpy as np
import torch
from torch.optim.optimizer import register_optimizer_step_post_hook

from nodes.frameworks.description import Description
from nodes.frameworks.group import Total
from nodes.frameworks.loop import Microbatch, SubtreeAccumulator
from nodes.frameworks.loop.script import Script
from nodes.frameworks.settings import ScriptConfig
from nodes.frameworks.torch import internals
from nodes.frameworks.torch.gradients import TorchGradients
from nodes.frameworks.torch.sparse.embedding import RowModule, row_modules
from nodes.frameworks.torch.sparse.row_sources import Lookup, RunRows, StoredRows, refuse_gradient
from nodes.frameworks.worker import current_group
from paramserver.base import Floats
from paramserver.config import Ids, RowBlock, add_blocks, coalesce, distinct_keys, parse_table_spec
from paramserver.errors import Diverged, UserError
from paramserver.shard import LocalRows


class _Pending(NamedTuple):
    """A module's gradient from ``step``, and the version of its anchor's ``.grad`` at that time."""

    block: RowBlock
    step: int
    version: int


class SparseTables:
    """A script's trained embedding modules and their gradients. Get the instance from `tables_of`."""

    def __init__(self, script: Script) -> None:
        self._script = script
        self._modules: dict[str, RowModule] = {}  # in the order of `TableSpec.sparse_tables`
        self._table: Any = None
        self._is_first = True
        self._table_step: int | None = None
        self._pending: dict[str, _Pending] = {}
        self._released: dict[str, RowBlock] = {}
        self._microbatch: dict[str, list[tuple[Ids, Floats]]] | None = None
        self._collecting = False
        script.before_save = self._before_save

    def register(self, objects: Sequence[Any], description: Description) -> Description:
        """Attach the modules among the arguments of ``prepare``, and add them to the description.

        Raises:
            UserError: A module cannot be trained as the script has set it up.
        """
        groups = [
            g for one in objects if isinstance(one, torch.optim.Optimizer) for g in one.param_groups
        ]
        found: dict[str, RowModule] = {}
        for model in (one for one in objects if isinstance(one, torch.nn.Module)):
            for name, module in row_modules(model).items():
                if (
                    _needs_table(name, module, groups)
                    and found.setdefault(name, module) is not module
                ):
                    raise UserError(
                        f"two models have an embedding named {name}: rename one of them"
                    )
        if found and not self._is_first:
            raise UserError(
                f"{min(found)} needs a sparse table, but a run creates those at the first prepare(): "
                "pass the module and its optimizer there too"
            )
        self._is_first = False
        if not found:
            return description
        for model in (one for one in objects if isinstance(one, torch.nn.Module)):
            for name, _ in chain(model.named_parameters(), model.named_buffers()):
                if re.fullmatch(r"rows\.(.*\.)?(keys|weights|checksums)", name):
                    raise UserError(f"model files reserve the name {name} for rows: rename it")
        self._modules = {name: found[name] for name in sorted(found)}
        specs = {name: module.spec for name, module in self._modules.items()}
        description = Description.model_validate(dict(description) | {"rows": specs})
        spec = {"size": 0, "rows": description.sparse_tables(ScriptConfig().seed)}
        self._table = current_group() or LocalRows(parse_table_spec("model", spec))
        for name, module in self._modules.items():
            module.attach(RunRows(partial(self._read, name), partial(self._copy, name)))
        return description

    # Reading

    def push(self) -> int:
        """Push the row gradients of all finished steps to the shards, and return the table's step."""
        if self._modules:  # the shards have only the rows of the members' current step
            self._script.await_state()
        steps: int = self._script.progress.steps
        if self._table_step is None:  # a worker saves its state only after this method
            self._table_step = steps
        while self._modules and (self._table_step < steps or self._released):
            rows = [
                self._released.get(name, RowBlock.empty(module.embedding_dim))
                for name, module in self._modules.items()
            ]
            self._table.push_rows(self._table_step, tuple(rows))
            self._table_step = self._table_step + 1
            self._released = {}
        return self._table_step

    def _before_save(self) -> None:
        self.push()
        for anchor in (module.anchor for module in self._modules.values()):
            if anchor.grad is not None and anchor.grad.numel():  # see `report_overflow`
                anchor.grad = None

    def _copy(self, name: str) -> StoredRows:
        return StoredRows.of_arrays(
            *self._table.all_rows(self.push(), [*self._modules].index(name))
        )

    def _read(self, name: str, ids: Ids) -> Lookup:
        keys, positions = distinct_keys(ids)
        microbatch = self._microbatch
        index = [*self._modules].index(name)
        rows = self._table.pull_rows(self.push(), index, keys, microbatch is not None)

        def backward(gradient: Floats) -> None:
            if self._microbatch is None:
                refuse_gradient(gradient)
            elif microbatch is not self._microbatch:
                raise UserError(
                    f"the loss uses rows that {name} returned before this microbatch: call it again"
                )
            elif self._collecting:  # not in torch.autograd.grad()
                self._microbatch.setdefault(name, []).append((ids, gradient.copy()))

        return Lookup(rows.take(positions, axis=0), backward)

    # A loop over microbatches

    def begin(self) -> None:
        """Prepare the sparse tables for a new loop over microbatches.

        This method pushes the row gradients that are ready, and forgets those that the script has
        cleared with ``zero_grad``.

        Raises:
            UserError: A gradient that no optimizer has applied is from an earlier step, or the script
                has modified it.
        """
        self.push()
        for name, pending in list(self._pending.items()):
            grad = self._modules[name].anchor.grad
            if grad is None:
                del self._pending[name]
            elif (
                pending.step != self._script.progress.steps
                or pending.version != internals.version_of(grad)
            ):
                raise _left_over(name)

    def start(self) -> None:
        """Begin to collect a microbatch's row gradients, just before the script computes it."""
        self._microbatch = {}
        StoredRows.in_loop = True

    @contextlib.contextmanager
    def collecting(self) -> Iterator[None]:
        """Collect the row gradients of the backward pass inside the block."""
        self._collecting = True
        try:
            yield
        finally:
            self._collecting = False

    def stop(self) -> dict[str, tuple[Ids, Floats]]:
        """End the microbatch if there is one, and return its ids and their gradients by table."""
        calls = self._microbatch or {}
        self._microbatch = None
        StoredRows.in_loop = False
        return {name: _concatenate(own) for name, own in calls.items()}

    def apply(self, trees: Sequence[Mapping[str, Any]], scale: float, scaler: Any) -> None:
        """Sum the row gradients that `stop` returned for all microbatches, and keep them for `release`.

        Call this after the dense gradients were applied, so that each `RowModule.anchor` has a
        ``.grad``. ``scaler`` is the script's GradScaler, or None.
        """
        step = self._script.progress.steps
        for name, module in self._modules.items():
            if not (parts := [tree[name] for tree in trees if name in tree]):
                continue
            block = coalesce(*_concatenate(parts))
            with np.errstate(all="ignore"):
                factor = np.float32(scale / (scaler.get_scale() if scaler is not None else 1.0))
                block = RowBlock(block.keys, block.values * factor)
            if name in self._pending:
                block = add_blocks(self._pending[name].block, block)
            self._pending[name] = _Pending(block, step, internals.version_of(module.anchor.grad))

    def report_overflow(self, optimizers: Sequence[Any]) -> None:
        """Make a GradScaler skip the step of each optimizer whose rows have an infinite gradient."""
        if not self._pending:
            return
        for optimizer in optimizers:
            for name in self._pending_in(optimizer):
                if not np.isfinite(self._pending[name].block.values).all():
                    grads = [p.grad for p in _parameters(optimizer) if p.grad is not None]
                    grad = max(grads, key=lambda one: 0 if one.is_sparse else one.numel())
                    if grad.is_sparse or not grad.numel():  # then only the anchor can carry it
                        grad = self._modules[name].anchor.grad
                        grad.data = grad.new_empty(1)
                    grad.data.fill_(math.inf)

    def discard(self) -> None:
        """Forget the row gradients that no optimizer has applied yet."""
        for name in self._pending:
            anchor = self._modules[name].anchor
            anchor.grad = torch.zeros_like(anchor)  # `report_overflow` may have resized it
        self._pending.clear()

    # The optimizer's step

    def _pending_in(self, optimizer: Any) -> list[str]:
        own = set(_parameters(optimizer)) if self._pending else ()
        return [name for name in self._pending if self._modules[name].anchor in own]

    def release(self, optimizer: Any) -> None:
        """After ``optimizer.step()``, queue the row gradients of its embedding modules for `push`."""
        step = self._script.progress.steps
        for name in self._pending_in(optimizer):
            pending = self._pending.pop(name)
            # A GradScaler calls a fused optimizer even after an overflow.
            if self._modules[name].anchor.grad is None or getattr(optimizer, "found_inf", False):
                continue
            if pending.step != step:
                raise _left_over(name)
            if self._table_step != step or name in self._released:
                raise UserError(
                    f"{name} would be a second update of the rows in step {step}, but they take only "
                    "one: step each optimizer once, with no embedding call or loop in between"
                )
            if not np.isfinite(pending.block.values).all():
                raise Diverged(
                    f"training diverged: the gradient of {name} has NaN or infinity in step {step}"
                )
            self._released[name] = pending.block


class GradientsWithRows(TorchGradients):
    """A `TorchGradients` that also collects the row gradients of embedding modules.

    ``scaler`` is the enabled GradScaler, or None.
    """

    def __init__(
        self,
        tables: SparseTables,
        optimizers: Sequence[Any],
        scaler: Any,
        *rest: Any,
        **options: Any,
    ) -> None:
        tables.begin()
        super().__init__(*rest, **options)
        self._tables = tables
        self._optimizers = optimizers
        self._scaler = scaler

    def start(self, microbatch: Microbatch, sums: SubtreeAccumulator) -> None:
        """See `TorchGradients.start`."""
        super().start(microbatch, sums)
        self._tables.start()

    def backward(self, loss: Any, options: dict[str, Any]) -> None:
        """See `TorchGradients.backward`."""
        with self._tables.collecting():
            super().backward(loss, options)

    def stop(self, microbatch: Microbatch, sums: SubtreeAccumulator) -> Any:
        """Return the result of `TorchGradients.stop`, and the microbatch's row gradients."""
        dense = super().stop(microbatch, sums)
        rows = self._tables.stop()
        return dense, rows if microbatch.weight else {}

    def can_apply(self, trees: Sequence[Any]) -> bool:
        """See `TorchGradients.can_apply`."""
        return super().can_apply([dense for dense, _ in trees])

    def apply(self, total: Total, scale: float, loss_scale: float, trees: Sequence[Any]) -> None:
        """See `TorchGradients.apply`."""
        super().apply(total, scale, loss_scale, [dense for dense, _ in trees])
        self._tables.apply([rows for _, rows in trees], scale / loss_scale, self._scaler)
        if self._scaler is not None:
            self._tables.report_overflow(self._optimizers)

    def close(self) -> None:
        """See `TorchGradients.close`."""
        super().close()
        self._tables.stop()


def _parameters(optimizer: Any) -> list[Any]:
    return [parameter for group in optimizer.param_groups for parameter in group["params"]]


def _concatenate(parts: Sequence[tuple[Ids, Floats]]) -> tuple[Ids, Floats]:
    return np.concatenate([ids for ids, _ in parts]), np.concatenate([rows for _, rows in parts])


def _left_over(name: str) -> UserError:
    return UserError(
        f"the gradient of {name} cannot be accumulated over steps or zeroed in place: use a larger "
        "batch, and call optimizer.zero_grad() without set_to_none=False in every step"
    )


def _needs_table(name: str, module: RowModule, groups: Sequence[Any]) -> bool:
    """Return True if a module is to be trained and has no table yet; raise `UserError` if it cannot."""
    source = module.source
    anchor = module.anchor
    if isinstance(source, RunRows):
        return False
    if not isinstance(source, StoredRows):
        raise UserError(
            f"{name} is from_table(), whose pushes a run would repeat after a failure: create it with "
            "its own optimizer"
        )
    own = [group for group in groups if any(p is anchor for p in group["params"])]
    is_trained = anchor.requires_grad and bool(own)
    rates = {float(g.get("lr", 0)) for g in groups if any(p.numel() for p in g["params"])}
    if not is_trained and not len(source):
        raise UserError(
            f"{name} has no rows, and would get none: leave it unfrozen until prepare(), and give the "
            "optimizer all of model.parameters()"
        )
    if is_trained and len(source):
        raise UserError(
            f"{name} already has rows, but a run starts with empty tables: continue training with "
            "`paramserver run --resume`, or freeze it with requires_grad_(False)"
        )
    if is_trained and rates and float(own[0].get("lr", 0)) not in rates:
        raise UserError(
            f"the learning rate of {name}'s parameter group would not apply to its rows: set it in the "
            "module's own optimizer"
        )
    if is_trained and internals.has_gradient_hooks(anchor):
        raise UserError(
            f"{name}.anchor has a gradient hook, which would not see the gradient of the rows: "
            "register it on the module's output"
        )
    return is_trained


_tables: dict[Script, SparseTables] = {}


def tables_of(script: Script) -> SparseTables:
    """Return the sparse tables that all of a script's calls of ``prepare`` share."""
    if script not in _tables:
        _tables[script] = SparseTables(script)
    return _tables[script]


def _after_step(optimizer: Any, *_: object) -> None:
    for tables in list(_tables.values()):
        tables.release(optimizer)


register_optimizer_step_post_hook(torch.compiler.disable(_after_step))
