"""The Python API for exchanging models with other frameworks."""

from __future__ import annotations

import contextlib
import importlib
import json
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

from nodes.builtin.inference.trained import TrainedModel, load
from nodes.builtin.interop.keras.container import read_isolated
from nodes.builtin.interop.keras.importer import from_keras
from nodes.builtin.models.file import MODEL_FILE, write_model
from nodes.errors import ModelError
from nodes.run import RECIPE_FILE, parse_path, sanitize_name
from paramserver.base import echo, escape_controls, import_optional, open_file, write_atomic
from paramserver.config import to_toml
from paramserver.errors import NotReady, UserError


def import_keras(
    model: str | Path,
    output: str | Path,
    *,
    input_shapes: Sequence[Sequence[int]] = (),
    class_names: Sequence[str] = (),
) -> TrainedModel:
    """Convert a Sequential or Functional Keras model. This needs h5py, but not Keras.

    The result takes its inputs in the layout and scale of the Keras model. Any difference from that
    model, such as a regularizer that is not carried over, is printed to stderr.

    Args:
        model: A ``.keras`` or ``.h5`` file that ``Model.save`` of Keras 1, 2 or 3 wrote. Nothing in
            it is executed.
        output: The directory for ``model.safetensors``, and for ``recipe.toml``, which trains the
            model further.
        input_shapes: The shape of one example for each input, if the model leaves a size open.
        class_names: The names of a classifier's classes, in the order of its outputs.

    Returns:
        The imported model.

    Raises:
        ModelError: The file is corrupt or unsafe, or the model is not supported. The message lists
            all unsupported layers and options.
        NotReady: The extra ``keras`` is not installed, or the files cannot be written.
        UserError: ``output`` already holds a model or a recipe, or an argument has the wrong type.
    """
    path = parse_path(model)
    directory = parse_path(output)
    weights_file = directory / MODEL_FILE
    recipe_file = directory / RECIPE_FILE
    for file in (weights_file, recipe_file):
        if file.exists():
            raise UserError(f"{file} already exists: choose another directory")
    if isinstance(class_names, str):
        raise UserError('class_names: expected a list, such as ["cat", "dog"]')
    try:
        shapes = [tuple(map(int, shape)) for shape in input_shapes]
    except TypeError, ValueError:
        raise UserError("input_shapes: expected one shape per input, such as [(100, 8)]") from None
    try:
        imported = from_keras(read_isolated(path), shapes, list(class_names))
    except ModelError as error:
        raise ModelError(escape_controls(f"{path}: {error}")) from None
    try:
        directory.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise NotReady(f"cannot create {directory}: {error.strerror}") from None
    recipe = {"name": sanitize_name(path.stem), **imported.recipe}
    write_model(weights_file, imported.weights, imported.model, imported.schema, json.dumps(recipe))
    section = {"weights": str(weights_file.absolute()), **recipe.pop("model")}
    write_atomic(recipe_file, to_toml(recipe | {"model": section}).encode())
    for note in imported.notes:
        echo(escape_controls(f"{path}: {note}"))
    return load(weights_file)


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
    model: str | Path | TrainedModel,
    path: str | Path,
    *,
    preprocessing: bool = True,
    data: Any = None,
    sql: str | None = None,
) -> list[TensorSignature]:
    """Write a trained model as an ONNX file (opset 17) with a dynamic batch axis.

    A model that was trained on tabular data has one input per column. Any other model has the inputs of
    ``model.inputs``, or a single one named ``input``. A classifier has the outputs ``probabilities``
    and ``label`` (``labels`` if it is multi-label), and a regression model has ``predictions``.

    Args:
        model: A model, or a path that `paramserver.load` accepts.
        path: The file to write; it must end in ``.onnx``.
        preprocessing: If False, the input is ``features``, which must be preprocessed already. A sparse
            model also takes ``ids`` and ``values``.
        data: The file or data frame that a sparse model was trained on, or a list of them. It supplies
            the strings behind the model's ids. Defaults to the training file of the model's run.
        sql: The query that derives the model's columns from ``data``.

    Returns:
        The inputs and outputs.

    Raises:
        ModelError: ONNX cannot express some preprocessing steps, which the message names; the sparse
            tables have more than 2 million rows; or ``data`` lacks some of their ids.
        NotReady: The extra ``onnx`` is not installed, or the file cannot be written.
        UserError: ``path`` is invalid, or holds something else than an earlier export.
    """
    path = Path(path)
    if path.suffix.lower() != ".onnx":
        raise UserError(f"{path}: the output must end in .onnx")
    if not path.absolute().parent.is_dir():
        raise UserError(f"{path}: directory {path.parent} does not exist")
    onnx = import_optional("onnx", "exporting a model", "onnx")
    from nodes.builtin.interop.onnx.export import to_onnx

    if path.exists() and not _is_export(onnx, path):
        raise UserError(
            f"{path} exists, and is no earlier export: delete it, or choose another name"
        )
    trained = model if isinstance(model, TrainedModel) else load(model)
    if isinstance(data, list):
        sources = data
    elif data is None:
        sources = []
    else:
        sources = [data]
    exported = to_onnx(trained, preprocessing=preprocessing, data=sources, sql=sql)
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


def _is_export(onnx: Any, path: Path) -> bool:
    """Return True if a file is empty, or `export_onnx` has written it."""
    invalid = importlib.import_module("google.protobuf.message").DecodeError  # comes with the extra
    with contextlib.suppress(OSError, invalid), open_file(path) as file:
        content = file.read()
        return not content or onnx.load_from_string(content).producer_name == "paramserver"
    return False
