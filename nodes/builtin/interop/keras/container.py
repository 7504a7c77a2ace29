"""Reads the configuration and the weights of an untrusted `.h5` or `.keras` file.

libhdf5 can crash or loop on a corrupt file, so `read_isolated` runs it in a child process with
limited memory and CPU time. The child answers with a line of JSON and the weights as float32.
"""

from __future__ import annotations

import contextlib
import io
import json
import math
import resource
import subprocess
import sys
import zipfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from nodes.errors import ModelError
from paramserver.base import Floats, import_optional, regular_file_size
from paramserver.operating_system import limit_memory_growth

MAX_BYTES = 8 << 30
MAX_EXPANSION = 20
"""The factor by which a file's contents may be larger than the file. Keras does not compress."""
SMALL_BYTES = 16 << 20
"""The bytes of content that any file may have in addition to what `MAX_EXPANSION` allows."""
MAX_CONFIG_BYTES = 16 << 20
MAX_OBJECTS = 100_000
BUILT_IN_FILTERS = {1, 2, 3}
"""The IDs of the HDF5 filters deflate, shuffle and Fletcher-32. Any other would load a plugin."""
CPU_SECONDS = 10
BYTES_PER_CPU_SECOND = 10 << 20
TIMEOUT = 1800.0
"""Seconds to wait for the child. This catches a stalled file system; the CPU limit ends a loop."""
_CHILD = f"import sys; sys.path[:] = sys.argv[2:]; import {__name__} as m; m.answer(sys.argv[1])"

Weights = list[tuple[tuple[str, ...], Floats]]
"""Arrays in the file's order, each with the components of its name."""


class KerasFile(NamedTuple):
    """The contents of a Keras model file.

    Attributes:
        version: The version of Keras that wrote it.
        theano: True if it was written with the Theano backend, which flips convolution kernels.
        archive: True for a `.keras` file, which stores weights under the layer's class name. An `.h5`
            file stores them under the layer's own name.
        model: The model's configuration.
        training: The arguments of `compile`, or None.
        weights: The model's weights, without the optimizer's.
    """

    version: str
    theano: bool
    archive: bool
    model: Any
    training: Any
    weights: Weights


def read_isolated(path: Path) -> KerasFile:
    """Call `read` in a child process, and return its result.

    Raises:
        ModelError: The file is missing, corrupt, unsafe, or not a Keras model.
        NotReady: h5py is not installed.
    """
    import_optional("h5py", "importing a Keras model", "keras")
    try:
        regular_file_size(path)
        command = [sys.executable, "-c", _CHILD, str(path), *filter(None, sys.path)]
        child = subprocess.run(
            command, stdin=subprocess.DEVNULL, capture_output=True, timeout=TIMEOUT, check=False
        )
    except OSError as error:
        hint = ": save the model as a .keras or .h5 file" if path.is_dir() else ""
        raise ModelError(f"cannot be read: {error.strerror or error}{hint}") from None
    except subprocess.TimeoutExpired:
        raise ModelError(f"could not be read within {TIMEOUT:.0f} s") from None
    if child.returncode:
        raise ModelError("corrupt: the HDF5 library crashed or did not finish reading it")
    offset = child.stdout.index(b"\n") + 1
    header = json.loads(child.stdout[:offset])
    if isinstance(header, str):
        raise ModelError(header)
    weights: Weights = []
    for name, shape in header.pop():
        values = np.frombuffer(child.stdout, np.float32, math.prod(shape), offset)
        weights.append((tuple(name), values.reshape(shape)))
        offset += values.nbytes
    return KerasFile._make([*header, weights])


def answer(path: str) -> None:
    """Read a Keras file under resource limits, as the child process of `read_isolated`.

    The file's contents, or the error, are written to standard output for the parent process.
    """
    import_optional("h5py", "importing a Keras model", "keras")
    weights: Weights = []
    try:
        _limit_resources(Path(path).stat().st_size)
        *fields, _ = file = read(Path(path))
        header = json.dumps([*fields, [(name, values.shape) for name, values in file.weights]])
        weights = file.weights
    except ModelError as error:
        header = json.dumps(str(error))
    except Exception as error:  # h5py and zipfile raise almost any type on a corrupt file
        reason = " ".join(str(error).split())[:200] or type(error).__name__
        header = json.dumps(f"corrupt, or not a Keras model: {reason}")
    sys.stdout.buffer.write(header.encode() + b"\n")
    for _, values in weights:
        sys.stdout.buffer.write(values.tobytes())


def _budget(file_bytes: int) -> int:
    return min(MAX_EXPANSION * file_bytes + SMALL_BYTES, MAX_BYTES)


def _limit_resources(file_bytes: int) -> None:
    with contextlib.suppress(OSError, ValueError):  # limited already
        resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
        seconds = CPU_SECONDS + file_bytes // BYTES_PER_CPU_SECOND
        resource.setrlimit(resource.RLIMIT_CPU, (seconds, seconds))
        limit_memory_growth(3 * _budget(file_bytes) + (512 << 20))


