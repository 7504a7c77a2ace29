"""A script's state, which joining workers and checkpoints receive as one file.

The file is in the safetensors format. Its tensor "tree" is a compressed MessagePack document with the
nodes of the registered objects, the variables, the random generators and the loop's position. Every
tensor in those is stored once, as bytes, under a number, unless it is an original frozen tensor.
"""

from __future__ import annotations

import contextlib
import logging
import sys
import weakref
import zlib
from collections.abc import (
    Callable,
    Collection,
    Hashable,
    Mapping,
    Sequence,
)
from functools import partial
from pathlib import Path
from typing import Any

import msgpack
import numpy as np
import xxhash

from nodes.frameworks.state.discovery import contents
from nodes.frameworks.state.framework import Bytes, Framework, Generators, StoredBytes
from nodes.frameworks.state.frozen import FrozenTensors
from nodes.frameworks.state.placement import Placement
from nodes.frameworks.state.trees import (
    CODE,
    NAMESPACES,
    Packer,
    Unpacker,
    decode,
    encode,
    is_user_defined,
    package_of,
    user_packages,
)
from nodes.frameworks.state.variables import MAX_ELEMENTS, Attributes, Variables, fingerprint
from paramserver.base import StoredFormat, migrated
from paramserver.checkpoint import TensorFile, TensorInfo, stream_safetensors
from paramserver.errors import BadCheckpoint, UserError
from paramserver.migrations import migrate_script_state

log = logging.getLogger(__name__)

FORMAT = StoredFormat("paramserver-script-state", version=8, oldest=6)
MAX_LIGHT_BYTES = 4 << 20
"""The size in bytes above which a light file omits a model, an optimizer or a rebound variable."""
MAX_TREE_BYTES = 4 << 30
_RUN_STATE = "run.state"


class OpenState:
    """A state file that is open for reading. It stays readable if the file is deleted.

    Attributes:
        loop: The tree that the loop passed to `ScriptState.save`.

    Raises:
        BadCheckpoint: The file is corrupt, or is not a state file.
        UnsupportedFormat: It is too new or too old.
    """

    def __init__(self, path: Path, framework: Framework) -> None:
        self._framework = framework
        self.file = TensorFile(path)
        tag = self.file.metadata.get("format", "")
        if not tag.startswith(FORMAT.name):
            raise BadCheckpoint(f"{path} is not a script's state")
        version = FORMAT.check(tag, path)
        try:
            tree = zlib.decompressobj().decompress(
                self.file.read_bytes("tree").data, MAX_TREE_BYTES
            )
            self.tree = migrated(msgpack.unpackb(tree), partial(migrate_script_state, version))
        except (ValueError, zlib.error) as error:
            raise BadCheckpoint(f"{path} is corrupt: {error}") from None

    @property
    def loop(self) -> Any:
        """The script's position and counters, as they were passed to `ScriptState.save`."""
        return decode(self.tree["loop"], self._framework)


