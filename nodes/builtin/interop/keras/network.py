"""Collects the paramserver layers and weights into which a Keras model is converted.

It also tracks the order in which each tensor's axes are stored. Keras usually puts the channels last,
whereas paramserver's convolutions put them first. A tensor keeps the order that its layer produced, and
is transposed only for a layer that needs a different order.
"""

from __future__ import annotations

import math
import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

import numpy.typing as npt

from nodes.builtin.models.graph import INPUT_NAME
from nodes.builtin.models.layers.interface import Shape

Arrays = Mapping[str, npt.NDArray[Any]]
UNCERTAIN_MASK = "?"
"""Stands for a mask that only some releases of Keras 3 pass on."""


@dataclass(frozen=True)
class Tensor:
    """A Keras tensor, without its batch axis.

    Attributes:
        name: The layer or input that holds its values.
        shape: Its shape in Keras.
        order: The Keras axis of each stored axis.
        mask: The `mask` layer that marks its valid time steps, if it has one.
    """

    name: str
    shape: Shape
    order: Shape
    mask: str | None = None

    @classmethod
    def plain(cls, name: str, shape: Iterable[int], mask: str | None = None) -> Tensor:
        """Return a tensor whose axes are stored in the same order as in Keras."""
        shape = tuple(shape)
        return cls(name, shape, tuple(range(len(shape))), mask)

    @property
    def stored(self) -> Shape:
        """The shape of the tensor with its axes in the order in which our layers store them."""
        return tuple(self.shape[axis] for axis in self.order)

    def resized(self, stored: Sequence[int]) -> Tensor:
        """Return a copy of this tensor with new sizes and no mask.

        `stored` lists the new sizes in the order in which the axes are stored, and that order is kept.
        """
        shape = tuple(stored[self.order.index(axis)] for axis in range(len(stored)))
        return Tensor(self.name, shape, self.order)


@dataclass
class ConvertedNetwork:
    """Collects the converted layers and weights of a Keras model, or of a time-distributed block.

    Attributes:
        version: The major version of Keras.
        theano: Whether the weights were trained with the Theano backend.
        notes: Messages for the user about how the converted model differs from the Keras model.
        fixed_batch: Whether the Keras model has a fixed batch size.
        layers: The configuration of each layer, by name.
        weights: The weights, by `<layer>.<weight>`.
        reserved: The names of the inputs, which no layer may use.
        scope: The Keras layer being converted, after which new layers are named.
        frozen: Whether that layer is not trainable.
        inference: Whether that layer is called with `training=False`.
    """

    version: int
    theano: bool
    notes: list[str]
    fixed_batch: bool = False
    layers: dict[str, dict[str, Any]] = field(default_factory=dict)
    weights: dict[str, npt.NDArray[Any]] = field(default_factory=dict)
    reserved: set[str] = field(default_factory=lambda: {INPUT_NAME})
    scope: str = "model"
    frozen: bool = False
    inference: bool = False
    _shared: dict[object, str] = field(default_factory=dict)

    def new_name(self, wanted: str) -> str:
        """Return an unused, valid layer name that resembles `wanted`."""
        name = base = re.sub(r"[^A-Za-z0-9_-]", "_", wanted)[-56:] or "layer"
        count = 1
        while name in self.layers or name in self.reserved:
            count += 1
            name = f"{base}-{count}"
        return name

    def add(
        self, kind: str, x: Tensor, *more: str, weights: Arrays | None = None, **keys: Any
    ) -> Tensor:
        """Add a layer of type `kind`, and return its output tensor, which is given the shape of `x`.

        The layer's inputs are `x` and the outputs of the layers named in `more`.
        """
        is_glue = kind in ("transpose", "reshape", "mask", "pad", "flip") or (
            kind == "activation" and self.scope in self.layers
        )
        name = self.new_name(f"{self.scope}-{kind}" if is_glue else self.scope)
        keys = {"frozen": True if weights and self.frozen else None, **keys}
        given = {key: value for key, value in keys.items() if value is not None}
        self.layers[name] = {"type": kind, "name": name, "inputs": [x.name, *more], **given}
        self.weights |= {f"{name}.{key}": values for key, values in (weights or {}).items()}
        return replace(x, name=name)

    def _add_once(self, kind: str, x: Tensor, **keys: Any) -> str:
        key = kind, x.name, *keys.values()
        if key not in self._shared:
            self._shared[key] = self.add(kind, x, **keys).name
        return self._shared[key]

    def arrange(self, x: Tensor, order: Iterable[int] | None = None) -> Tensor:
        """Return `x` with its axes stored in `order`, adding a transpose or reshape layer if needed.

        By default, the axes are put in the order that Keras uses.
        """
        result = replace(x, order=tuple(range(len(x.shape)) if order is None else order))
        if result.order == x.order:
            return x
        if [a for a in x.order if x.shape[a] > 1] == [a for a in result.order if x.shape[a] > 1]:
            return replace(result, name=self._add_once("reshape", x, shape=result.stored))
        axes = tuple(x.order.index(axis) for axis in result.order)
        return replace(result, name=self._add_once("transpose", x, axes=axes))

    def reshape(self, x: Tensor, shape: Iterable[int]) -> Tensor:
        """Reshape `x` to `shape` without reordering its stored values, and drop its mask."""
        shape = tuple(shape)
        name = x.name if shape == x.stored else self._add_once("reshape", x, shape=shape)
        return Tensor.plain(name, shape)

    def flatten(self, x: Tensor) -> Tensor:
        """Flatten `x` to a vector whose elements are in the same order as Keras's `Flatten` gives."""
        return self.reshape(self.arrange(x), [math.prod(x.shape)])

    def mask(self, x: Tensor, value: float) -> str:
        """Add a layer that marks the time steps at which `x` differs from `value`; return its name."""
        return self._add_once("mask", self.arrange(x), value=float(value))

    def zero_masked(self, x: Tensor) -> Tensor:
        """Return a sequence [steps, features], with zeros in its masked steps."""
        assert x.mask is not None
        column = self.reshape(Tensor.plain(x.mask, x.shape[:1]), (x.shape[0], 1))
        return self.add("multiply", self.arrange(x), column.name)

    def configs(self, outputs: Iterable[str]) -> list[dict[str, Any]]:
        """Return the recipe configurations of the layers on which the layers `outputs` depend.

        The key `inputs` is left out if a layer reads only the previous layer, which is the default.
        """
        needed = set(outputs)
        layers = list[dict[str, Any]]()
        for name, layer in reversed(self.layers.items()):
            if name in needed:
                needed.update(layer["inputs"])
                layers.insert(0, dict(layer))
        previous = INPUT_NAME
        for layer in layers:
            if layer["inputs"] == [previous]:
                del layer["inputs"]
            previous = layer["name"]
        return layers