def read(path: Path) -> KerasFile:
    """Read a Keras file's configuration and weights in this process.

    A corrupt file can raise any exception or crash the process, so untrusted files need
    `read_isolated`.

    Raises:
        ModelError: The file is unsafe or too large, or holds no model.
    """
    h5py = import_optional("h5py", "importing a Keras model", "keras")
    budget = _budget(path.stat().st_size)
    with path.open("rb") as stream:
        is_archive = stream.read(2) == b"PK"
        if is_archive:
            with zipfile.ZipFile(stream) as archive:
                model = json.loads(_member(archive, "config.json", MAX_CONFIG_BYTES))
                metadata = json.loads(_member(archive, "metadata.json", MAX_CONFIG_BYTES))
                content = io.BytesIO(_member(archive, "model.weights.h5", budget))
        with h5py.File(content if is_archive else stream, "r") as file:
            datasets = dict(_datasets(h5py, file))
            if not is_archive:
                return _read_h5(file, datasets, budget)
            names = [(tuple(name.replace("\\", "/").split("/")), name) for name in datasets]
            own = [one for one in names if not one[0][0].endswith(("optimizer", "metrics"))]
            weights = _load([(key, datasets[name]) for key, name in own], budget)
    version = str(metadata["keras_version"])
    return KerasFile(version, False, True, model, model.get("compile_config"), weights)


def _member(archive: zipfile.ZipFile, name: str, limit: int) -> bytes:
    size = archive.getinfo(name).file_size
    if size > limit:
        raise ModelError(f"{name} would expand to {size:,} bytes, above the limit of {limit:,}")
    with archive.open(name) as member:
        return member.read(size)


def _datasets(h5py: Any, file: Any) -> Iterator[tuple[str, Any]]:
    """Yield (path, dataset) for every dataset in an HDF5 file.

    For security, the function raises ModelError if it finds a link, or a dataset that needs another
    file or an HDF5 plugin.
    """
    groups = [("", file)]
    count = 0
    while groups:
        prefix, group = groups.pop()
        for key in group:
            name = prefix + key
            count = count + 1
            if count > MAX_OBJECTS or name.count("/") > 64:
                raise ModelError("has too many HDF5 objects, or groups that contain themselves")
            if not isinstance(group.get(key, getlink=True), h5py.HardLink):
                raise ModelError(f"{name!r} is an HDF5 link, which is refused for security")
            item = group[key]
            if isinstance(item, h5py.Group):
                groups.append((f"{name}/", item))
                continue
            options = item.id.get_create_plist()
            filters = {options.get_filter(index)[0] for index in range(options.get_nfilters())}
            if item.is_virtual or options.get_external_count() or filters - BUILT_IN_FILTERS:
                raise ModelError(
                    f"{name!r} needs another file or an HDF5 plugin, which is refused for security"
                )
            yield name, item


def _read_h5(file: Any, datasets: dict[str, Any], budget: int) -> KerasFile:
    if "model_config" not in file.attrs:
        raise ModelError("has no architecture: save it with model.save(), not save_weights()")
    root = file["model_weights"]
    named = [
        ((layer, *name.split("/")), datasets[f"model_weights/{layer}/{name}"])
        for layer in _names(root, "layer_names")
        for name in _names(root[layer], "weight_names")
    ]
    attributes = {key: file.attrs.get(key) for key in ("keras_version", "backend")}
    theano = _text(attributes["backend"]) == "theano"
    if attributes["backend"] is None:  # Keras 1: only TensorFlow's variables end in ":0"
        theano = not any(name[-1].endswith(":0") for name, _ in named)
    model, training = (
        json.loads(_text(file.attrs.get(key, "null")))
        for key in ("model_config", "training_config")
    )
    version = _text(attributes["keras_version"])
    return KerasFile(version, theano, False, model, training, _load(named, budget))


def _text(value: object) -> str:
    return value.decode() if isinstance(value, bytes) else str(value)


def _names(group: Any, key: str) -> list[str]:
    """Return the list of names in the attribute `key` of an HDF5 group.

    Keras splits a long list over several numbered attributes, which this function joins again.
    """
    parts = [key] if key in group.attrs else []
    while key not in parts and f"{key}{len(parts)}" in group.attrs:
        parts.append(f"{key}{len(parts)}")
    return [_text(name) for part in parts for name in group.attrs[part]]


def _load(named: list[tuple[tuple[str, ...], Any]], budget: int) -> Weights:
    size = sum(4 * math.prod(dataset.shape) for _, dataset in named)
    if size > budget:
        raise ModelError(f"its weights would take {size:,} bytes, above the limit of {budget:,}")
    weights: Weights = []
    for name, dataset in named:
        if dataset.dtype.kind not in "fiu" or (dataset.size and not dataset.id.get_storage_size()):
            raise ModelError(f"weight {'/'.join(name)!r} holds no numbers of a supported type")
        with np.errstate(all="ignore"):
            values = np.asarray(dataset[()], np.float32)
        if not np.isfinite(values).all():
            raise ModelError(f"weight {'/'.join(name)!r} is not finite")
        weights.append((name, values))
    return weights