class ScriptState:
    """The objects that a script has registered, its variables, and the global random generators.

    An object is identified by its place among the arguments of the script's calls of ``prepare()``,
    which every worker makes alike. Only the objects of the latest call are kept alive.

    The state has two parts. The *objects*, such as models and optimizers, must be equal in all workers.
    The *variables* are the entries of ``run.state`` and the `Attributes` of plain objects, for which
    the main worker's values count. Both have names, such as "ResNet" or "Trainer.step".

    Attributes:
        framework: Converts the tensors and objects.
        variables: ``run.state``.
        frozen: The frozen tensors of the first ``prepare()``.
    """

    def __init__(self, framework: Framework) -> None:
        self.framework = framework
        self.variables = Variables(framework)
        self._objects: dict[int, tuple[str, Callable[[], Any]]] = {}
        self._registrations = 0
        self._placement = Placement(framework)
        self._latest: dict[int, Any] = {}
        self._plain: dict[str, Attributes] = {}
        self.frozen = FrozenTensors(framework, {})
        self._initial_ids: dict[str, int] = {}  # of the variables' values, when the loop began

    def register(self, objects: Sequence[object], kind: str = "") -> None:
        """Add the arguments of one ``prepare()``, in a worker with this `Description.kind`.

        Raises:
            UserError: Some of them cannot be saved. The message names them all.
        """
        plain = [self._attributes_of(one) for one in objects if self._is_plain(one)]
        objects = [one for one in objects if not self._is_plain(one)]
        problems = []
        is_first = not self._registrations
        for value in objects:
            label = self.framework.label(value)
            try:
                node = Packer(self.framework).pack(value, label)
                if not isinstance(node, list) or node[0] == "code" or isinstance(value, tuple):
                    raise UserError(f"a {label} cannot be changed in place, so put it in run.state")
            except UserError as error:
                problems.append(str(error))
        if problems:
            raise UserError(f"prepare() cannot save its arguments: {'; '.join(problems)}")
        self._plain = numbered([(type(one.owner).__name__, one) for one in plain])
        self._latest = {}
        for value in objects:
            self._registrations += 1
            known = {id(one): key for key, (_, one) in self._living().items()}
            key = known.get(id(value), self._registrations)
            self._latest[key] = value
            self._objects.setdefault(key, (self.framework.label(value), _reference(value)))
        if is_first:
            # Only these are set up alike in every worker. Later ones may result from training.
            self.frozen = FrozenTensors(self.framework, self.named_objects(), kind)

    def _is_plain(self, value: Any) -> bool:
        return (
            hasattr(value, "__dict__")
            and not isinstance(value, (*CODE, Mapping, list, tuple))
            and not hasattr(type(value), "shape")  # as a tensor of any layout has
            and self.framework.capture(value) is None
        )

    def _attributes_of(self, value: object) -> Attributes:
        if isinstance(value, Attributes):
            # What an earlier phase has changed stays state, because a joining worker skips that phase.
            return next((one for one in self._plain.values() if one.owner is value.owner), value)
        if hasattr(value, "batch_sampler"):
            raise UserError("pass a data loader to run.steps(), not to prepare()")
        for attributes in self._plain.values():
            if attributes.owner is value:
                return attributes
        is_from_library = type(value) not in NAMESPACES and not is_user_defined(type(value))
        if is_from_library:
            user_packages.add(package_of(type(value)))
        attributes = Attributes(value)
        self._report_unsaved(attributes, is_from_library=is_from_library)
        return attributes

    def _report_unsaved(self, attributes: Attributes, *, is_from_library: bool) -> None:
        """Name the attributes of a plain object that may have state, but cannot be saved.

        A trainer and the script's own objects mix state with tools, such as a tokenizer, so they get a
        warning. A library's object without a model was passed only for its state, and is refused.
        """
        names = attributes.unsaved(self.framework)
        if not names:
            return
        label = type(attributes.owner).__name__
        problem = f"prepare() cannot save {', '.join(f'{label}.{name}' for name in names)}"
        remedy = "a class with state_dict() and load_state_dict(), or create it anew in each epoch"
        values = contents(vars(attributes.owner).values())
        if is_from_library and not any(map(self.framework.role, values)):
            raise UserError(f"{problem}: wrap the {label} in {remedy}")
        log.warning(
            f"{problem}, which a worker that joins or resumes will have as the set-up left it: if "
            f"training changes such an attribute, wrap it in {remedy}"
        )

    def end_setup(self) -> None:
        """Record the initial values and hooks before an outermost loop, to detect later changes."""
        self.framework.begin_loop()
        for attributes in self._plain.values():
            attributes.end_setup(self.framework, self._registered_ids())
            attributes.watch_large(self.framework, self.tensor_addresses())
        self._initial_ids = self.variable_ids()

    def variable_ids(self) -> dict[str, int]:
        """Return the identity of each variable's value, to tell later whether its name was rebound."""
        return {
            f"{label}.{key}": self._identity(value)
            for label, namespace in self._namespaces().items()
            for key, value in namespace.items()
        }

    def _identity(self, value: Any) -> int:
        """Identify an object without keeping it alive.

        Python reuses an ``id``. If a later view of the data set were taken for the first one, a joining
        worker would load it in place, and so overwrite its data.
        """
        if self.framework.is_tensor(value):
            return hash((id(value), self.framework.address(value)))
        if isinstance(value, tuple):
            return hash((id(value), *map(self._identity, value)))
        return id(value)

    # The state file

    def save(
        self, path: Path, loop: Any, loop_ids: Mapping[str, int] = {}, *, light: bool = False
    ) -> None:
        """Write the registered state to a file, with ``loop``, the script's position and counters.

        ``loop_ids`` are the `variable_ids` at the start of the innermost loop. A variable that has
        not been rebound since then will be loaded in place, because a dataset that the script has
        built at the start of the epoch may refer to it.

        A ``light`` file lacks the large values that each step changes: models, optimizers, and rebound
        variables, as in JAX. It cannot be the final state that a worker loads.

        Raises:
            UserError: An object or ``run.state`` has come to hold something that cannot be saved.
            NotReady: The file cannot be written.
        """
        framework = self.framework
        ids = self.variable_ids().items() & (loop_ids or self._initial_ids).items()
        in_place = sorted(name for name, _ in ids)
        objects = self._living()
        variables = self.named_variables()
        if light:
            large = {
                key
                for key, (label, value) in objects.items()
                if self._is_trained(value) and self._is_large(value, label)
            }
            if large:  # an optimizer is of no use without its model
                large |= {key for key in objects if framework.role(objects[key][1]) == "optimizer"}
            objects = {key: entry for key, entry in objects.items() if key not in large}
            variables = {
                name: value
                for name, value in variables.items()
                if name in in_place or not self._is_large(value, name)
            }
        tensors: dict[str, Any] = {}
        stored: dict[Hashable, str] = {}
        named = numbered(list(objects.values()))
        originals = self.frozen.originals(named)
        left_out: dict[str, int] = {}

        def store(tensor: Any, name: str) -> str | int:
            """Return the tensor's name in the file, or its checksum if it is left out."""
            checksum = originals.checksum(tensor, name)
            if checksum is not None:
                left_out[name] = checksum
                return checksum
            number = stored.setdefault(framework.address(tensor), str(len(tensors)))
            tensors.setdefault(number, tensor)
            return number

        packer = Packer(framework, store, identities=True)
        tree = {
            "in_place": in_place,
            "objects": [
                [key, label, key in self._latest, packer.pack(value, name)]
                for name, (key, (label, value)) in zip(named, objects.items(), strict=True)
            ],
            "variables": self._pack(packer, variables),
            "frozen": left_out,
            "base": self.frozen.base,
            "generators": encode(Generators(framework).get(), framework),
            "loop": encode(loop, framework),
            "format": framework.format,
        }
        tensors["tree"] = np.frombuffer(zlib.compress(msgpack.packb(tree), 1), np.uint8)
        sizes = {name: framework.layout(tensor).size for name, tensor in tensors.items()}
        infos = {name: (TensorInfo("U8", (size,)), size) for name, size in sizes.items()}
        stream_safetensors(
            path,
            infos,
            {"format": FORMAT.tag},
            lambda name: map(framework.to_bytes, framework.split(tensors[name])),
            durable=False,  # the workers wait, and the driver's checkpoint is what must last
        )

    def _is_trained(self, value: Any) -> bool:
        """Return True for a model, an optimizer, or a container of them."""
        captured = filter(None, map(self.framework.capture, contents([value])))
        return any(kind != "object" for kind, _ in captured)

    def _is_large(self, value: Any, name: str) -> bool:
        return sum(self._tensor_sizes(value, name).values()) > MAX_LIGHT_BYTES

    def load(self, snapshot: OpenState, *, final: bool) -> None:
        """Load a snapshot, in place where possible.

        Args:
            snapshot: The state of another worker, or of a checkpoint.
            final: True at the boundary where the snapshot was saved. Before that, this method loads
                only the objects that exist and fit. It leaves the variables alone, because they may
                decide whether the script reaches the boundary.

        Raises:
            UserError: At the boundary, this worker's objects do not match the snapshot's.
        """

        tree = snapshot.tree
        living = self._living()
        unpacker = self._unpacker(snapshot, final=final)
        unpacker.is_final = final
        saved = {key: label for key, label, latest, _ in tree["objects"] if latest}
        own = {key: living[key][0] for key in self._latest}
        if final and saved != own:
            raise UserError(
                f"this worker has registered the objects {', '.join(own.values())}, but the "
                f"run's saved state has {', '.join(saved.values())}, or other instances of them"
            )
        tolerate = contextlib.suppress(*[] if final else [UserError])
        for key, label, _, node in tree["objects"]:
            if key in living:
                self._placement.observe(living[key][1], label)
                with tolerate:
                    unpacker.unpack(node, living[key][1], label)
        if final:
            for name, node, _ in tree["variables"]:
                self._load_variable(unpacker, name, node, in_place=name in tree["in_place"])
            names = [_split_name(name) for name, _, _ in tree["variables"]]
            for label, attributes in self._plain.items():
                attributes.reset_scalars(keep=[key for owner, key in names if owner == label])
            Generators(self.framework).set(decode(tree["generators"], self.framework))

    def load_variables(self, snapshot: OpenState, names: Collection[str]) -> None:
        """Load only the variables ``names`` from a snapshot, and skip any that cannot be loaded.

        A worker that is catching up calls this for the variables that `pack_small` has left out,
        because its script may read them before it reaches the snapshot's boundary.
        """
        unpacker = self._unpacker(snapshot, self.tensor_addresses())
        for name, node, in_place in snapshot.tree["variables"]:
            if name in names:
                with contextlib.suppress(UserError):
                    self._load_variable(unpacker, name, node, in_place=in_place)

    def preload_variables(self, snapshot: OpenState) -> None:
        """Load the variables as the final `load` would, but skip any that cannot be loaded."""
        unpacker = self._unpacker(snapshot, self.tensor_addresses())
        for name, node, _ in snapshot.tree["variables"]:
            with contextlib.suppress(UserError):
                self._load_variable(
                    unpacker, name, node, in_place=name in snapshot.tree["in_place"]
                )

    def _unpacker(
        self, snapshot: OpenState, protected: Collection[Hashable] = (), *, final: bool = True
    ) -> Unpacker:
        def fetch(stored: str | int, into: Any, name: str) -> Bytes | StoredBytes | None:
            if isinstance(stored, int):
                return self.frozen.fetch(stored, into, name, final=final)
            if not final:
                self.frozen.keep_copy(into)
            return StoredBytes(snapshot.file, stored)

        return Unpacker(self.framework, fetch, self.registered(), protected, self._placement.place)

    def _pack(self, packer: Packer, values: Mapping[str, Any]) -> list[Any]:
        """Return ``[name, packed value, is_initial]`` for each value.

        ``is_initial`` is False if the script has since bound the name to another object.
        """
        return [
            [name, packer.pack(value, name), self._initial_ids.get(name) == self._identity(value)]
            for name, value in values.items()
        ]

    def _load_variable(self, unpacker: Unpacker, name: str, node: Any, *, in_place: bool) -> None:
        label, key = _split_name(name)
        if (namespace := self._namespaces().get(label)) is None:
            raise UserError(f"the run's saved state has {name}, but prepare() got no {label} here")
        self._placement.observe(namespace.get(key), name)
        namespace[key] = unpacker.unpack(node, namespace.get(key), name, overwrite=in_place)
        if label in self._plain:
            self._plain[label].include(key)

    # Parts of the state, which workers compare and pass on

    def named_objects(self) -> dict[str, Any]:
        """Return the objects of the latest ``prepare()`` by name."""
        return numbered([(self._objects[key][0], one) for key, one in self._latest.items()])

    def named_variables(self, owners: Collection[object] | None = None) -> dict[str, Any]:
        """Return the variables by name: all of them, or those of the plain objects ``owners``."""
        entries = vars(self.variables) if owners is None else {}
        found = {f"{_RUN_STATE}.{key}": value for key, value in entries.items()}
        for label, attributes in self._plain.items():
            if owners is not None and not any(attributes.owner is one for one in owners):
                continue
            for key in attributes.changed(self.framework, self._registered_ids()):
                found[f"{label}.{key}"] = vars(attributes.owner)[key]
        return found

    def checksums(self, *, with_statistics: bool = True) -> dict[str, int]:
        """Hash each tensor and scalar in `named_objects`, so that workers can compare their states.

        The keys are names such as "ResNet.layer1.weight". A tensor appears once, under its first name.
        The `running_statistics` are left out unless ``with_statistics`` is set.
        """
        framework = self.framework
        originals = self.frozen.originals(self.named_objects())
        left_out = (
            set() if with_statistics else set(map(framework.address, self.running_statistics()))
        )
        return {
            name: originals.checksum(value, name) or self._checksum(value)
            for name, value in self.leaves().items()
            if not (framework.is_tensor(value) and framework.address(value) in left_out)
        }

    def running_statistics(self) -> list[Any]:
        """Return the `Framework.running_statistics` of all `named_objects`, in a fixed order."""
        objects = contents(self.named_objects().values())
        return [tensor for one in objects for tensor in self.framework.running_statistics(one)]

    def variable_checksums(self, owners: Collection[object] | None = None) -> dict[str, int | None]:
        """Return a hash of each of the `named_variables`."""
        variables = self.named_variables(owners)
        return {name: fingerprint(value, self.framework) for name, value in variables.items()}

    @property
    def may_have_variables(self) -> bool:
        """True if ``run.state`` has an entry, or a plain object is registered. This test is cheap."""
        return bool(vars(self.variables) or self._plain)

    def small_variable_checksums(self, max_bytes: int) -> dict[str, int | None]:
        """Like `variable_checksums`, but with None for long variables and those over ``max_bytes``."""
        return {
            name: fingerprint(value, self.framework, MAX_ELEMENTS, max_bytes)
            for name, value in self.named_variables().items()
        }

    def pack_values(self, values: Mapping[str, Any], only: Collection[str] | None = None) -> bytes:
        """Serialize part of the script's registered state, for other workers to pass to `load_values`.

        Args:
            values: What to send, by name, from `named_objects` or `named_variables`.
            only: The names of the tensors to include, as in `checksums`, or None for all but the
                original frozen ones. The other workers keep their own values of the rest.
        """
        framework = self.framework
        wanted = None
        if only is not None:
            leaves = map(self.leaves().get, only)
            wanted = {framework.address(one) for one in leaves if framework.is_tensor(one)}
        tensors: list[Any] = []
        indices: dict[Hashable, int] = {}
        objects = {name: one for name, one in self.named_objects().items() if name in values}
        originals = self.frozen.originals(objects if only is None else {})

        def store(tensor: Any, name: str) -> int | list[int] | None:
            checksum = originals.checksum(tensor, name)
            if checksum is not None:
                return [checksum]
            address = framework.address(tensor)
            # If a state_dict() makes copies, only their names identify them.
            is_wanted = wanted is None or address in wanted or name in (only or ())
            if is_wanted and address not in indices:
                indices[address] = len(tensors)
                tensors.append(framework.to_bytes(tensor).data)
            return indices.get(address)

        entries = self._pack(Packer(framework, store, identities=True), values)
        return bytes(msgpack.packb([entries, tensors]))

    def pack_leaves(self, names: Collection[str]) -> bytes:
        """Serialize single tensors and scalars, to send them to workers whose values differ.

        ``names`` are keys of `checksums`. The receivers pass the result to `load_values`.
        """
        owners = {name.partition(".")[0] for name in names}
        return self.pack_values(
            {k: v for k, v in self.named_objects().items() if k in owners}, names
        )

    def copied_leaves(self, leaves: Mapping[str, Any]) -> set[str]:
        """Return the names of the ``leaves`` that cannot be overwritten in place.

        Those are the tensors of which an object's ``state_dict()`` returns a new copy each time.
        """
        address = self.framework.address
        return {
            name
            for name, value in self.leaves().items()
            if self.framework.is_tensor(value)
            and name in leaves
            and address(value) != address(leaves[name])
        }

    def overwrite(self, changes: Sequence[tuple[Any, Bytes]]) -> None:
        """Give some tensors of the state new bytes. An immutable one is replaced wherever it occurs."""
        framework = self.framework
        replaced = {
            framework.address(tensor): data
            for tensor, data in changes
            if framework.from_bytes(data, framework.layout(tensor), tensor) is not tensor
        }
        if not replaced:
            return
        packer = Packer(framework, lambda tensor, _: framework.address(tensor), identities=True)
        unpacker = Unpacker(framework, lambda address, *_: replaced.get(address))
        objects = self.named_objects()
        for name, node, _ in self._pack(packer, objects | self.named_variables()):
            if name in objects:
                unpacker.unpack(node, objects[name], name)
            else:
                self._load_variable(unpacker, name, node, in_place=True)

    def pack_small(self, max_bytes: int, *, with_objects: bool) -> tuple[bytes, list[str]]:
        """Serialize the small values of the state, for a worker that later catches up to this point.

        Variables are taken, the smallest first, as long as their tensors fit in ``max_bytes`` together.
        With ``with_objects``, so are the registered objects other than optimizers. Frozen tensors count
        although they are left out, so that the states of a large model do not have its adapter twice.

        Returns:
            The result of `pack_values`, and the names that were left out.
        """
        values = (self.named_objects() if with_objects else {}) | self.named_variables()
        sizes = {}
        for name, value in values.items():
            if not hasattr(value, "param_groups"):
                with contextlib.suppress(OverflowError):
                    sizes[name] = self._tensor_sizes(value, name, MAX_ELEMENTS)
        chosen = set()
        tensors = dict[Hashable, int]()
        for name in sorted(sizes, key=lambda name: sum(sizes[name].values())):
            if sum((tensors | sizes[name]).values()) <= max_bytes:
                tensors |= sizes[name]
                chosen.add(name)
        packed = self.pack_values({name: value for name, value in values.items() if name in chosen})
        return packed, [name for name in values if name not in chosen]

    def load_values(self, packed: bytes, *, strict: bool = True) -> None:
        """Load the objects and variables that `pack_values` has serialized.

        Raises:
            UserError: ``strict`` is set, and an object or an entry of ``run.state`` cannot be loaded.
                An attribute is skipped instead, since it may be an object of the main worker alone.
        """
        entries, tensors = msgpack.unpackb(packed)

        def fetch(index: int | list[int] | None, into: Any, name: str) -> Bytes | None:
            if isinstance(index, list):
                return self.frozen.fetch(index[0], into, name, final=False)
            return None if index is None else np.frombuffer(bytearray(tensors[index]), np.uint8)

        objects = self.named_objects()
        names = {name for name, _, _ in entries}
        # Here a variable may still be another name for a model's tensor, as after `state_dict()`.
        protected = self.tensor_addresses() if names.isdisjoint(objects) else ()
        unpacker = Unpacker(
            self.framework, fetch, self.registered(), protected, self._placement.place
        )
        for name, node, in_place in entries:
            try:
                if name in objects:
                    self._placement.observe(objects[name], name)
                    unpacker.unpack(node, objects[name], name)
                else:
                    self._load_variable(unpacker, name, node, in_place=in_place)
            except UserError:
                if strict and _split_name(name)[0] not in self._plain:
                    raise

    def registered(self) -> list[Any]:
        """Return the objects, such as models, that were passed to any ``prepare()`` and still exist.

        Plain objects, of which only the `Attributes` are saved, are left out.
        """
        return [value for _, value in self._living().values()]

    def tensor_addresses(self) -> Collection[Hashable]:
        """Return the `Framework.address` of each tensor in the `registered` objects."""
        return self._tensor_sizes(self.registered(), "prepare()")

    def _tensor_sizes(self, value: Any, name: str, limit: int = sys.maxsize) -> dict[Hashable, int]:
        framework = self.framework
        tensors = list[Any]()
        Packer(framework, lambda one, _: tensors.append(one), limit=limit).pack(value, name)
        return {framework.address(tensor): framework.layout(tensor).size for tensor in tensors}

    def _registered_ids(self) -> set[int]:
        return {*map(id, self.registered()), *(id(one.owner) for one in self._plain.values())}

    def _namespaces(self) -> dict[str, dict[str, Any]]:
        plain = {label: vars(attributes.owner) for label, attributes in self._plain.items()}
        return {_RUN_STATE: vars(self.variables)} | plain

    def leaves(self) -> dict[str, Any]:
        """Return the tensors and scalars that `checksums` hashes, by name."""
        framework = self.framework
        found = {}
        seen: set[Hashable] = set()
        for label, root in self.named_objects().items():
            for name, value in Packer(framework).leaves(root, label):
                key = framework.address(value) if framework.is_tensor(value) else name
                # An optimizer may share a table among its parameters, or copy it when it is loaded.
                if key not in seen or name.startswith(f"{label}.state."):
                    seen.add(key)
                    found[name] = value
        return found

    def _checksum(self, value: Any) -> int:
        if self.framework.is_tensor(value):
            return self.framework.checksum(value)
        return xxhash.xxh3_64_intdigest(repr(value).encode())

    def _living(self) -> dict[int, tuple[str, Any]]:
        found = {key: (label, get()) for key, (label, get) in self._objects.items()}
        return {key: entry for key, entry in found.items() if entry[1] is not None}


def _split_name(name: str) -> tuple[str, str]:
    """Split a variable's name into its owner's label and its key, which may contain dots."""
    label = _RUN_STATE if name.startswith(f"{_RUN_STATE}.") else name.partition(".")[0]
    return label, name[len(label) + 1 :]


def _reference(value: Any) -> Callable[[], Any]:
    try:
        return weakref.ref(value)
    except TypeError:
        return lambda: value


def numbered(entries: Sequence[tuple[str, Any]]) -> dict[str, Any]:
    """Return values by their labels. A repeated label gets a number: "Linear", "Linear_2"."""
    labels = [label for label, _ in entries]
    counts = [labels[: index + 1].count(label) for index, label in enumerate(labels)]
    pairs = zip(entries, counts, strict=True)
    return {label if count == 1 else f"{label}_{count}": value for (label, value), count in pairs}
