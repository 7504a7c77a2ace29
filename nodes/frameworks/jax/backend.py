"""`JaxBackend`, which gives a run access to the pytrees and the NNX objects of a JAX script."""

from __future__ import annotations

import contextlib
import os
import re
from collections import Counter
from collections.abc import Hashable, Iterable, Iterator, Mapping, Sequence
from typing import Any

import jax
import jax.numpy as jnp

from nodes.frameworks.description import Description, explain_idle_gpu
from nodes.frameworks.jax.arrays import JaxArrays, JaxHostArrays
from nodes.frameworks.jax.gradients import JaxGradients, Structure
from nodes.frameworks.jax.noise import running_statistics
from nodes.frameworks.jax.state import (
    JAX,
    Params,
    is_mutable,
    is_variable,
    named_leaves,
    value_of,
)
from nodes.frameworks.jax.variables import Changes
from nodes.frameworks.loop import (
    DeviceArrays,
    FrameworkBackend,
    Microbatch,
    ModelTensors,
    Precision,
)
from nodes.frameworks.settings import OR_SYNCHRONOUS
from nodes.frameworks.state import Variables, contents, discover
from nodes.frameworks.state.trees import is_kind, package_of
from paramserver.errors import UserError
from paramserver.operating_system import allowed_cores, apple_chip

_SCALING_STATE = re.compile(r"(ScaleBy(?!Schedule|Optimistic)\w+|Factored|Muon)State")
MATMUL_PRECISIONS = {"gpu": Precision.FLOAT16, "tpu": Precision.BFLOAT16}
"""The precision in which each platform multiplies float32 matrices by default."""


