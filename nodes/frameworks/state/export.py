"""Writes the model file from a script's saved state, without the script or its framework."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from nodes.frameworks.state.framework import ELEMENTS, NUMPY, TensorLayout
from nodes.frameworks.state.script import OpenState, numbered
from paramserver.checkpoint import TensorInfo, stream_safetensors

log = logging.getLogger(__name__)

_Tensors = dict[str, tuple[TensorLayout, str]]
"""The layout of each of a model's tensors, and its name in the state file."""
_SAFETENSORS_TYPES = {
    **{
        f"{kind}{bits}": f"{kind[0].upper()}{bits}"
        for kind in ("int", "uint", "float")
        for bits in (8, 16, 32, 64)
    },
    "bool": "BOOL",
    "bfloat16": "BF16",
    "complex64": "C64",
    "float8_e4m3fn": "F8_E4M3",
    "float8_e5m2": "F8_E5M2",
}


def export_model(state_file: Path, model_file: Path, *, has_rows: bool = False) -> None:
    """Write the tensors of the models in a state file to a safetensors file.

    The models are those of the last ``prepare()``, or of earlier ones if it had none. A tensor has its
    name in the model's state dict. If there are several models, the name of the model's class comes
    before that. Frozen parameters that have never changed are left out. A quantized tensor or a
    subclass is written as its plain parts, such as ``weight.scale``.

    Args:
        state_file: The saved state.
        model_file: The file to write.
        has_rows: True if the caller adds sparse tables. Otherwise a file without tensors is a warning.

    Raises:
        BadCheckpoint: The state file is corrupt.
        NotReady: The model file cannot be written.
    """
    snapshot = OpenState(state_file, NUMPY)
    latest: dict[int, tuple[str, _Tensors]] = {}
    earlier: dict[int, tuple[str, _Tensors]] = {}
    for _, _, is_latest, node in snapshot.tree["objects"]:
        models = latest if is_latest else earlier
        for identity, label, found in _find_models(node):
            models[identity] = label, found
    named = numbered(list((latest or earlier).values()))
    if not named and not has_rows:
        log.warning(
            "the model file has no tensors, because prepare() got no model that is trained: pass it "
            "the model and not only the optimizer or single tensors; in JAX, pass an NNX module, "
            "params= or a TrainState. The checkpoints still have the whole state"
        )
    tensors = {
        f"{label}.{name}" if len(named) > 1 else name: entry
        for label, found in named.items()
        for name, entry in found.items()
    }
    infos = {name: (_info(layout), layout.size) for name, (layout, _) in tensors.items()}
    metadata = {"format": snapshot.tree["format"]}
    stream_safetensors(model_file, infos, metadata, lambda n: snapshot.file.pieces(tensors[n][1]))


def _find_models(node: Any) -> Iterator[tuple[int, str, _Tensors]]:
    """Yield the identity, label and stored tensors of each model in a packed object or container."""
    match node:
        case ["sequence" | "mapping", _, _, children]:
            for child in children:
                yield from _find_models(child)
        case ["object", identity, ["module", label], [entries]]:
            found = {name[1:]: entry for name, entry in _find_tensors(entries, "")}
            if found:
                yield identity, label, found


def _find_tensors(mapping: Any, prefix: str) -> Iterator[tuple[str, tuple[TensorLayout, str]]]:
    """Yield the stored tensors in the packed state of a model, or of a tensor that has parts."""
    _, _, (_, _, keys), entries = mapping
    for key, entry in zip(keys, entries, strict=True):
        name = prefix if key == ELEMENTS else f"{prefix}.{key}"
        match entry:
            case ["tensor", _, layout, str(stored)]:
                yield name, (TensorLayout(*layout), stored)
            case ["object", _, ["tensor" | "quantized", _], [parts]]:
                yield from _find_tensors(parts, name)


def _info(layout: TensorLayout) -> TensorInfo:
    """Return a tensor's entry in a model file. A type that the format lacks is written as bytes."""
    dtype = _SAFETENSORS_TYPES.get(layout.dtype)
    return TensorInfo(dtype, tuple(layout.shape)) if dtype else TensorInfo("U8", (layout.size,))
