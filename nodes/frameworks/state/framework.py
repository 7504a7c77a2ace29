"""What a framework provides so that its values can be saved, and the global random generators."""

from __future__ import annotations

import contextlib
import random
from collections.abc import Hashable, Iterable, Iterator, Mapping, Sequence
from typing import Any, Literal, NamedTuple

import numpy as np
import numpy.typing as npt
import xxhash

from paramserver.checkpoint import TensorFile

Bytes = npt.NDArray[np.uint8]
Role = Literal["model", "optimizer", "other"]
"""What an object does in training. A GradScaler and NNX's random streams are "other"."""
LOCAL = "(local)"
ELEMENTS = "(elements)"
"""The key of a tensor's own elements, if `Framework.capture` takes it apart."""
RANDOM_STATE = "random state on "
"""The prefix of the key of a generator's state. The kind of device follows, such as "cuda"."""
ACCELERATOR = "accelerator"
"""The `TensorLayout.device` of a tensor on the accelerator on which its worker trains."""
HOST = "host"
"""The `TensorLayout.device` of a CPU tensor in a worker that trains on an accelerator."""
CPU = "cpu"
"""The `TensorLayout.device` of a tensor in a worker that trains on its CPU.

Another worker may load it as `ACCELERATOR` or as `HOST`; see `Placement`.
"""
PIECE_BYTES = 8 << 20
"""Tensors are hashed, saved and loaded in pieces of at most this size."""


class StoredBytes(NamedTuple):
    """The bytes of a tensor in a file, which have not been read yet."""

    file: TensorFile
    name: str


class TensorLayout(NamedTuple):
    """Everything about a tensor except its elements.

    Attributes:
        dtype: The type's name, as NumPy, PyTorch and JAX spell it: "float32", "bfloat16".
        shape: The shape.
        device: `ACCELERATOR`, `HOST`, `CPU`, a further device's name, or "numpy" for a NumPy array.
        size: The size in bytes.
        trainable: Whether it accumulates gradients.
    """

    dtype: str
    shape: Sequence[int]
    device: str
    size: int
    trainable: bool = False


