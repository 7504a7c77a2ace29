"""Translates a ``torch.optim`` optimizer and its scheduler into the shards' parameter groups."""

from __future__ import annotations

import inspect
import math
from array import array
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import torch
import xxhash

from paramserver.errors import UserError
from paramserver.spec.groups import ParameterGroup
from paramserver.spec.table import Optimizer
from paramserver_kernels.optimizer import OptimizerName

Values = tuple[float, ...]
"""A group's hyperparameters, in the order of `FIELDS`."""

FIELDS = ParameterGroup._fields[3:]
REQUIRED = {
    "amsgrad": False,
    "centered": False,
    "dampening": 0,
    "differentiable": False,
    "initial_accumulator_value": 0,
    "lr_decay": 0,
    "maximize": False,
}
"""Options that the shards do not implement, with the values that turn them off."""
IMPLEMENTED = {"lr", "momentum", "betas", "alpha", "eps", "weight_decay", "nesterov"}
IMPLEMENTED |= {"decoupled_weight_decay", "foreach", "fused", "capturable"}
SUPPORTED = "SGD, Adam, AdamW, Adagrad and RMSprop of torch.optim"
COMPARED_UPDATES = 1000
"""The copies of a script compare the first scheduled values, up to this number."""


def algorithm(optimizer: Any) -> OptimizerName:
    """Return the name of the shards' optimizer that equals a PyTorch optimizer.

    Raises:
        UserError: There is none, or the optimizer has an unsupported option, state or hooks.
    """
    names = {
        _group_algorithm(optimizer, group) for group in getattr(optimizer, "param_groups", [{}])
    }
    if len(names) > 1:
        names.discard("sgd")  # it equals the other two without momentum
    if len(names) > 1:
        option = "nesterov" if "nesterov" in names else "decoupled_weight_decay"
        raise UserError(f"the option {option} must be the same in all parameter groups")
    states = optimizer.state.values()
    if any(state.get("step", 0) or "momentum_buffer" in state for state in states):
        raise UserError(
            "the optimizer already has state, which the shards would lack: create a new one, and "
            "continue a run with `paramserver run --resume`"
        )
    if optimizer._optimizer_step_pre_hooks or optimizer._optimizer_step_post_hooks:
        raise UserError("the optimizer's step hooks are not supported: it runs on the shards")
    return names.pop()


def _group_algorithm(optimizer: Any, group: Mapping[str, Any]) -> OptimizerName:
    kind, optim = type(optimizer), torch.optim
    if kind not in (optim.SGD, optim.Adam, optim.AdamW, optim.Adagrad, optim.RMSprop):
        raise UserError(
            f"optimizer {kind.__module__}.{kind.__name__} is not supported: the shards implement "
            f"{SUPPORTED}"
        )
    required = REQUIRED | ({"momentum": 0} if kind is optim.RMSprop else {})
    # An option of a later PyTorch is safe only while it has its default.
    defaults = kind([torch.zeros(1)]).defaults
    required |= {key: value for key, value in defaults.items() if key not in IMPLEMENTED}
    for key, value in required.items():
        if key in defaults and group[key] != value:
            raise UserError(f"{kind.__name__}({key}={group[key]}) is not supported: remove {key}")
    if kind is optim.SGD:
        return "nesterov" if group["nesterov"] else "momentum" if group["momentum"] else "sgd"
    if kind in (optim.Adam, optim.AdamW):
        return "adamw" if group.get("decoupled_weight_decay", kind is optim.AdamW) else "adam"
    return "adagrad" if kind is optim.Adagrad else "rmsprop"


def _values(group: Mapping[str, Any]) -> Values:
    beta1, beta2 = group.get("betas", (0, 0))
    values = group["lr"], group.get("momentum", 0), beta1, beta2, group.get("alpha", 0)
    return tuple(map(float, (*values, group.get("eps", 1e-8), group["weight_decay"])))


def _is_required(argument: inspect.Parameter) -> bool:
    return argument.kind is argument.POSITIONAL_OR_KEYWORD and argument.default is argument.empty


