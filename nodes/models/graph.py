"""Vertices of a model: which layer takes what, and how a recipe's layers become them.

A vertex is one layer with the places of its inputs. Some types of layers in a recipe make several
vertices, and some, which only give numbers another shape, make none.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Container, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from nodes.errors import ModelError
from nodes.models.layer_config import LayerConfig
from nodes.models.layers.interface import Layer, Shape
from paramserver_kernels.errors import KernelError

INPUT_VERTEX = -1
"""The number of the data among the vertices."""
MAX_LAYERS = 4096
INPUT_NAME = "input"
"""What layers call the data, or in a block what the block is given."""


class Source(NamedTuple):
    """The output of a vertex, or the data, seen with a shape."""

    vertex: int
    shape: Shape

    @property
    def size(self) -> int:
        """How many numbers an example has there."""
        return math.prod(self.shape)


@dataclass(frozen=True)
class Vertex:
    """One layer of a model: its name, its inputs, and whether its weights stay as they are.

    ``type`` is that of its layer in the recipe, and ``number`` the place there; first weights depend on
    the latter.
    """

    name: str
    type: str
    layer: Layer
    sources: tuple[Source, ...]
    frozen: bool
    number: int


@dataclass
class GraphBuilder:
    """Makes the vertices of layers.

    ``units`` is how many units an output has whose layer does not say it, and ``build`` makes one
    layer.
    """

    build: Callable[[LayerScope, LayerConfig], Source]
    units: int
    vertices: list[Vertex] = field(default_factory=list)
    number: int = 0

    def stack(
        self,
        layers: Sequence[LayerConfig],
        inputs: Mapping[str, Source],
        outputs: Container[str],
        *,
        key: str = "model.layers",
        prefix: str = "",
        frozen: bool = False,
    ) -> dict[str, Source]:
        """Make the vertices of layers; return what each name stands for, the last layer's at the end.

        Args:
            layers: the layers.
            inputs: what they may take by name; the first takes the only one unless it names others.
            outputs: the names of the model's outputs.
            key: the layers' key in the recipe, for errors.
            prefix: what goes before their names.
            frozen: True if they are in a block that is frozen.

        Raises:
            ModelError: a layer does not fit its inputs; the text names its key and shapes.
        """
        places = dict(inputs)
        last = next(iter(inputs.values())) if len(inputs) == 1 else None
        for index, config in enumerate(layers):
            name = config.name or str(index)
            here = f"{key}.{index}" + (f" ({config.name})" if config.name else "")
            if name in places:
                raise ModelError(f"{here}: another layer or input has this name")
            if config.inputs is None and last is None:
                raise ModelError(f"{here}: must name its inputs: there are {', '.join(inputs)}")
            unknown = [one for one in config.inputs or () if one not in places]
            if unknown:
                raise ModelError(
                    f"{here}: takes {unknown[0]!r}, but nothing above it has this name (there are "
                    f"{', '.join(places)})"
                )
            named = tuple(places[one] for one in config.inputs or ())
            scope = LayerScope(
                self,
                config.type,
                here,
                prefix + name,
                named or ((last,) if last is not None else ()),
                is_output=name in outputs,
                frozen=frozen or bool(config.frozen),
            )
            if self.number >= MAX_LAYERS:
                raise ModelError(f"{here}: is beyond {MAX_LAYERS:,} layers: repeat fewer blocks")
            try:
                last = self.build(scope, config)
            except KernelError as error:
                raise ModelError(f"{here}: {error}") from None
            self.number += config.type != "block"
            places[name] = last
        return places


@dataclass(frozen=True)
class LayerScope:
    """The place of one layer in the graph that is being made."""

    builder: GraphBuilder
    type: str
    key: str
    name: str
    inputs: tuple[Source, ...]
    is_output: bool
    frozen: bool

    def one(self) -> Source:
        """Return the only input."""
        if len(self.inputs) != 1:
            raise self.refusal(f"takes one input, not {len(self.inputs)}")
        return self.inputs[0]

    def sequence(self, source: Source, what: str) -> tuple[int, int]:
        """Return the steps and features of a sequence."""
        if len(source.shape) != 2:
            raise self.refusal(
                f"{what} takes a sequence [steps, features], but is given {list(source.shape)}"
            )
        return source.shape[0], source.shape[1]

    def add(self, layer: Layer, *sources: Source, part: str = "") -> Source:
        """Add a vertex; ``part`` is its name among several of one layer."""
        name = f"{self.name}.{part}" if part else self.name
        made = self.builder.vertices
        made.append(Vertex(name, self.type, layer, sources, self.frozen, self.builder.number))
        return Source(len(made) - 1, layer.outputs)

    def refusal(self, text: str) -> ModelError:
        """Return the error that names this layer."""
        return ModelError(f"{self.key}: {text}")