class Framework:
    """Converts a framework's tensors, objects and generators. This base class knows only NumPy.

    A subclass handles its own values, and passes all others to ``super()``.

    Attributes:
        format: The "format" in a model file's metadata, which Hugging Face's libraries check.
        module_attributes: The attributes in which the framework keeps a model's layers and hooks.
    """

    format = "np"
    module_attributes: frozenset[str] = frozenset()

    def is_tensor(self, value: object) -> bool:
        """Return True for a dense tensor or a NumPy array of plain elements."""
        return isinstance(value, np.ndarray) and not (value.dtype.hasobject or value.dtype.names)

    def is_plain_tensor(self, value: object) -> bool:
        """Return True for a tensor that its layout and bytes describe. `capture` takes the others."""
        return self.is_tensor(value)

    def layout(self, tensor: Any) -> TensorLayout:
        """Describe a tensor without reading it."""
        dtype = tensor.dtype
        name = dtype.str if dtype.kind in "SU" or not dtype.isnative else dtype.name
        return TensorLayout(name, list(tensor.shape), "numpy", tensor.nbytes)

    def uses_accelerator(self) -> bool:
        """Return True if this worker trains on a device whose tensors must not meet the CPU's."""
        return False

    def is_device_name(self, value: object) -> bool:
        """Return True for a string that names a device, such as "cuda:1"."""
        return False

    def address(self, tensor: Any) -> Hashable:
        """Return a key for a tensor's memory, to recognize one tensor that appears under two names.

        Two tensors that exist at the same time have equal keys only if they are the same view of the
        same memory.
        """
        return tensor.ctypes.data or id(tensor), tensor.dtype, tensor.shape, tensor.strides

    def to_numpy(self, tensor: Any) -> npt.NDArray[Any]:
        """Return a tensor's values on the host, if possible without a copy.

        A type that NumPy lacks, such as bfloat16, is widened.
        """
        return np.asarray(tensor)

    def to_bytes(self, tensor: Any) -> Bytes:
        """Return a tensor's exact bytes in row-major order, if possible without a copy."""
        return np.ascontiguousarray(tensor).reshape(-1).view(np.uint8)

    def from_bytes(self, data: Bytes, layout: TensorLayout, into: Any = None) -> Any:
        """Return a tensor with a copy of ``data``, which must be writable.

        ``into`` is None, or a tensor of that type and shape. It is overwritten and returned, unless it
        is immutable.
        """
        values = np.frombuffer(data, layout.dtype).reshape(layout.shape)
        if into is None or not into.flags.writeable:
            return values.copy()
        into[...] = values
        return into

    def from_file(self, stored: StoredBytes, layout: TensorLayout, into: Any = None) -> Any:
        """Like `from_bytes`, but a framework with mutable tensors may read one piece at a time."""
        return self.from_bytes(stored.file.read_bytes(stored.name), layout, into)

    def split(self, tensor: Any) -> Iterator[Any]:
        """Yield slices of at most `PIECE_BYTES` that cover a tensor in row-major order."""
        size = self.layout(tensor).size
        if size <= PIECE_BYTES or not tensor.ndim:
            yield tensor
        elif rows := PIECE_BYTES * len(tensor) // size:
            for start in range(0, len(tensor), rows):
                yield tensor[start : start + rows]
        else:
            for row in range(len(tensor)):
                yield from self.split(tensor[row, ...])

    def checksum(self, tensor: Any) -> int:
        """Return a hash of a tensor's bytes."""
        hasher = xxhash.xxh3_64()
        for piece in self.split(tensor):
            hasher.update(self.to_bytes(piece).data)
        return hasher.intdigest()

    def cpu_kernels(self) -> str:
        """Name the CPU's instruction set. Even a worker with a GPU computes some constants there."""
        return ""

    def digest(self, tensor: Any) -> int | None:
        """Return a number that changes with a tensor's bytes, or None if `checksum` is as cheap."""
        return None

    def copy(self, tensor: Any) -> Any:
        """Return a copy of a tensor. An immutable tensor may be returned as it is."""
        return tensor.copy("K") if isinstance(tensor, np.ndarray) else tensor

    def take_rows(self, array: Any, rows: npt.NDArray[np.int64]) -> Any:
        """Return some rows of a tensor, or of any other array, without waiting for a device."""
        return getattr(array, "iloc", array)[rows]  # a DataFrame would select columns

    def alias(self, tensor: Any, layout: TensorLayout) -> Any:
        """Return a tensor that shares the memory of ``tensor``, for state that had two views of it.

        ``layout`` says whether the result is trainable. On another device, the result is a copy.
        """
        return tensor

    def label(self, value: Any) -> str:
        """Return the name of an object's class, without any wrapper for compilation."""
        return type(value).__name__

    def role(self, value: Any) -> Role | None:
        """Return what an object does in training, or None if a step need not know the object."""
        return None

    def parameters(self, value: Any) -> Iterable[Any]:
        """Return the parameters of a model, or those of an optimizer if it refers to them."""
        return ()

    def capture(self, value: Any) -> tuple[str, Any] | None:
        """Return the kind of an object and its state as a tree, or None if the object is unknown.

        The tree refers to the object's own tensors, so that they can be loaded in place. The kind of a
        model is "module", and its tree is a dict with the tensors of the model file by name. Under the
        key `LOCAL`, a tree may have state that is saved, but is not compared between workers.
        """
        if isinstance(value, np.random.Generator):
            return "numpy.Generator", value.bit_generator.state
        if isinstance(value, np.random.RandomState):
            return "numpy.RandomState", value.get_state(legacy=False)
        if isinstance(value, random.Random) and not isinstance(value, random.SystemRandom):
            return "Random", value.getstate()
        if hasattr(type(value), "state_dict") and hasattr(type(value), "load_state_dict"):
            return "object", value.state_dict()
        return None

    def restore(self, kind: str, tree: Any, into: Any) -> Any:
        """Return an object with the state that `capture` returned.

        ``into`` is an object of the same class, which is changed and returned, or None. In that case
        the result is a new object, or None if the state does not suffice to create one.
        """
        if kind == "numpy.Generator":
            known = {name: getattr(np.random, name) for name in _BIT_GENERATORS}
            into = into or np.random.Generator(known[tree["bit_generator"]]())
            into.bit_generator.state = tree
        elif kind == "numpy.RandomState":
            into = into or np.random.RandomState()
            into.set_state(tree)
        elif kind == "Random":
            into = into or random.Random()
            into.setstate(tree)
        elif into is not None:
            into.load_state_dict(tree)
        return into

    def extend(self, kind: str, tree: Any, into: Any) -> None:
        """Add the parts that the saved ``tree`` has and the object ``into`` lacks, before `restore`.

        A joining worker has skipped the code that added them, such as an optimizer's
        ``add_param_group``.
        """

    def begin_loop(self) -> None:
        """Tell the framework that the script's set-up has ended, and an outermost loop begins.

        The subclass for PyTorch uses this call to tell the set-up's hooks from those added later.
        """

    def frozen(self, value: Any) -> Mapping[str, Any]:
        """Return the entries of a model's `capture` that training is not expected to change."""
        return {}

    def running_statistics(self, value: Any) -> list[Any]:
        """Return the tensors in which a model's normalization layers track their inputs."""
        return []

    def get_generators(self) -> dict[str, bytes]:
        """Return the state of the framework's global generator for each kind of device in use."""
        return {}

    def set_generators(self, states: Mapping[str, bytes]) -> None:
        """Restore what `get_generators` returned, except for devices that this process lacks."""

    def seed_generators(self, seed: int) -> None:
        """Seed the framework's global generators."""


