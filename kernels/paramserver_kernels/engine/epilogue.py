"""The epilogue fused into matmuls and convolutions: bias, activation and activation derivative."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

from paramserver_kernels.engine.activations import get_activation


class Epilogue[A](NamedTuple):
    """Elementwise operations fused into the output: add a bias, activate, multiply by a derivative.

    `A` is the array type: an engine's `Array`, a NumPy array, or a (buffer, offset) pair.

    Attributes:
        bias: [N] for a matmul or [F] for a convolution.
        activation: Name of the activation applied after the bias.
        derivative: (name, y) to multiply by the derivative of the named activation, computed from
            its forward output y, which has the shape of the result.
    """

    bias: A | None = None
    activation: str = "identity"
    derivative: tuple[str, A] | None = None

    @property
    def y(self) -> A | None:
        """The forward output from which the derivative is computed, or None."""
        return None if self.derivative is None else self.derivative[1]

    @property
    def names(self) -> tuple[str, str]:
        """The names of two activations: one to apply, and one whose derivative scales the result.

        An activation that is not needed is "identity".
        """
        return self.activation, "identity" if self.derivative is None else self.derivative[0]

    @property
    def codes(self) -> tuple[int, int]:
        """The codes by which the kernels identify the two activations in `names`.

        Raises:
            KernelError: An activation is unknown.
        """
        activation, derived = self.names
        return get_activation(activation).code, get_activation(derived).code

    def map[B](self, convert: Callable[[A], B]) -> Epilogue[B]:
        """Return a copy with `convert` applied to each array."""
        return Epilogue(
            None if self.bias is None else convert(self.bias),
            self.activation,
            None if self.derivative is None else (self.derivative[0], convert(self.derivative[1])),
        )


NO_EPILOGUE: Epilogue[Any] = Epilogue()
"""The epilogue that leaves a result unchanged."""
