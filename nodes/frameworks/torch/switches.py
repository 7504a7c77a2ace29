"""The settings that a loop may switch: each module's mode, and whether each parameter is frozen."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from paramserver.errors import UserError

Positions = list[bool]


class Switches:
    """The ``training`` of a model's modules, and the ``requires_grad`` of its trained parameters.

    A worker that joins later has missed whatever earlier iterations switched. So every microbatch
    starts from the initial positions, and the loop must not rely on any others.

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
        """Return the current positions."""
        return [getattr(owner, name) for owner, name in self._switches]

    def move(self, positions: Positions) -> Positions:
        """Set the positions, and return the previous ones."""
        if (previous := self.read()) != positions:
            for (owner, name), old, new in zip(self._switches, previous, positions, strict=True):
                if old != new:
                    setattr(owner, name, new)
        return previous

    def check_same(self, fresh: Positions, continued: Positions) -> None:
        """Raise `UserError` if a microbatch's positions depend on those that it starts from."""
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