_BIT_GENERATORS = ("MT19937", "PCG64", "PCG64DXSM", "Philox", "SFC64")
NUMPY = Framework()


def is_generator(value: object) -> bool:
    """Return True for a random generator of Python, NumPy or PyTorch whose state can be saved."""
    return type(value).__name__ in ("Generator", "Random", "RandomState") and any(
        hasattr(value, name) for name in ("bit_generator", "get_state", "getstate")
    )


class Seeds(NamedTuple):
    """A seed of 63 bits for each global generator.

    They are separate, so that a generator stays reproducible if the script has seeded only that one.
    """

    python: int
    numpy: int
    framework: int

    def derive(self, *keys: int) -> Seeds:
        """Return new seeds that hash these seeds with ``keys``, such as a loop's position."""
        data = repr(keys).encode()
        return Seeds(*(xxhash.xxh3_64_intdigest(data, seed) >> 1 for seed in self))


class Generators:
    """The global random generators of Python, NumPy and a framework."""

    def __init__(self, framework: Framework) -> None:
        self._framework = framework

    def get(self) -> Any:
        """Return the state of all global generators, for `set`."""
        numpy = np.random.get_state(legacy=False)
        return random.getstate(), numpy, self._framework.get_generators()

    def set(self, tree: Any) -> None:
        """Restore the state that `get` returned."""
        random.setstate(tree[0])
        np.random.set_state(tree[1])
        self._framework.set_generators(tree[2])

    def seed(self, seed: int | Seeds, own: Sequence[Any] = ()) -> None:
        """Seed the global generators and the script's ``own`` ones. A seed has at most 63 bits."""
        seeds = seed if isinstance(seed, Seeds) else Seeds(seed, seed, seed)
        random.seed(seeds.python)
        np.random.seed(seeds.numpy % (1 << 32))
        seed = seeds.framework
        self._framework.seed_generators(seed)
        for number, one in enumerate(own, 1):
            if isinstance(one, np.random.Generator):
                one.bit_generator.state = type(one.bit_generator)(seed + number).state
            else:
                (getattr(one, "manual_seed", None) or one.seed)((seed + number) % (1 << 32))

    @contextlib.contextmanager
    def seeded(self, seed: int | Seeds, own: Sequence[Any] = ()) -> Iterator[None]:
        """Seed the global and the script's ``own`` generators for a block, and then restore them."""
        before = self.get()
        states = [self._framework.capture(one) for one in own]
        self.seed(seed, own)
        try:
            yield
        finally:
            self.set(before)
            for one, state in zip(own, states, strict=True):
                assert state is not None
                self._framework.restore(*state, one)

    def new_seeds(self) -> Seeds:
        """Derive `Seeds` from the global generators' current states, without advancing them.

        The generators of accelerators are left out, because not every worker has one.
        """
        python, numpy, own = self.get()
        states = (
            b"%d" % hash(python[1]),
            b"".join(np.asarray(value).tobytes() for value in numpy["state"].values()),
            own.get("cpu", b""),
        )
        return Seeds(*(xxhash.xxh3_64_intdigest(state) >> 1 for state in states))
