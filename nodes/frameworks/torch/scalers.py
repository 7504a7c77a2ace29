"""`GradScalers`, through which a run reads and changes the loss scale of a PyTorch script."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import Any

import torch

from nodes.frameworks.state.framework import LOCAL
from nodes.frameworks.torch import internals
from nodes.frameworks.torch.sparse.tables import SparseTables
from nodes.frameworks.torch.state.conversion import TORCH


class OptionalScaler:
    """Holds a library's GradScaler or None, so that all workers register the same objects."""

    def __init__(self, scaler: Any) -> None:
        self.scaler = scaler or torch.amp.GradScaler("cpu", enabled=False)

    def state_dict(self) -> Any:
        """Return the scaler's state."""
        return {LOCAL: TORCH.capture(self.scaler)}

    def load_state_dict(self, state: Any) -> None:
        """Load the state of another worker's scaler, if both workers have one."""
        kind, tree = state[LOCAL]
        TORCH.restore(kind, tree, self.scaler)


class GradScalers:
    """The GradScalers among some ``objects``; implements `Scalers`.

    Attributes:
        enabled: The scalers that are enabled in this worker.
        parameters: The registered parameters, which the backend keeps up to date.
        optimizers: Likewise, the registered optimizers.
    """

    def __init__(self, objects: Iterable[Any], tables: SparseTables) -> None:
        objects = [one.scaler if isinstance(one, OptionalScaler) else one for one in objects]
        self.enabled = [
            one for one in objects if isinstance(one, torch.amp.GradScaler) and one.is_enabled()
        ]
        self.parameters: Collection[Any] = ()
        self.optimizers: Collection[Any] = ()
        self._tables = tables

    def scales(self) -> list[float]:
        """Return the scale of each scaler."""
        return [scaler.get_scale() for scaler in self.enabled]

    def set_scale(self, scale: float) -> None:
        """Give all scalers this scale. Their ``update`` would forget which optimizers have stepped."""
        for scaler in self.enabled:
            scaler.load_state_dict(scaler.state_dict() | {"scale": scale})

    def multiply_gradients(self, factor: float) -> None:
        """Multiply the gradients that are still scaled. Those of sparse tables never are."""
        unscaled = set()
        for wrapper in self.optimizers:
            optimizer = getattr(wrapper, "optimizer", wrapper)
            if any(internals.has_unscaled(scaler, optimizer) for scaler in self.enabled):
                unscaled |= {one for group in optimizer.param_groups for one in group["params"]}
        for parameter in self.parameters:
            if parameter.grad is not None and parameter.numel() and parameter not in unscaled:
                parameter.grad.mul_(factor)

    def zero_gradients(self) -> None:
        """Replace all gradients by zeros."""
        self._tables.discard()
        for parameter in self.parameters:
            if parameter.grad is not None:
                parameter.grad.zero_()
