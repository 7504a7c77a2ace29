"""Tracks the flags that a loop may switch: ``module.training`` and ``parameter.requires_grad``."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from paramserver.errors import UserError

Positions = list[bool]


class Switches:
    """The ``training`` flags of a model's modules and the ``requires_grad`` flags of its parameters.

    The values of all flags together are called their positions. A worker that joins late has missed the
    changes that earlier iterations made. Every microbatch therefore starts from the initial positions,
    and the loop must not rely on a flag that an earlier iteration set.

    Args:
        model: The script's module.
        parameters: Its trained parameters.

    Attributes:
        initial: The positions before the loop.
    """

    def __init__(self, model: Any, parameters: Sequence[Any]) -> None:
        self._model = model
        self._switches = [(module, "training") for module in model.modules()]
        self._switches += [(parameter, "requires_grad") for parameter in parameters]
        self.initial = self.read()

    def read(self) -> Positions:
        """Return the current value of every flag."""
        return [getattr(owner, name) for owner, name in self._switches]

    def move(self, positions: Positions) -> Positions:
        """Set every ``training`` and ``requires_grad`` flag to its value in ``positions``.

        Returns the previous values of the flags.
        """
        if (previous := self.read()) != positions:
            for (owner, name), old, new in zip(self._switches, previous, positions, strict=True):
                if old != new:
                    setattr(owner, name, new)
        return previous

    def check_same(self, fresh: Positions, continued: Positions) -> None:
        """Raise `UserError` if the flags during a microbatch depend on an earlier iteration.

        ``fresh`` holds the flags with which the microbatch ran after they were reset. ``continued``
        holds the flags with which it ran when it started from what the previous iteration left.
        """
        for (owner, name), one, other in zip(self._switches, fresh, continued, strict=True):
            if one != other:
                named = (*self._model.named_modules(), *self._model.named_parameters())
                path = next((path for path, member in named if member is owner), "") or "model"
                call = "train" if name == "training" else "requires_grad_"
                raise UserError(
                    f"{path}.{name} is still {other} from an earlier iteration, which other workers "
                    f"have not run: call {call}(…) at the top of every iteration, with a value that "
                    "depends only on run.step or run.epoch"
                )
