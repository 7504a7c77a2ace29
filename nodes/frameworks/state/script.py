"""A script's state, which joining workers and checkpoints receive as one file.

The file is in the safetensors format. Its tensor "tree" is a MessagePack document with the nodes of the
registered objects, the variables, the random generators and the loop's position. Every tensor in those
is stored once, as bytes, under a number. Tensors are written and read one at a time.
"""

from __future__ import annotations

import contextlib
import functools
import weakref
from collections.abc import Callable, Hashable, ItemsView, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import msgpack
import numpy as np
import xxhash

from nodes.frameworks.state.frames import MAX_ELEMENTS, Changed, FrameVariables, places_of
from nodes.frameworks.state.framework import NUMPY, Bytes, Framework, Generators, Layout
from nodes.frameworks.state.trees import Packer, Unpacker, decode, encode
from paramserver.checkpoint import TensorFile, TensorInfo, stream_safetensors
from paramserver.errors import BadCheckpoint, UserError

_METADATA = {"paramserver.script_state": "1"}
"""The format's version."""
MAX_VARIABLE_BYTES = 32 << 20
"""The most bytes that `ScriptState.pack_variables` returns."""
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


class Variables:
    """``run.state``: values that are saved with the run, as attributes or as items.

    Assigning a value that cannot be saved raises `UserError`.
    """

    __slots__ = ("__dict__", "_first", "_framework")

    def __init__(self, framework: Framework) -> None:
        object.__setattr__(self, "_framework", framework)
        object.__setattr__(self, "_first", {})  # the id of each name's first value

    def __setattr__(self, name: str, value: Any) -> None:
        if vars(self).get(name) is not value:
            Packer(self._framework, lambda *_: None).pack(value, f"run.state.{name}")
        self._first.setdefault(name, id(value))
        vars(self)[name] = value

    __setitem__ = __setattr__

    def __getattr__(self, name: str) -> Any:
        raise AttributeError(f"run.state.{name} has no value: assign one before the loop")

    def __getitem__(self, name: str) -> Any:
        return vars(self)[name]

    def __iter__(self) -> Iterator[str]:
        return iter(vars(self))

    def items(self) -> ItemsView[str, Any]:
        """Return the names and values."""
        return vars(self).items()

    def __repr__(self) -> str:
        return f"run.state({vars(self)})"


class Snapshot:
    """A state file that is open for reading. It stays readable if the file is deleted.

    Attributes:
        loop: The tree that the loop passed to `ScriptState.save`.

    Raises:
        BadCheckpoint: The file is corrupt, or is not a state file of this version.
    """

    def __init__(self, path: Path, framework: Framework) -> None:
        self._framework, self.file = framework, TensorFile(path)
        if self.file.metadata != _METADATA:
            raise BadCheckpoint(f"{path} is not a script's state of this version of paramserver")
        self.tree = msgpack.unpackb(self.file.read_bytes("tree").data)

    @property
    def loop(self) -> Any:
        """The tree that the loop passed to `ScriptState.save`."""
        return decode(self.tree["loop"], self._framework)