class Schedule:
    """The hyperparameters of every global step, from the script's own scheduler.

    A scheduler only moves forward, but a worker may have to repeat a step. So this records each
    value that the scheduler changes, at 8 bytes per update.

    Args:
        optimizer: The script's optimizer.
        scheduler: Its scheduler, or None.
        interval: The number of steps between the scheduler's updates.

    Attributes:
        name: The shards' optimizer.

    Raises:
        UserError: The optimizer or the scheduler is not supported.
    """

    def __init__(self, optimizer: Any, scheduler: Any, interval: int) -> None:
        self.name = algorithm(optimizer)
        self._optimizer: Any = optimizer
        self._scheduler, self._interval = scheduler, interval
        if scheduler is None:
            if hasattr(optimizer.step, "_wrapped_by_lr_sched"):
                raise UserError(
                    "the optimizer has a learning-rate scheduler, which must follow the global step: "
                    "pass it to prepare()"
                )
        elif isinstance(scheduler, torch.optim.lr_scheduler.ReduceLROnPlateau):
            raise UserError("ReduceLROnPlateau is not supported: use a schedule of the step alone")
        elif getattr(scheduler, "optimizer", None) is not optimizer:
            raise UserError(f"{type(scheduler).__name__} is not a scheduler of this optimizer")
        elif any(map(_is_required, inspect.signature(scheduler.step).parameters.values())):
            raise UserError(
                f"{type(scheduler).__name__}.step() needs an argument: express the schedule with "
                "torch.optim.lr_scheduler, such as LambdaLR"
            )
        else:
            self._advance = scheduler.step  # the run replaces this attribute
            self._optimizer._opt_called = (
                True  # or it warns about the order of the two step() calls
            )
        self._first = self._shown = self._read()
        self._changes: dict[tuple[int, int], array[float]] = {}  # by group and field
        self._updates = self._shown_update = 0
        self._check(self._first, 0)

    def _read(self) -> list[Values]:
        return [_values(group) for group in self._optimizer.param_groups]

    def _check(self, groups: Sequence[Values], step: int) -> None:
        for index, values in enumerate(groups):
            for field, value in zip(FIELDS, values, strict=True):
                limit = 1 if field in ("momentum", "beta1", "beta2", "decay") else math.inf
                least = 1e-20 if field == "epsilon" else 0
                if not least <= value < limit or (
                    field == "momentum" and value and self.name == "sgd"
                ):
                    raise UserError(
                        f"{field} = {value} is not supported (parameter group {index}, step {step})"
                    )

    def _at(self, update: int) -> list[Values]:
        """Return each group's values after a number of the scheduler's updates."""
        if update > self._updates and self._shown_update != self._updates:
            self._show(self._updates)  # schedulers compute the next rate from the current one
        while self._updates < update:
            self._advance()
            self._shown, self._shown_update = self._read(), self._updates + 1
            self._record(self._shown)
        groups = [list(values) for values in self._first]
        for (group, field), values in self._changes.items():
            groups[group][field] = values[update]
        return [tuple(values) for values in groups]

    def _record(self, groups: list[Values]) -> None:
        self._updates += 1
        self._check(groups, self._updates * self._interval)
        for group, (values, first) in enumerate(zip(groups, self._first, strict=True)):
            for field, value in enumerate(values):
                if value != first[field] and (group, field) not in self._changes:
                    self._changes[group, field] = array("d", [first[field]]) * self._updates
        for (group, field), recorded in self._changes.items():
            recorded.append(groups[group][field])

    def _show(self, update: int) -> None:
        self._shown, self._shown_update = self._at(update), update
        for group, values in zip(self._optimizer.param_groups, self._shown, strict=True):
            rate, momentum, beta1, beta2, alpha, eps, decay = values
            new = {"lr": rate, "momentum": momentum, "betas": (beta1, beta2), "alpha": alpha}
            new |= {"eps": eps, "weight_decay": decay}
            group.update({key: value for key, value in new.items() if key in group})
        self._scheduler._last_lr = [values[0] for values in self._shown]

    def seek(self, step: int) -> list[Values]:
        """Return each group's values in a global step, and show them in the script's optimizer."""
        if self._scheduler is not None and step // self._interval != self._shown_update:
            self._show(step // self._interval)
        return self._shown

    def check_unchanged(self) -> None:
        """Raise `UserError` if the script has changed a hyperparameter itself."""
        if self._read() != self._shown:
            raise UserError(
                "the loop changed optimizer.param_groups, which the other workers would not do at "
                "the same step: pass a scheduler to prepare(), such as LambdaLR"
            )

    def table_optimizer(self, clip_norm: float | None, clip_value: float | None) -> Optimizer:
        """Return the table's optimizer, with the first group's initial rate."""
        clipping = {"clip_norm": clip_norm, "clip_value": clip_value}
        return Optimizer.model_validate(
            {"name": self.name, "learning_rate": self._first[0][0]} | clipping
        )

    def settings(self, steps: int) -> dict[str, str]:
        """Return what the copies of a script that trains for ``steps`` steps must agree on."""
        settings = {
            f"{field} of parameter group {index}": repr(value)
            for index, values in enumerate(self._first)
            for field, value in zip(FIELDS, values, strict=True)
            if value
        }
        if self._scheduler is not None:
            updates = range(min((steps - 1) // self._interval + 1, COMPARED_UPDATES))
            # Not all digits: the last ones of a cosine depend on the C library.
            text = " ".join(f"{value:.6g}" for u in updates for g in self._at(u) for value in g)
            checksum = xxhash.xxh3_64_hexdigest(text.encode())
            settings["the schedule"] = f"{type(self._scheduler).__name__} with checksum {checksum}"
        return settings


def parameter_groups(
    values: Sequence[Values], members: Sequence[int], stops: Sequence[int], steps: Sequence[int]
) -> Iterator[ParameterGroup]:
    """Merge consecutive parameters that are updated alike.

    Args:
        values: The hyperparameters of each of the optimizer's groups.
        members: Each parameter's index in ``values``.
        stops: The table element at which each parameter ends.
        steps: Each parameter's optimizer step, from 1.
    """
    keys, start = [*zip(members, steps, strict=True), None], 0
    for index, stop in enumerate(stops):
        if keys[index] != keys[index + 1] and start < stop:
            yield ParameterGroup(start, stop, steps[index], *values[members[index]])
            start = stop
