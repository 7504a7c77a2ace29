"""The epilogue that products and convolutions fuse: bias, activation and derivative."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Generic, NamedTuple, TypeVar

from paramserver_kernels.engine.activations import activation as find_activation

A_co = TypeVar("A_co", covariant=True)
B = TypeVar("B")


class Epilogue(NamedTuple, Generic[A_co]):
    """The last step for each element of a result: add a bias, activate, multiply by a derivative.

    `A_co` is the type of its arrays: an engine's, numpy's, or a buffer with an offset.
    """

    bias: A_co | None = None
    """bias[N] of a product's columns, or bias[F] of a convolution's filters."""
    activation: str = "identity"
    derivative: tuple[str, A_co] | None = None
    """(name, y): the named activation's derivative, computed from its output y, which has the shape of
    the result."""

    @property
    def y(self) -> A_co | None:
        """The activation's output of which the derivative is computed."""
        return None if self.derivative is None else self.derivative[1]

    @property
    def names(self) -> tuple[str, str]:
        """The names of the activation and of the derived activation."""
        return self.activation, "identity" if self.derivative is None else self.derivative[0]

    @property
    def codes(self) -> tuple[int, int]:
        """The kernels' codes of the names; raises KernelError if one is unknown."""
        activation, derived = self.names
        return find_activation(activation).code, find_activation(derived).code

    def map(self, convert: Callable[[A_co], B]) -> Epilogue[B]:
        """Return the epilogue over converted arrays."""
        return Epilogue(
            None if self.bias is None else convert(self.bias),
            self.activation,
            None if self.derivative is None else (self.derivative[0], convert(self.derivative[1])),
        )


NO_EPILOGUE: Epilogue[Any] = Epilogue()
"""Stores elements as they are."""