class ScriptState:
    """The objects that a script has registered, its variables, and the global random generators.

    An object is identified by its place among the arguments of the script's calls of ``prepare()``,
    which every worker makes alike. Only the objects of the latest call are kept alive.

    Attributes:
        variables: ``run.state``.
        unshared: The variables that only the main worker has changed; see `isolate_branch`.
    """

    def __init__(self, framework: Framework) -> None:
        self.variables = Variables(framework)
        self.unshared: Changed = {}
        self._framework = framework
        self._objects: dict[int, tuple[str, Callable[[], Any]]] = {}
        self._registrations = 0
        self._latest: dict[int, Any] = {}
        self._frozen: dict[tuple[int, str], int] = {}
        self._frames: FrameVariables | None = None

    def register(self, objects: Sequence[object]) -> None:
        """Add the arguments of one ``prepare()``.

        Raises:
            UserError: Some of them cannot be saved. The message names them all.
        """
        problems = []
        for value in objects:
            label = self._framework.label(value)
            try:
                node = Packer(self._framework, lambda *_: None).pack(value, label)
                if not isinstance(node, list) or node[0] == "code" or isinstance(value, tuple):
                    raise UserError(f"a {label} cannot be changed in place, so put it in run.state")
            except UserError as error:
                problems.append(str(error))
        if problems:
            raise UserError(f"prepare() cannot save its arguments: {'; '.join(problems)}")
        self._latest = {}
        for value in objects:
            self._registrations += 1
            known = {id(one): key for key, (_, one) in self._living().items()}
            key = known.get(id(value), self._registrations)
            self._latest[key] = value
            self._objects.setdefault(key, (self._framework.label(value), _reference(value)))
        if self._frames is None:
            # Only these are set up alike in every worker. Later ones may result from training.
            self._frozen = {key: self._checksum(tensor) for key, tensor in self._frozen_tensors()}
            self._frames = FrameVariables(self._framework, self._sizes())

    def save(self, path: Path, loop: Any) -> None:
        """Write the state and the loop's own tree to a file.

        Raises:
            UserError: An object or ``run.state`` has come to hold something that cannot be saved.
            NotReady: The file cannot be written.
        """
        framework = self._framework
        tensors: dict[str, Any] = {}
        stored: dict[Hashable, str | int] = {
            framework.address(tensor): self._frozen[key]
            for key, tensor in self._frozen_tensors()
            if key in self._frozen and self._frozen[key] == self._checksum(tensor)
        }

        def store(tensor: Any, _: str) -> str | int:
            """Return the tensor's name in the file, or its checksum if it is left out."""
            if (address := framework.address(tensor)) not in stored:
                stored[address] = name = str(len(tensors))
                tensors[name] = tensor
            return stored[address]

        packer, first = Packer(framework, store, identities=True), self.variables._first
        tree = {
            "objects": [
                [key, label, key in self._latest, packer.pack(value, label)]
                for key, (label, value) in self._living().items()
            ],
            "variables": [
                [name, packer.pack(value, f"run.state.{name}"), first.get(name) == id(value)]
                for name, value in vars(self.variables).items()
            ],
            "frames": self._frames.pack(packer, self._sizes()) if self._frames else [],
            "generators": encode(Generators(framework).get(), framework),
            "loop": encode(loop, framework),
            "format": framework.format,
        }
        tensors["tree"] = np.frombuffer(msgpack.packb(tree), np.uint8)
        sizes = {name: framework.layout(tensor).size for name, tensor in tensors.items()}
        infos = {name: (TensorInfo("U8", (size,)), size) for name, size in sizes.items()}
        stream_safetensors(path, infos, _METADATA, lambda name: framework.to_bytes(tensors[name]))

    def load(self, snapshot: Snapshot, *, final: bool) -> None:
        """Load a snapshot, in place where possible.

        Args:
            snapshot: The state of another worker, or of a checkpoint.
            final: True at the boundary where the snapshot was saved. Before that, this method loads
                the objects that exist and fit, and provides the variables that have no value. It
                changes no other variable, since one may control the way to the boundary.

        Raises:
            UserError: At the boundary, this worker's objects do not match the snapshot's.
        """

        def fetch(stored: str | int, into: Any, name: str) -> Bytes | None:
            if isinstance(stored, str):
                return snapshot.file.read_bytes(stored)
            if into is None or self._checksum(into) != stored:
                raise UserError(
                    f"the frozen parameter {name} differs from the run's: every worker must load or "
                    "create the same values"
                )
            return None

        tree, living = snapshot.tree, self._living()
        unpacker = Unpacker(self._framework, fetch, [value for _, value in living.values()])
        unpacker.is_final = final
        saved = {key: label for key, label, latest, _ in tree["objects"] if latest}
        own = {key: living[key][0] for key in self._latest}
        if final and saved != own:
            raise UserError(
                f"this worker has passed prepare() the objects {', '.join(own.values())}, but the "
                f"run's saved state has {', '.join(saved.values())}, or other instances of them"
            )
        tolerate = contextlib.suppress(*[] if final else [UserError])
        for key, label, _, node in tree["objects"]:
            if key in living:
                with tolerate:
                    unpacker.unpack(node, living[key][1], label)
        values = vars(self.variables)
        for name, node, same in tree["variables"]:
            if final or values.get(name) is None:
                with tolerate:
                    label = f"run.state.{name}"
                    values[name] = unpacker.unpack(node, values.get(name), label, overwrite=same)
        if self._frames:
            self._frames.load(tree["frames"], unpacker, final=final)
        if final:
            Generators(self._framework).set(decode(tree["generators"], self._framework))

    def checksums(self) -> dict[str, int]:
        """Return a hash of each tensor and scalar in the latest objects and in ``run.state``.

        The keys are names such as "ResNet.layer1.weight". A tensor appears once, under its first name.
        """
        return {name: self._checksum(value) for name, value in self._leaves().items()}

    def pack_values(self, names: Sequence[str]) -> tuple[bytes, list[Any]]:
        """Return what `load_values` needs to adopt the values with these names in `checksums`."""
        framework, leaves = self._framework, self._leaves()
        tensors = [leaves[name] for name in names if framework.is_tensor(leaves[name])]
        indices = {framework.address(tensor): index for index, tensor in enumerate(tensors)}
        packer = Packer(
            framework, lambda one, _: indices.get(framework.address(one)), identities=True
        )
        nodes = {label: packer.pack(root, label) for label, root in self._compared().items()}
        return bytes(msgpack.packb(nodes)), tensors

    def load_values(self, tree: bytes, read: Callable[[int], Bytes]) -> None:
        """Adopt another worker's `pack_values`. ``read`` returns the bytes of one of its tensors."""
        unpacker = Unpacker(
            self._framework, lambda index, *_: None if index is None else read(index)
        )
        roots = self._compared()
        for label, node in msgpack.unpackb(tree).items():
            value = unpacker.unpack(node, roots.get(label), label)
            if label.startswith("run.state."):
                vars(self.variables)[label.removeprefix("run.state.")] = value

    def begin_loop(self) -> None:
        """Note the functions and hooks of the script's set-up, since an outermost loop begins."""
        self._framework.begin_loop()
        if self._frames:
            self._frames.add_functions()

    def pack_variables(self, variables: Changed) -> tuple[list[bytes], list[str]]:
        """Return some variables for `load_variables`, and the names of those that are too large.

        A variable is left out if it has no value or cannot be saved, or if it refers to the tensors of
        a registered object: a copy would not be trained.
        """
        framework, entries, large, left = self._framework, list[bytes](), [], MAX_VARIABLE_BYTES

        registered = functools.cache(self._sizes)

        def store(tensor: Any, name: str) -> Any:
            nonlocal left
            if framework.address(tensor) in registered():
                raise UserError(name)
            if (left := left - framework.layout(tensor).size) < 0:
                raise OverflowError(name)
            return framework.to_bytes(tensor).data

        with places_of(list(variables)) as places:
            for (key, in_place), place in zip(variables.items(), places, strict=True):
                before = left
                try:
                    if place is not None and place[1] in place[0]:
                        node = Packer(framework, store, limit=MAX_ELEMENTS).pack(
                            place[0][place[1]], ""
                        )
                        entries.append(msgpack.packb([key, in_place, node]))
                except (OverflowError, UserError) as error:
                    large += [key[1][-1]] * isinstance(error, OverflowError)
                    left = before
        return entries, large

    def load_variables(self, packed: Sequence[bytes]) -> None:
        """Adopt the variables of another worker's `pack_variables`."""
        entries = [msgpack.unpackb(entry) for entry in packed]
        unpacker = Unpacker(self._framework, templates=[one for _, one in self._living().values()])
        with places_of([key for key, _, _ in entries]) as places:
            for (_, in_place, node), place in zip(entries, places, strict=True):
                owner, name = place or ({}, "")
                own = owner.get(name) if in_place else None
                with contextlib.suppress(UserError):  # this worker cannot create the object
                    if type(own) is list:  # whose items may be views of the data set
                        own[:] = unpacker.unpack(node, None, name)
                    else:
                        owner[name] = unpacker.unpack(node, own, name)

    def _leaves(self) -> dict[str, Any]:
        framework, found = self._framework, {}
        seen: set[Hashable] = set()
        for label, root in self._compared().items():
            for name, value in Packer(framework, lambda *_: None).leaves(root, label):
                key = framework.address(value) if framework.is_tensor(value) else name
                if key not in seen:
                    seen.add(key)
                    found[name] = value
        return found

    def _compared(self) -> dict[str, Any]:
        """Return the latest objects and the variables by name."""
        named = _numbered([(self._objects[key][0], one) for key, one in self._latest.items()])
        return named | {f"run.state.{name}": one for name, one in vars(self.variables).items()}

    def _checksum(self, value: Any) -> int:
        framework = self._framework
        content = framework.to_bytes(value).data if framework.is_tensor(value) else repr(value)
        return xxhash.xxh3_64_intdigest(content.encode() if isinstance(content, str) else content)

    def _living(self) -> dict[int, tuple[str, Any]]:
        found = {key: (label, get()) for key, (label, get) in self._objects.items()}
        return {key: entry for key, entry in found.items() if entry[1] is not None}

    def _frozen_tensors(self) -> Iterator[tuple[tuple[int, str], Any]]:
        for key, (_, value) in self._living().items():
            yield from (((key, name), one) for name, one in self._framework.frozen(value).items())

    def _sizes(self) -> dict[Hashable, int]:
        """Return the size of each tensor of the registered objects, by its address."""
        framework, tensors = self._framework, list[Any]()
        Packer(framework, lambda one, _: tensors.append(one)).pack(self._living(), "")
        return {framework.address(tensor): framework.layout(tensor).size for tensor in tensors}


