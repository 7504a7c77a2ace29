"""Loads a run's model file into a PyTorch model, with the rows of its embedding modules."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

import torch
from safetensors import SafetensorError, safe_open

from nodes.frameworks.torch.embedding import row_modules
from nodes.frameworks.torch.row_sources import StoredRows
from nodes.frameworks.torch.state import TORCH
from paramserver.checkpoint import MappedRows, MappedTensors, row_tensors
from paramserver.errors import BadCheckpoint


def _read(file: Any, mapped: MappedTensors, name: str) -> torch.Tensor:
    dtype, shape = mapped.tensors[name]
    if dtype == "BF16":  # NumPy lacks this type
        return torch.from_numpy(mapped.scan(name).copy()).view(torch.bfloat16).reshape(shape)
    return torch.from_numpy(file.get_tensor(name))


def load_model(model: torch.nn.Module, path: str | os.PathLike[str]) -> list[str]:
    """Load a run's ``model.safetensors`` or ``best.safetensors`` into a model.

    The rows of embedding modules are verified against their checksums, and then memory-mapped.

    Args:
        model: A model with the same architecture as the trained model.
        path: The file.

    Returns:
        The names in the model's state dict that the file lacks, and that keep their values: frozen
        parameters, frozen rows and constant buffers.

    Raises:
        BadCheckpoint: The file is corrupt, holds a different model, or lacks a parameter that
            requires a gradient.
    """
    path = Path(path)
    tables, modules = MappedRows.open(path, writable=True), row_modules(model)
    for name, module in modules.items():
        if name not in tables and not any(map(len, module.source.tensors().values())):
            raise BadCheckpoint(f"{path} has no rows for {name}")
    sparse = {
        tensor for n, rows in tables.items() for tensor in row_tensors(n, len(rows), rows.dim)
    }
    mapped, expected = MappedTensors(path, writable=True), model.state_dict()
    stored = [name for name in mapped.tensors if name not in sparse]
    # A file with several models has the name of each one's class before its tensors' names.
    prefix = "" if expected.keys() & stored else f"{TORCH.label(model)}."
    dense = {name.removeprefix(prefix): name for name in stored if name.startswith(prefix)}
    if prefix and dense:
        tables = {name: rows for name, rows in tables.items() if name in modules}
    for name, rows in tables.items():
        if name not in modules or modules[name].embedding_dim != rows.dim:
            raise BadCheckpoint(f"{path}: the model has no embedding {name} of width {rows.dim}")
        rows.verify()
    dense = dense or {name: name for name in stored}
    if unknown := set(dense) - expected.keys():
        raise BadCheckpoint(f"{path} has the tensor {min(unknown)}, which the model lacks")
    for name, parameter in model.named_parameters():
        if parameter.requires_grad and parameter.numel() and name not in dense:
            raise BadCheckpoint(
                f"{path} lacks {name}: if it was frozen in training, freeze it first"
            )
    try:
        # With "pt", the library would map the whole file, which may be larger than the memory.
        with safe_open(path, "numpy") as file:
            state = {name: _read(file, mapped, key) for name, key in dense.items()}
        missing = model.load_state_dict(state, strict=False).missing_keys
    except (OSError, RuntimeError, SafetensorError, TypeError) as error:
        raise BadCheckpoint(f"{path}: {' '.join(str(error).split())}") from None
    loaded = {modules[name] for name in tables}
    for name, rows in tables.items():
        modules[name].attach(StoredRows.of_arrays(*rows.arrays))
    return [name for name in missing if model.get_submodule(name.rpartition(".")[0]) not in loaded]
