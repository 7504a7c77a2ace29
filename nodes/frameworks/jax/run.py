"""`prepare` and `JaxRun`, which connect a JAX script to the other workers of its run."""

from __future__ import annotations

import contextlib
import os
import re
from collections import Counter
from collections.abc import Iterator, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from nodes.frameworks.description import Description
from nodes.frameworks.jax.gradients import JaxGradients, Structure
from nodes.frameworks.jax.state import (
    JAX,
    Params,
    is_kind,
    is_mutable,
    is_variable,
    named_leaves,
    value_of,
)
from nodes.frameworks.jax.variables import Changes, keys_for
from nodes.frameworks.loop import ROUNDING, Body, Microbatch, ModelTensors, Run, check_sizes
from nodes.frameworks.loop.script import script_of
from paramserver.errors import UserError
from paramserver_kernels.operating_system import allowed_cores, apple_chip

MATMUL_TYPES = {"gpu": "tfloat32", "tpu": "bfloat16"}
"""The type in which each platform multiplies float32 matrices by default."""


def prepare(
    *objects: Any,
    microbatches: int | None = None,
    max_microbatch_size: int | None = None,
    seed: int = 0,
    **state: Any,
) -> JaxRun:
    """Connect a script to its run. Start the script with ``paramserver run``, or alone with ``python``.

    A script may call this function again for a further phase or fold, but not inside a loop of the run.

    Args:
        *objects: What training changes in place: the modules, optimizers, metrics and ``Rngs`` of Flax
            NNX, NumPy's generators, anything with a ``state_dict``, and plain objects.
        microbatches: The number of parts in which a step is computed; by default the run chooses it. A
            fixed number makes the result bit-identical for any number of workers.
        max_microbatch_size: The most examples that this worker computes at a time. Workers may pass
            different limits, and the result is then not bit-identical.
        seed: Seeds `JaxRun.key`.
        **state: The initial values of ``run.state``, which holds what training replaces: pytrees such
            as the parameters, an optax state or a ``TrainState``.

    Returns:
        The run.

    Raises:
        UserError: An argument cannot be saved.

    Example:
        ```python
        run = paramserver.jax.prepare(params=params, opt_state=optimizer.init(params))
        state = run.state
        for batch in run.steps(batches):
            for x, y in batch:
                run.accumulate(*loss_and_grads(state.params, x, y, run.key))
            state.params, state.opt_state = update(state.params, state.opt_state, run.grads)
        ```
    """
    check_sizes(microbatches, max_microbatch_size)
    for one in objects:
        if not is_mutable(one) and (JAX.is_tensor(one) or not jax.tree_util.all_leaves([one])):
            raise UserError(
                f"training replaces a {type(one).__name__} instead of changing it: pass it by name, "
                "as in prepare(params=params), and then use and assign run.state.params"
            )
    for name, value in state.items():
        script_of(JAX).state.variables[name] = value
    return JaxRun(objects, microbatches, max_microbatch_size, seed)


