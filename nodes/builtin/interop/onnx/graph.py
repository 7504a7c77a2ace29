"""Builds an ONNX graph from expressions."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
import numpy.typing as npt
import onnx
from onnx import helper, numpy_helper

from paramserver.base import unused_name

OPSET = 17
"""The version of ONNX's standard operators. It is old enough for runtimes on phones and in browsers."""
ML_OPSET = 2
"""The version of the operators in the domain ``ai.onnx.ml``."""
IR_VERSION = 8
"""The version of the ONNX file format that goes with `OPSET`."""
BATCH = "batch"
"""The name of the dynamic first axis of all inputs and outputs."""

type Tensor = str
"""The name of a value in the graph."""
type Operand = Tensor | npt.NDArray[Any] | np.generic


def ints(*values: int) -> npt.NDArray[np.int64]:
    """Return `values` as an int64 array, the type in which ONNX takes shapes, axes and indices."""
    return np.array(values, np.int64)


def element_type(dtype: npt.DTypeLike) -> int:
    """Return ONNX's code for a NumPy dtype; `object` means strings."""
    return int(helper.np_dtype_to_tensor_dtype(np.dtype(dtype)))


def _value_info(name: str, dtype: npt.DTypeLike, shape: Sequence[int | str], doc: str = "") -> Any:
    return helper.make_tensor_value_info(name, element_type(dtype), [BATCH, *shape], doc)


class OnnxGraph:
    """An ONNX graph under construction.

    Attributes:
        scope: Starts the names of the nodes that are added next, for viewers and profilers.
    """

    def __init__(self) -> None:
        self.scope = ""
        self._nodes: list[Any] = []
        self._constants: list[Any] = []
        self._inputs: list[Any] = []
        self._outputs: list[Any] = []
        self._names: set[str] = set()

    @property
    def size(self) -> int:
        """The number of bytes of the nodes and constants when they are serialized."""
        return sum(int(one.ByteSize()) for one in (*self._nodes, *self._constants))

    def _unique(self, name: str) -> str:
        name = unused_name(name, self._names)
        self._names.add(name)
        return name

    def _internal(self, label: str) -> str:
        return self._unique(f"{self.scope}/{label}_{len(self._names)}")

    def input(
        self, name: str, dtype: npt.DTypeLike, shape: Sequence[int | str], doc: str
    ) -> Tensor:
        """Declare an input of the shape [batch, *shape]. A string names an axis of any size."""
        name = self._unique(name)
        self._inputs.append(_value_info(name, dtype, shape, doc))
        return name

    def output(self, name: str, x: Tensor, dtype: npt.DTypeLike, shape: Sequence[int]) -> None:
        """Declare an output of the shape [batch, *shape]. If an input has its name, `_` is appended."""
        name = self._unique(name)
        self._nodes.append(helper.make_node("Identity", [x], [name]))
        self._outputs.append(_value_info(name, dtype, shape))

    def __call__(self, operator: str, *operands: Operand, **attributes: Any) -> Tensor:
        """Add an ONNX node for `operator`, and return its output. NumPy operands become constants."""
        return self.node(operator, operands, 1, **attributes)[0]

    def node(
        self, operator: str, operands: Sequence[Operand], outputs: int, **attributes: Any
    ) -> list[Tensor]:
        """Add an ONNX node with the given number of ``outputs``, and return their names."""
        inputs = [self._tensor(operand) for operand in operands]
        names = [self._internal(operator) for _ in range(outputs)]
        self._nodes.append(helper.make_node(operator, inputs, names, names[0], **attributes))
        return names

    def _tensor(self, operand: Operand) -> Tensor:
        if isinstance(operand, str):
            return operand
        name = self._internal("constant")
        self._constants.append(numpy_helper.from_array(np.asarray(operand), name))
        return name

    def reshape(self, x: Tensor, *shape: int) -> Tensor:
        """Reshape to [-1, *shape]."""
        return self("Reshape", x, ints(-1, *shape))

    def unsqueeze(self, x: Tensor) -> Tensor:
        """Append an axis of size 1."""
        return self("Unsqueeze", x, ints(-1))

    def lookup(
        self, x: Tensor, table: Mapping[str, int] | Mapping[int, int], default: int
    ) -> Tensor:
        """Replace each string or int64 of ``x`` by its int64 value in ``table``, or by ``default``."""
        keys = list(table) or [0]  # the operator needs at least one key
        attributes = {
            "keys_strings" if isinstance(keys[0], str) else "keys_int64s": keys,
            "values_int64s": list(table.values()) or [default],
        }
        return self("LabelEncoder", x, domain="ai.onnx.ml", default_int64=default, **attributes)

    def cast(self, x: Tensor, dtype: npt.DTypeLike) -> Tensor:
        """Convert to another element type."""
        return self("Cast", x, to=element_type(dtype))

    def build(self, name: str, **fields: str) -> Any:
        """Return the finished graph as an `onnx.ModelProto`.

        Keyword arguments set that proto's fields.
        """
        graph = helper.make_graph(self._nodes, name, self._inputs, self._outputs, self._constants)
        opsets = [helper.make_opsetid("", OPSET)]
        if any(node.domain for node in self._nodes):
            opsets.append(helper.make_opsetid(onnx.defs.ONNX_ML_DOMAIN, ML_OPSET))
        return helper.make_model(graph, opset_imports=opsets, ir_version=IR_VERSION, **fields)
