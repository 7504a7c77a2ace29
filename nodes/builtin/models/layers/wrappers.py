"""Layers that wrap another layer, to apply it to each time step or without some of its weights."""

from __future__ import annotations

from dataclasses import dataclass, replace

from nodes.builtin.models.layers.elementwise import Dropout
from nodes.builtin.models.layers.interface import BaseLayer, InputGrads, LayerContext, Shape, Weight
from paramserver_kernels.engine.arrays import Array
from paramserver_kernels.ops.vectors import fill

_TRAITS = ("activation", "fuses_activation_grad", "needs_output", "uses_batch_statistics")


@dataclass(frozen=True)
class Wrapper(BaseLayer):
    """The base class of the layers that wrap another `layer`.

    A wrapper copies the wrapped layer's `activation`, and the flags that describe its passes.
    """

    layer: BaseLayer

    def __post_init__(self) -> None:
        for name in _TRAITS:
            object.__setattr__(self, name, getattr(self.layer, name))

    @property
    def multiply_adds(self) -> int:
        """The wrapped layer's multiply-adds."""
        return self.layer.multiply_adds

    @property
    def serial_steps(self) -> int:
        """The number of sequential stages in a pass of the wrapped layer, such as time steps."""
        return self.layer.serial_steps


@dataclass(frozen=True)
class TimeDistributed(Wrapper):
    """Applies a layer to each time step of its inputs, treating the steps as separate examples.

    The time steps are the first axis of an example.
    """

    steps: int

    @property
    def outputs(self) -> Shape:
        """The output shape, which is `steps` followed by the wrapped layer's output shape."""
        return (self.steps, *self.layer.outputs)

    @property
    def weights(self) -> tuple[Weight, ...]:
        """The layer's weights, which all steps share."""
        return self.layer.weights

    @property
    def multiply_adds(self) -> int:
        """The wrapped layer's multiply-adds in all time steps."""
        return self.steps * self.layer.multiply_adds

    def saved_size(self, rows: int) -> int:
        """Return the number of elements that the wrapped layer saves for all time steps."""
        return self.layer.saved_size(rows * self.steps)

    def scratch_size(self, rows: int, *, training: bool) -> int:
        """Return the size of the wrapped layer's workspace for all time steps."""
        return self.layer.scratch_size(rows * self.steps, training=training)

    def _context(self, ctx: LayerContext) -> LayerContext:
        return replace(ctx, inputs=tuple(map(_fold, ctx.inputs)), out=_fold(ctx.out))

    def forward(self, ctx: LayerContext) -> None:
        """Enqueue the layer's forward pass."""
        self.layer.forward(self._context(ctx))

    def backward(self, ctx: LayerContext, grad_output: Array, grad_inputs: InputGrads) -> None:
        """Enqueue the layer's backward pass."""
        grads = [None if one is None else one._replace(out=_fold(one.out)) for one in grad_inputs]
        self.layer.backward(self._context(ctx), _fold(grad_output), grads)


def _fold(array: Array) -> Array:
    return array.view(0, (array.shape[0] * array.shape[1], *array.shape[2:]))


def time_distributed(layer: BaseLayer, steps: int) -> BaseLayer:
    """Return a layer that applies `layer` to each of `steps` time steps."""
    if isinstance(layer, Dropout):
        # Dropout keys its random numbers by an example's position in the epoch. Treating the time
        # steps as examples would shift those positions, so all steps stay within one example.
        noise = layer.noise_shape
        if noise:
            noise = (steps, *noise)
        return Dropout((steps, *layer.shape), layer.rate, noise)
    return TimeDistributed(layer, steps)


@dataclass(frozen=True)
class WithoutWeights(Wrapper):
    """Applies a layer with some of its weights replaced by constants.

    The weights named in `omitted` are not parameters of the model. They keep their initial values,
    which are 0 for a bias and 1 for a gain.
    """

    omitted: frozenset[str]

    @property
    def outputs(self) -> Shape:
        """The layer's output shape."""
        return self.layer.outputs

    @property
    def weights(self) -> tuple[Weight, ...]:
        """The wrapped layer's weights, except for the omitted ones."""
        return tuple(weight for weight in self.layer.weights if weight.name not in self.omitted)

    @property
    def _constants(self) -> list[Weight]:
        return [weight for weight in self.layer.weights if weight.name in self.omitted]

    def saved_size(self, rows: int) -> int:
        """Return the wrapped layer's saved size, plus room for the omitted weights.

        Each omitted weight needs one array for its constant value, and one for its unused gradient.
        """
        return self.layer.saved_size(rows) + 2 * sum(weight.size for weight in self._constants)

    def scratch_size(self, rows: int, *, training: bool) -> int:
        """Return the size of the wrapped layer's workspace."""
        return self.layer.scratch_size(rows, training=training)

    def _context(self, ctx: LayerContext) -> LayerContext:
        offset = size = self.layer.saved_size(ctx.out.shape[0])
        weights = list(ctx.weights)
        grads = list(ctx.grad_weights or ())
        for index, weight in enumerate(self.layer.weights):
            if weight.name in self.omitted:
                weights.insert(index, ctx.saved.view(offset, weight.shape))
                grads.insert(index, ctx.saved.view(offset + weight.size, weight.shape))
                offset += 2 * weight.size
        given = grads if ctx.grad_weights is not None else None
        return replace(ctx, weights=weights, grad_weights=given, saved=ctx.saved.view(0, (size,)))

    def forward(self, ctx: LayerContext) -> None:
        """Fill the omitted weights with their constants, and enqueue the wrapped forward pass."""
        inner = self._context(ctx)
        for weight, array in zip(self.layer.weights, inner.weights, strict=True):
            if weight.name in self.omitted:
                assert isinstance(weight.fill, float)
                fill(ctx.engine, array, weight.fill)
        self.layer.forward(inner)

    def backward(self, ctx: LayerContext, grad_output: Array, grad_inputs: InputGrads) -> None:
        """Enqueue the layer's backward pass."""
        self.layer.backward(self._context(ctx), grad_output, grad_inputs)


def unwrap(layer: BaseLayer) -> BaseLayer:
    """Return the layer inside any wrappers."""
    return unwrap(layer.layer) if isinstance(layer, Wrapper) else layer