class JaxRun(Run):
    """The object through which a JAX script takes part in its run. Create it with `prepare`."""

    _split_remedy = (
        f"draw random numbers from run.key, not from one key per step; {Run._split_remedy}"
    )
    _repeat_remedy = (
        "use run.key for random numbers and aux= for batch statistics, and pass all NNX objects to "
        "prepare()"
    )

    def __init__(
        self, objects: Sequence[Any], microbatches: int | None, limit: int | None, seed: int
    ) -> None:
        self.state = script_of(JAX).state.variables
        self._params, self._root = Params(self.state), jax.random.key(0)
        models = [one for one in vars(self.state).values() if is_mutable(one)]
        # The dict of run.state itself, so that assignments to it show in the tree.
        self._tree: dict[str, Any] = {"run.state": vars(self.state)}
        for number, one in enumerate(objects):
            label = type(one).__name__
            if label in self._tree:
                label += str(number)
            self._tree[label] = one
        self._structures: dict[tuple[str, int], Structure | None] = {}
        self._structure: Structure | None = None
        self._collecting: JaxGradients | None = None
        description = Description(
            framework="jax",
            device=_device_name(),
            kind=_device_name(),
            parameters=sum(leaf.size for leaf in self._parameters().values()),
            microbatches=microbatches,
            uses_batch_statistics=any(
                is_kind(leaf, "BatchStat") or "batch_stats" in name
                for name, leaf in named_leaves(self._tree).items()
            ),
        )
        objects = [*objects, self._params, *models]
        super().__init__(JAX, objects, description, seed=seed, max_microbatch_size=limit)
        if self._rounds:  # in DiLoCo, each worker has an optimizer of its own
            trees = [k for k, v in self.state.items() if any(map(np.ndim, jax.tree.leaves(v)))]
            self._script.main.private |= {f"run.state.{name}" for name in trees}

    def _parameters(self) -> dict[str, Any]:
        leaves = named_leaves(self._tree).items()
        return self._params.leaves() or {k: value_of(v) for k, v in leaves if is_kind(v, "Param")}

    @property
    def key(self) -> Any:
        """The current microbatch's random key. It does not depend on the worker that computes it."""
        return keys_for([self._root], self._current_microbatch("run.key"))[0]

    def accumulate(
        self, loss: Any, grads: Any, *, aux: Any = None, weight: Any = None, reduction: str = "mean"
    ) -> None:
        """Add a microbatch's loss and gradient to those of the step.

        Args:
            loss: The microbatch's loss, as a scalar.
            grads: Its gradient, as a pytree of float32, bfloat16 or float16 arrays.
            aux: A small pytree whose mean over the step becomes `aux`, such as new batch statistics.
            weight: The number by which the summed loss was divided to get the mean, such as the number
                of tokens that are not padding. The step's gradient is the mean of the microbatches'
                gradients with these weights. The default is the number of examples.
            reduction: "mean", or "sum" if the loss is a sum over the examples.

        Raises:
            UserError: It is called outside the loop over a batch, or an argument is invalid.
        """
        microbatch = self._current_microbatch("run.accumulate()")
        if isinstance(loss, (jax.core.Tracer, tuple)) or np.ndim(loss):
            raise UserError("run.accumulate() needs the loss as a scalar, outside of jax.jit")
        weight = None if weight is None else float(weight)
        assert self._collecting is not None
        factor = microbatch.record_loss(float(loss), weight, reduction)
        self._collecting.add(microbatch, grads, aux, factor)

    @property
    def grads(self) -> Any:
        """The whole step's gradient in the latest loop over a batch, as a pytree."""
        return self._result("run.grads")[0]

    @property
    def aux(self) -> Any:
        """The mean of the ``aux`` values that `accumulate` got in the latest loop over a batch.

        Each microbatch counts by its number of examples. The mean is None if all losses had the
        weight 0.
        """
        return self._result("run.aux")[1]

    def _result(self, what: str) -> tuple[Any, Any]:
        if self._collecting is None or self._collecting.result is None:
            raise UserError(f"read {what} after a step's loop that calls run.accumulate()")
        return self._collecting.result

    def _rehearse(self, body: Body, place: str) -> Iterator[Any]:
        """Execute a loop's body as a probe, when this worker first comes to that loop.

        The worker thus learns the gradient's structure, which it needs even if it gets no microbatch.
        """
        if (loop := (place, self._passes)) in self._structures:
            self._structure = self._structures[loop]
            return
        self._structure = None
        for part in body.pieces():  # the body may skip some microbatches
            yield from body.measure(part)
            assert self._collecting is not None
            if (structure := self._collecting.structure) is not None:
                self._require_state_for(structure)
                self._structure = structure
                break
        self._structures[loop] = self._structure

    @contextlib.contextmanager
    def _probing(self, probe: Microbatch) -> Iterator[None]:
        probe.rounding = ROUNDING[MATMUL_TYPES.get(jax.default_backend(), "float32")]
        probe.has_batch_statistics = self._description.uses_batch_statistics
        yield

    def _require_state_for(self, structure: Structure) -> None:
        saved = Counter(getattr(leaf, "shape", ()) for leaf in jax.tree.leaves(self._tree))
        if missing := Counter(shape for shape, _ in structure.leaves) - saved:
            raise UserError(
                f"the run does not know the parameter of shape {list(next(iter(missing)))}, which a "
                "joining worker needs: pass it to prepare(), or keep it in run.state"
            )

    def _gradients(self) -> JaxGradients:
        self._collecting = JaxGradients(
            Changes(self._tree), self._structure, stays_on_device=self._steps_alone
        )
        return self._collecting

    def _tensors(self) -> ModelTensors:
        trained, tensors = {id(one) for one in self._parameters().values()}, ModelTensors()
        if not trained:
            raise UserError("DiLoCo needs the parameters in run.state.params, or in an NNX module")
        for name, leaf in named_leaves(self._tree).items():
            if not JAX.is_tensor(value := value_of(leaf)) or is_kind(leaf, "OptState", "RngState"):
                continue
            if is_kind(leaf, "Param") or re.match(r"run\.state\.(\w+\.)?params\b", name):
                tensors[name] = value, "trained" if id(value) in trained else "averaged"
            elif is_variable(leaf) or "batch_stats" in name:
                tensors[name] = value, "buffer"
        return tensors

    def _optimizer_state(self, parameter: Any) -> Iterator[tuple[str, Any]]:
        for name, leaf in named_leaves(self._tree).items():
            if (is_kind(leaf, "OptState") or "opt_state" in name) and JAX.is_tensor(value_of(leaf)):
                yield name, value_of(leaf)

    def _assign(self, name: str, tensor: Any, values: Any) -> None:
        new = JAX.from_bytes(JAX.to_bytes(values), JAX.layout(tensor), tensor)
        if is_variable(leaf := named_leaves(self._tree)[name]):
            leaf.set_raw_value(new)
            return
        old = self.state[key := name.split(".")[2]]
        leaves = named_leaves({"run.state": {key: old}}) | {name: new}
        self.state[key] = jax.tree.unflatten(jax.tree.structure(old, is_variable), leaves.values())

    def _end_step(self) -> None:
        super()._end_step()
        self._collecting = None

    @contextlib.contextmanager
    def _evaluating(self) -> Iterator[None]:
        changes = Changes(self._tree)
        yield
        if changed := changes.find():
            raise UserError(
                f"the function of run.evaluate() has changed {next(iter(changed))}, but each worker "
                "calls it only for some batches: return the values instead, and call model.eval() first"
            )

    def _scalar(self, value: float) -> Any:
        return jnp.asarray(value)

    def _diverged(self) -> Iterator[str]:
        return (name for name, leaf in self._parameters().items() if not jnp.isfinite(leaf).all())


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