def _reference(value: Any) -> Callable[[], Any]:
    try:
        return weakref.ref(value)
    except TypeError:
        return lambda: value


def _numbered(entries: Sequence[tuple[str, Any]]) -> dict[str, Any]:
    """Return values by their labels. A repeated label gets a number: "Linear", "Linear_2"."""
    labels = [label for label, _ in entries]
    counts = [labels[: index + 1].count(label) for index, label in enumerate(labels)]
    pairs = zip(entries, counts, strict=True)
    return {label if count == 1 else f"{label}_{count}": value for (label, value), count in pairs}


def export_model(state_file: Path, model_file: Path, metadata: Mapping[str, str] = {}) -> None:
    """Write the tensors of the models in a state file to a safetensors file.

    The models are those of the last ``prepare()``, or of earlier ones if it had none. A tensor has its
    name in the model's state dict. If there are several models, the name of the model's class comes
    before that. Frozen parameters that have never changed are left out.

    Raises:
        BadCheckpoint: The state file is corrupt.
        NotReady: The model file cannot be written.
    """
    snapshot = Snapshot(state_file, NUMPY)
    models: dict[bool, list[tuple[str, Any]]] = {True: [], False: []}
    for _, label, latest, (kind, _, detail, children) in snapshot.tree["objects"]:
        if kind == "object" and detail[0] == "module":
            _, _, (_, _, names), nodes = children[0]
            found = {
                name: (Layout(*node[2]), node[3])
                for name, node in zip(names, nodes, strict=True)
                if isinstance(node, list) and node[0] == "tensor" and isinstance(node[3], str)
            }
            models[latest] += [(label, found)] if found else []
    named = _numbered(models[True] or models[False])
    tensors = {
        f"{label}.{name}" if len(named) > 1 else name: entry
        for label, found in named.items()
        for name, entry in found.items()
    }
    infos = {name: (_info(layout), layout.size) for name, (layout, _) in tensors.items()}
    metadata = {"format": snapshot.tree["format"], **metadata}
    stream_safetensors(
        model_file, infos, metadata, lambda n: snapshot.file.read_bytes(tensors[n][1])
    )


def _info(layout: Layout) -> TensorInfo:
    """Return a tensor's entry in a model file. A type that the format lacks is written as bytes."""
    dtype = _SAFETENSORS_TYPES.get(layout.dtype)
    return TensorInfo(dtype, tuple(layout.shape)) if dtype else TensorInfo("U8", (layout.size,))
