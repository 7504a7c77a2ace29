"""Translates a ``torch.optim`` optimizer and its scheduler into the shards' parameter groups."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import torch

from nodes.frameworks.description import USE_DILOCO
from nodes.frameworks.torch.schedule import Schedule
from paramserver.config import Optimizer, ParameterGroup
from paramserver.errors import UserError
from paramserver_kernels.optimizer import OptimizerName

Values = tuple[float, ...]
"""The hyperparameters of one parameter group, in the order of `FIELDS`."""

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


def algorithm(optimizer: Any) -> OptimizerName:
    """Return the name of the shards' optimizer that computes the same updates as a PyTorch optimizer.

    Raises:
        UserError: The shards have no such optimizer, or it has an unsupported option, state or hooks.
    """
    names = {
        _group_algorithm(optimizer, group) for group in getattr(optimizer, "param_groups", [{}])
    }
    if len(names) > 1:
        names.discard("sgd")  # "momentum" and "nesterov" equal it if a group's momentum is 0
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
        raise UserError(
            f"step hooks are not supported for an optimizer on the shards: {USE_DILOCO}"
        )
    return names.pop()


def _group_algorithm(optimizer: Any, group: Mapping[str, Any]) -> OptimizerName:
    kind, optim = type(optimizer), torch.optim
    if kind not in (optim.SGD, optim.Adam, optim.AdamW, optim.Adagrad, optim.RMSprop):
        raise UserError(
            f"optimizer {kind.__module__}.{kind.__name__} is not supported: the shards implement "
            f"{SUPPORTED}; {USE_DILOCO}"
        )
    required = REQUIRED | ({"momentum": 0} if kind is optim.RMSprop else {})
    # An unknown option, as from a later PyTorch release, is accepted only with its default value.
    defaults = kind([torch.zeros(1)]).defaults
    required |= {key: value for key, value in defaults.items() if key not in IMPLEMENTED}
    for key, value in required.items():
        if key in defaults and group[key] != value:
            raise UserError(
                f"{kind.__name__}({key}={group[key]}) is not supported: remove {key}, or {USE_DILOCO}"
            )
    if kind is optim.SGD:
        return "nesterov" if group["nesterov"] else "momentum" if group["momentum"] else "sgd"
    if kind in (optim.Adam, optim.AdamW):
        return "adamw" if group.get("decoupled_weight_decay", kind is optim.AdamW) else "adam"
    return "adagrad" if kind is optim.Adagrad else "rmsprop"


def _values(group: Mapping[str, Any]) -> Values:
    beta1, beta2 = group.get("betas", (0, 0))
    values = group["lr"], group.get("momentum", 0), beta1, beta2, group.get("alpha", 0)
    return tuple(map(float, (*values, group.get("eps", 1e-8), group["weight_decay"])))


class ShardSchedule(Schedule):
    """The schedule of an optimizer that the shards run. The arguments are those of `Schedule`.

    Attributes:
        name: The name of the shards' optimizer.

    Raises:
        UserError: The optimizer or the scheduler is not supported.
    """

    def __init__(self, optimizer: Any, scheduler: Any, interval: int) -> None:
        self.name = algorithm(optimizer)
        super().__init__(optimizer, scheduler, interval)

    def values(self) -> list[Values]:
        """Return the current hyperparameters of each parameter group."""
        return [_values(group) for group in self._optimizer.param_groups]

    def _check(self, step: int) -> None:
        for index, values in enumerate(self.values()):
            for field, value in zip(FIELDS, values, strict=True):
                limit = 1 if field in ("momentum", "beta1", "beta2", "decay") else math.inf
                least = 1e-20 if field == "epsilon" else 0
                if not least <= value < limit or (
                    field == "momentum" and value and self.name == "sgd"
                ):
                    raise UserError(
                        f"{field} = {value} is not supported (parameter group {index}, step {step})"
                    )

    def table_optimizer(self, clipping: Mapping[str, float | None]) -> Optimizer:
        """Return the `Optimizer` that the shards apply, with the gradient limits in ``clipping``.

        Its learning rate is the current rate of the script's first parameter group.
        """
        return Optimizer.model_validate(
            {"name": self.name, "learning_rate": self.learning_rate, **clipping}
        )

    def _initial_settings(self) -> dict[str, str]:
        return {
            f"{field} of parameter group {index}": repr(value)
            for index, values in enumerate(self.values())
            for field, value in zip(FIELDS, values, strict=True)
            if value
        }


def parameter_groups(
    values: Sequence[Values], members: Sequence[int], stops: Sequence[int], steps: Sequence[int]
) -> Iterator[ParameterGroup]:
    """Yield the table ranges that the shards update, each with its hyperparameters and step number.

    Consecutive parameters share a range if they are in the same group and have the same step number.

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