class JaxBackend(FrameworkBackend):
    """The `FrameworkBackend` of JAX.

    Args:
        objects: The positional arguments of `paramserver.jax.prepare`.
        state: ``run.state``.
        microbatches: The number of microbatches, if the script has chosen it.

    Attributes:
        collecting: The gradients of the current step's latest loop over microbatches, if it has one.
    """

    def __init__(self, objects: Sequence[Any], state: Variables, microbatches: int | None) -> None:
        self._state = state
        self._params = Params(state)
        models = [one for one in vars(self._state).values() if is_mutable(one)]
        nested = contents(value for name, value in state.items() if name != "params")
        models = contents(models + [one for one in nested if JAX.role(one)])
        objects, helpers = discover(objects, JAX)
        # The dict of run.state itself, so that assignments to it show in the tree.
        self._tree: dict[str, Any] = {"run.state": vars(self._state)}
        for number, one in enumerate(objects):
            label = type(one).__name__
            if label in self._tree:
                label += str(number)
            self._tree[label] = one
        known = set(map(id, named_leaves(self._tree).values()))
        self._helpers = {
            f"{type(one).__name__} {number}": one
            for number, one in enumerate(helpers)
            if JAX.role(one) and not known.issuperset(map(id, named_leaves(one).values()))
        }
        self._structures: dict[Hashable, Structure | None] = {}
        self._structure: Structure | None = None
        self.collecting: JaxGradients | None = None
        is_on_cpu = jax.default_backend() == "cpu"
        description = Description(
            framework="jax",
            device=_device_name(),
            kind=_device_name(),
            idle_gpu=explain_idle_gpu("JAX", lambda: jax.devices("gpu")) if is_on_cpu else "",
            parameters=sum(leaf.size for leaf in self._parameters().values()),
            microbatches=microbatches,
            uses_batch_statistics=any(
                is_kind(leaf, "BatchStat") or "batch_stats" in name.split(".")
                for name, leaf in named_leaves(self._tree).items()
            ),
        )
        super().__init__(JAX, [*objects, self._params, *models], description)
        self._add_generators(contents(objects) + helpers)

    def _parameters(self) -> dict[str, Any]:
        leaves = named_leaves(self._tree).items()
        return self._params.leaves() or {k: value_of(v) for k, v in leaves if is_kind(v, "Param")}

    def rehearse(self, loop: Hashable, probes: Iterable[Iterable[Any]]) -> Iterator[Any]:
        """Execute a loop's body as a probe, when this worker first comes to that loop.

        The worker thus learns the gradient's structure, which it needs even if it gets no microbatch.
        """
        if loop in self._structures:
            self._structure = self._structures[loop]
            return
        self._structure = None
        for probe in probes:  # the body may skip some microbatches
            yield from probe
            assert self.collecting is not None
            if (structure := self.collecting.structure) is not None:
                self._require_state_for(structure)
                self._structure = structure
                break
        self._structures[loop] = self._structure

    @contextlib.contextmanager
    def probing(self, probe: Microbatch) -> Iterator[None]:
        """Let the block compute a probe. `keys_for` gives it constant random numbers if it asks."""
        probe.precision = MATMUL_PRECISIONS.get(jax.default_backend(), Precision.FLOAT32)
        with running_statistics() if probe.without_noise else contextlib.nullcontext():
            yield

    def _require_state_for(self, structure: Structure) -> None:
        saved = Counter(getattr(leaf, "shape", ()) for leaf in jax.tree.leaves(self._tree))
        if missing := Counter(shape for shape, _ in structure.leaves) - saved:
            raise UserError(
                f"the run does not know the parameter of shape {list(next(iter(missing)))}, which a "
                "joining worker needs: pass it to prepare(), or keep it in run.state"
            )

    def memory_use(self) -> float:
        """See `FrameworkBackend.memory_use`."""
        if jax.default_backend() == "cpu":
            return super().memory_use()
        stats = jax.local_devices()[0].memory_stats() or {}
        limit = stats.get("bytes_limit") or 1
        return float(stats.get("peak_bytes_in_use", limit) / limit)

    def gradients(self, step: int, *, stays_on_device: bool) -> JaxGradients:
        """Begin to collect the gradients of a loop over microbatches."""
        self.collecting = JaxGradients(
            Changes(self._tree | self._helpers), self._structure, stays_on_device=stays_on_device
        )
        return self.collecting

    def tensors(self) -> ModelTensors:
        """Return the parameters and the other variables that local steps average."""
        trained = {id(one) for one in self._parameters().values()}
        tensors = ModelTensors()
        if not trained:
            raise UserError(
                "local steps need the parameters in run.state.params or in an NNX module: put them "
                f"there, {OR_SYNCHRONOUS}"
            )
        for name, leaf in named_leaves(self._tree).items():
            value = value_of(leaf)
            if not JAX.is_tensor(value) or is_kind(leaf, "OptState", "RngState"):
                continue
            if is_kind(leaf, "Param") or re.match(r"run\.state\.(\w+\.)?params\b", name):
                tensors[name] = value, "trained" if id(value) in trained else "parameter"
            elif is_variable(leaf) or "batch_stats" in name.split("."):
                tensors[name] = value, "buffer"
        return tensors

    def optimizer_state(self, parameter: Any) -> Iterator[tuple[str, Any]]:
        """Yield all arrays of the optimizers, since a pytree does not say whose they are."""
        nodes = named_leaves(self._tree, _is_optimizer_state)
        states = {name: node for name, node in nodes.items() if _is_optimizer_state(node)}
        for name, leaf in named_leaves(states).items():
            if JAX.is_tensor(value_of(leaf)):
                yield name, value_of(leaf)

    def assign(self, name: str, tensor: Any, values: Any) -> None:
        """Replace one array with a copy of ``values``."""
        self.replace({name: JAX.from_bytes(JAX.to_bytes(values), JAX.layout(tensor), tensor)})

    def replace(self, tensors: Mapping[str, Any]) -> None:
        """Replace arrays in their NNX variables, or in ``run.state``."""
        leaves = named_leaves(self._tree)
        bare = {name: new for name, new in tensors.items() if not is_variable(leaves[name])}
        for name in tensors.keys() - bare.keys():
            leaves[name].set_raw_value(tensors[name])
        for key in {name.split(".")[2] for name in bare}:
            old = self._state[key]
            own = named_leaves({"run.state": {key: old}})
            new = [bare.get(name, leaf) for name, leaf in own.items()]
            self._state[key] = jax.tree.unflatten(jax.tree.structure(old, is_variable), new)

    def arrays(self, *, on_host: bool) -> DeviceArrays:
        """See `FrameworkBackend.arrays`."""
        return JaxHostArrays() if on_host else JaxArrays()

    def normalizes_steps(self) -> bool:
        """Return True if Optax keeps a state by which it rescales the gradient.

        The optimizer cannot be tried, because the run sees only its state. But Optax names nearly all
        such states after their ``scale_by_*`` functions.
        """

        def is_scaling(node: Any) -> bool:
            return _SCALING_STATE.fullmatch(type(node).__name__) is not None

        return any(map(is_scaling, named_leaves(self._tree, is_scaling).values()))

    def rate_factor_advice(self) -> str:
        """Name the line that applies the factor."""
        return (
            "the run cannot set in JAX: add `updates = optax.tree.scale(run.rate_factor, updates)`, "
            "and pass run.rate_factor to a jitted function as an argument; the guide to local steps "
            "has the line for NNX"
        )

    def end_step(self) -> None:
        """Release the step's gradient."""
        self.collecting = None

    @contextlib.contextmanager
    def evaluating(self) -> Iterator[None]:
        """Raise `UserError` if the block changes the state."""
        changes = Changes(self._tree | self._helpers)
        yield
        if changed := changes.find():
            raise UserError(
                f"the function of run.evaluate() has changed {next(iter(changed))}, but each worker "
                "calls it only for some batches: return the values instead, and call model.eval() first"
            )

    def scalar(self, value: float) -> Any:
        """Return a number as an array."""
        return jnp.asarray(value)

    def diverged(self) -> Iterator[str]:
        """Yield the names of the parameters that contain NaN or infinity."""
        return (name for name, leaf in self._parameters().items() if not jnp.isfinite(leaf).all())


def _is_optimizer_state(node: Any) -> bool:
    """Return True for a state of Optax, or for a variable of an NNX optimizer."""
    return package_of(type(node)) == "optax" or is_kind(node, "OptState")


def _device_name() -> str:
    device = jax.local_devices()[0]
    name = device.device_kind
    if device.platform == "cpu":  # XLA splits its sums by its number of threads
        threads = os.environ.get("PJRT_NPROC") or len(allowed_cores())
        noun = "thread" if str(threads) == "1" else "threads"
        name = f"CPU, {threads} {noun}"
    if chip := apple_chip():
        name = f"{chip} {name}"
    return f"JAX {jax.__version__} on {name}"
