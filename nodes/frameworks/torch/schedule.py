"""Makes a script's learning-rate scheduler follow the global step."""

from __future__ import annotations

import inspect
from array import array
from numbers import Real
from typing import Any

import torch
import xxhash

from paramserver.errors import UserError

COMPARED_UPDATES = 1000
"""The maximum number of scheduler updates whose values the workers of a script compare."""

Key = tuple[int, str, int | None]
"""Identifies a hyperparameter by its parameter group, its name, and its index within a tuple.

The index is None unless the hyperparameter is part of a tuple, such as ``betas``.
"""


def is_required(argument: inspect.Parameter) -> bool:
    """Return True if a call must pass this argument."""
    return argument.kind is argument.POSITIONAL_OR_KEYWORD and argument.default is argument.empty


class Schedule:
    """Sets an optimizer's hyperparameters to the values that its scheduler gives for any global step.

    A scheduler only moves forward, but a worker may have to repeat an earlier step. This class
    therefore records the history of each value that the scheduler changes, which takes 8 bytes per
    update.

    Args:
        optimizer: The script's optimizer.
        scheduler: Its scheduler, or None.
        interval: The number of steps between the scheduler's updates.

    Raises:
        UserError: The scheduler is not supported.
    """

    def __init__(self, optimizer: Any, scheduler: Any, interval: int) -> None:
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
        elif any(map(is_required, inspect.signature(scheduler.step).parameters.values())):
            raise UserError(
                f"{type(scheduler).__name__}.step() needs an argument: express the schedule with "
                "torch.optim.lr_scheduler, such as LambdaLR"
            )
        else:
            self._advance = scheduler.step  # the run replaces this attribute
            self._optimizer._opt_called = True  # prevents a warning about the order of step() calls
        self._shown = self._read()
        self._changes: dict[Key, array[float]] = {}
        self._updates = self._shown_update = 0
        self._check(0)

    @property
    def learning_rate(self) -> float | None:
        """The current learning rate of the first parameter group, or None if it has none."""
        return self._shown.get((0, "lr", None))

    def _read(self) -> dict[Key, float]:
        values: dict[Key, float] = {}
        for index, group in enumerate(self._optimizer.param_groups):
            for name, value in group.items():
                if name == "params":
                    continue
                parts = enumerate(value) if isinstance(value, tuple | list) else [(None, value)]
                values |= {(index, name, at): float(x) for at, x in parts if _is_number(x)}
        return values

    def _write(self, key: Key, value: float) -> None:
        index, name, at = key
        group = self._optimizer.param_groups[index]
        old = group[name] if at is None else group[name][at]
        new = old.fill_(value) if isinstance(old, torch.Tensor) else value
        group[name] = new if at is None else (*group[name][:at], new, *group[name][at + 1 :])

    def _check(self, step: int) -> None:
        """Raise `UserError` if the current hyperparameters are not supported."""

    def _show(self, update: int) -> None:
        """Set the optimizer's hyperparameters to their values after ``update`` scheduler updates."""
        if (known := min(update, self._updates)) != self._shown_update:
            for key, values in self._changes.items():  # the next rate follows from the current one
                self._write(key, values[known])
                self._shown[key] = values[known]
        while self._updates < update:
            self._advance()
            self._updates += 1
            before, self._shown = self._shown, self._read()
            for key, value in before.items():
                if key not in self._changes and self._shown[key] != value:
                    self._changes[key] = array("d", [value]) * self._updates
            for key, values in self._changes.items():
                values.append(self._shown[key])
            self._check(self._updates * self._interval)
        self._shown_update = update
        self._scheduler._last_lr = [group["lr"] for group in self._optimizer.param_groups]

    def seek(self, step: int) -> None:
        """Set the optimizer's hyperparameters to their values at the global step ``step``."""
        if self._scheduler is not None and step // self._interval != self._shown_update:
            self._show(step // self._interval)

    def accept_changes(self) -> None:
        """Record the current hyperparameters, so that `check_unchanged` accepts them.

        The caller does this after a local step, because some optimizers write to their own parameter
        groups.
        """
        self._shown = self._read()

    def check_unchanged(self) -> None:
        """Raise `UserError` if the script has changed a hyperparameter itself."""
        if self._read() != self._shown:
            raise UserError(
                "the loop changed optimizer.param_groups, which the other workers would not do at "
                "the same step: pass a scheduler to prepare(), such as LambdaLR"
            )

    def _initial_settings(self) -> dict[str, str]:
        return {
            f"{name}{'' if at is None else [at]} of parameter group {index}": repr(value)
            for (index, name, at), value in self._shown.items()
            if value
        }

    def settings(self, steps: int) -> dict[str, str]:
        """Return the hyperparameters and a checksum of the schedule, which all workers must share.

        ``steps`` is the number of steps for which the script trains.
        """
        settings = self._initial_settings()
        if self._scheduler is not None:
            self.seek(min(steps - 1, (COMPARED_UPDATES - 1) * self._interval))
            # The values are rounded, because the last digits of a cosine depend on the C library.
            text = " ".join(f"{x:.6g}" for values in self._changes.values() for x in values)
            checksum = xxhash.xxh3_64_hexdigest(text.encode())
            settings["the schedule"] = f"{type(self._scheduler).__name__} with checksum {checksum}"
        return settings


def _is_number(value: object) -> bool:
    if isinstance(value, torch.Tensor):
        return bool(value.numel() == 1)
    return isinstance(value, Real) and not isinstance(value, bool)
