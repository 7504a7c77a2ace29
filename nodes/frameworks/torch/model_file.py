"""Loads a run's model file into a PyTorch model, with the rows of its embedding modules."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

import torch

from nodes.frameworks.state.framework import ELEMENTS, LOCAL
from nodes.frameworks.torch.sparse.embedding import row_modules
from nodes.frameworks.torch.sparse.row_sources import StoredRows
from nodes.frameworks.torch.state.conversion import TORCH
from paramserver.checkpoint import MappedRows, TensorFile, row_tensors
from paramserver.errors import BadCheckpoint

_FLOAT8 = {"F8_E4M3": torch.float8_e4m3fn, "F8_E5M2": torch.float8_e5m2}


def _read(file: TensorFile, name: str) -> torch.Tensor:
    dtype, shape = file.tensors[name]
    if dtype in _FLOAT8:
        return torch.from_numpy(file.read_bytes(name)).view(_FLOAT8[dtype]).view(shape)
    tensor = torch.from_numpy(file.read(name))
    return tensor.bfloat16() if dtype == "BF16" else tensor


def _assemble(own: Any, name: str, stored: dict[str, Any]) -> Any:
    """Remove the tensor ``name`` from ``stored`` and return it, or return None if it is missing.

    If the model's ``own`` tensor is quantized or a subclass, it is rebuilt from its stored parts.
    """
    captured = None
    if isinstance(own, torch.Tensor) and not (own.is_sparse or TORCH.is_plain_tensor(own)):
        captured = TORCH.capture(own)
    if captured is None:
        return stored.pop(name, None)
    kind, tree = captured
    parts = {}
    for key in tree.keys() - {LOCAL}:
        part = _assemble(tree[key], name if key == ELEMENTS else f"{name}.{key}", stored)
        if part is not None:
            parts[key] = part.to(tree[key].device)
    return TORCH.restore(kind, tree | parts, own) if parts else None


def load_model(model: torch.nn.Module, path: str | os.PathLike[str]) -> list[str]:
    """Load a run's ``model.safetensors`` or ``best.safetensors`` into a model.

    The model keeps its answers if the file is later overwritten or deleted. Large tables of embedding
    modules are copied to the temporary directory and memory-mapped.

    Args:
        model: A model with the same architecture as the trained model.
        path: The file.

    Returns:
        The names in the model's state dict that the file lacks, and that keep their values. Those are
        frozen parameters, frozen rows and constant buffers.

    Raises:
        BadCheckpoint: The file is corrupt, holds a different model, or lacks a parameter that
            requires a gradient, or it was overwritten while it was read.
        NotReady: The temporary directory has no room for the rows.
    """
    path = Path(path)
    file = TensorFile(path)
    tables = MappedRows.open(file, writable=True)
    modules = row_modules(model)
    for name, module in modules.items():
        if name not in tables and not any(map(len, module.source.tensors().values())):
            raise BadCheckpoint(f"{path} has no rows for {name}")
    sparse = {
        tensor for n, rows in tables.items() for tensor in row_tensors(n, len(rows), rows.dim)
    }
    expected = model.state_dict()
    stored = [name for name in file.tensors if name not in sparse]
    # A file with several models has the name of each one's class before its tensors' names.
    prefix = "" if expected.keys() & stored else f"{TORCH.label(model)}."
    dense = {name.removeprefix(prefix): name for name in stored if name.startswith(prefix)}
    if prefix and dense:
        tables = {name: rows for name, rows in tables.items() if name in modules}
    for name, rows in tables.items():
        if name not in modules or modules[name].embedding_dim != rows.dim:
            raise BadCheckpoint(f"{path}: the model has no embedding {name} of width {rows.dim}")
    dense = dense or {name: name for name in stored}
    unknown = {name: _read(file, key) for name, key in dense.items()}
    assembled = {name: _assemble(own, name, unknown) for name, own in expected.items()}
    state = {name: tensor for name, tensor in assembled.items() if tensor is not None}
    if unknown:
        raise BadCheckpoint(f"{path} has the tensor {min(unknown)}, which the model lacks")
    for name, parameter in model.named_parameters():
        if parameter.requires_grad and parameter.numel() and name not in state:
            raise BadCheckpoint(
                f"{path} lacks {name}: if it was frozen in training, freeze it first"
            )
    try:
        missing = model.load_state_dict(state, strict=False).missing_keys
    except (RuntimeError, TypeError) as error:
        raise BadCheckpoint(f"{path}: {' '.join(str(error).split())}") from None
    loaded = {modules[name] for name in tables}
    for name, rows in tables.items():
        modules[name].attach(StoredRows.of_arrays(*rows.arrays))
    return [name for name in missing if model.get_submodule(name.rpartition(".")[0]) not in loaded]
