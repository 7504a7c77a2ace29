"""The Python API for exchanging models with other frameworks."""

from __future__ import annotations

from pathlib import Path
from typing import NamedTuple

from nodes.inference.trained import TrainedModel, load
from paramserver.base.extras import import_optional
from paramserver.base.files import write_atomic
from paramserver.errors import UserError


class TensorSignature(NamedTuple):
    """An input or output of an exported model.

    Attributes:
        role: "input" or "output".
        name: The tensor's name.
        type: Its element type and shape, such as ``float32[batch, 10]``.
        description: What an input's values mean.
    """

    role: str
    name: str
    type: str
    description: str


def export_onnx(
    model: str | Path | TrainedModel, path: str | Path, *, preprocessing: bool = True
) -> list[TensorSignature]:
    """Write a trained model as an ONNX file (opset 17) with a dynamic batch axis.

    A model that was trained on a table has one input per column; any other has ``input``. A classifier
    has the outputs ``probabilities`` and ``label``, and a regression model has ``predictions``.

    Args:
        model: A model, or a path that `paramserver.load` accepts.
        path: The file to write; it must end in ``.onnx``.
        preprocessing: If False, the only input is ``features``, which must be preprocessed already.

    Returns:
        The inputs and outputs.

    Raises:
        ModelError: ONNX cannot express a preprocessing step. The message names all such steps.
        NotReady: The extra ``onnx`` is not installed, or the file cannot be written.
        UserError: ``path`` is invalid.
    """
    path = Path(path)
    if path.suffix.lower() != ".onnx":
        raise UserError(f"{path}: the output must end in .onnx")
    if not path.absolute().parent.is_dir():
        raise UserError(f"{path}: directory {path.parent} does not exist")
    onnx = import_optional("onnx", "exporting a model", "onnx")
    from nodes.interop.onnx_export.export import to_onnx

    trained = model if isinstance(model, TrainedModel) else load(model)
    exported = to_onnx(trained, preprocessing=preprocessing)
    write_atomic(path, exported.SerializeToString())
    signature = []
    for role, values in (("input", exported.graph.input), ("output", exported.graph.output)):
        for value in values:
            tensor = value.type.tensor_type
            dtype = onnx.helper.tensor_dtype_to_np_dtype(tensor.elem_type).name
            shape = ", ".join(str(axis.dim_param or axis.dim_value) for axis in tensor.shape.dim)
            text = f"{'string' if dtype == 'object' else dtype}[{shape}]"
            signature.append(TensorSignature(role, value.name, text, value.doc_string))
    return signature
