"""`prepare` and `JaxRun`, which connect a JAX script to the other workers of its run."""

from __future__ import annotations

from typing import Any

import jax
import numpy as np

from nodes.frameworks.jax.backend import JaxBackend
from nodes.frameworks.jax.state import (
    JAX,
    is_mutable,
)
from nodes.frameworks.jax.variables import keys_for
from nodes.frameworks.loop import (
    AdapterOptions,
    Run,
    check_sizes,
)
from nodes.frameworks.loop.script import script_of
from nodes.frameworks.state import contents
from nodes.frameworks.worker.torchrun import refuse_ranks
from paramserver.errors import UserError

_OPTIONS = AdapterOptions(
    declaration=AdapterOptions.declaration.replace("run.backward", "run.accumulate"),
    noise="that are not from run.key: use that, since one key per step gives each part the same",
    split_causes=("a batch normalization other than Flax's", *AdapterOptions.split_causes),
    repeat_remedy=(
        "use run.key for random numbers and aux= for batch statistics, and pass all NNX objects to "
        "prepare()"
    ),
)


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
            NNX, NumPy's generators, anything with a ``state_dict``, and plain objects. They may be in
            dicts, lists and tuples.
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
        UserError: An argument cannot be saved. Or the process is one of several ranks, as with
            ``jax.distributed``.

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
    refuse_ranks(jax.process_count(), "jax.distributed")
    for one in objects:
        if not _changes_in_place(one):
            raise UserError(
                f"training replaces a {type(one).__name__} instead of changing it: pass it by name, "
                "as in prepare(params=params), and then use and assign run.state.params"
            )
    variables = script_of(JAX).state.variables
    for name, value in state.items():
        variables[name] = value
    return JaxRun(JaxBackend(objects, variables, microbatches), max_microbatch_size, seed)


def _changes_in_place(argument: Any) -> bool:
    """Return True for an object or a container of objects, but not for a pytree of values."""
    values = contents([argument])
    for value in values:
        is_value = JAX.is_tensor(value) or np.isscalar(value)
        if not is_mutable(value) and (is_value or not jax.tree_util.all_leaves([value])):
            return False
    return bool(values)


class JaxRun(Run):
    """The object through which a JAX script takes part in its run. Create it with `prepare`."""

    def __init__(self, backend: JaxBackend, max_microbatch_size: int | None, seed: int) -> None:
        self._backend = backend
        self._root = jax.random.key(0)
        super().__init__(backend, _OPTIONS, seed=seed, max_microbatch_size=max_microbatch_size)
        if self._script.takes_local_steps:  # each worker has an optimizer of its own
            trees = [k for k, v in self.state.items() if any(map(np.ndim, jax.tree.leaves(v)))]
            self._script.main.private |= {f"run.state.{name}" for name in trees}

    @property
    def key(self) -> Any:
        """The current microbatch's random key. It does not depend on the worker that computes it."""
        return keys_for([self._root], self._context.require_microbatch("run.key"))[0]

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
        microbatch = self._context.require_microbatch("run.accumulate()")
        if isinstance(loss, (jax.core.Tracer, tuple)) or np.ndim(loss):
            raise UserError("run.accumulate() needs the loss as a scalar, outside of jax.jit")
        weight = None if weight is None else float(weight)
        assert self._backend.collecting is not None
        factor = microbatch.record_loss(float(loss), weight, reduction)
        self._backend.collecting.add(microbatch, grads, aux, factor)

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
        if self._backend.collecting is None or self._backend.collecting.result is None:
            raise UserError(f"read {what} after a step's loop that calls run.accumulate()")
        return self._backend.collecting.result
