"""DiLoCo finds and replaces the parameters of a JAX script in ``run.state``."""

# ruff: noqa: E402
import pytest

jax = pytest.importorskip("jax")
optax = pytest.importorskip("optax")

import jax.numpy as jnp
import numpy as np

import paramserver.jax
from paramserver.errors import UserError
from tests.harness.scripts import script_with

HALVING = ("mode=diloco", "train.local_steps=2", "diloco.learning_rate=0.5", "diloco.momentum=0")
MOMENTUM = (
    "mode=diloco",
    "train.local_steps=2",
    "diloco.momentum=0.5",
    "diloco.momentum_warmup=false",
)
BATCHES = [np.ones((2, 1), np.float32)] * 3


@pytest.mark.parametrize("dtype", [jnp.float32, jnp.bfloat16])
def test_a_round_changes_the_parameters_but_not_the_other_state(dtype: type) -> None:
    with script_with(*HALVING):
        run = paramserver.jax.prepare(params={"w": [jnp.zeros(2, dtype)]}, count=jnp.zeros(()))
        for batch in run.steps(BATCHES):
            for _ in batch:
                run.accumulate(0.0, {"w": [jnp.ones(2, dtype)]})
            run.state.params = jax.tree.map(jnp.subtract, run.state.params, run.grads)
            run.state.count += 1
    (weights,) = run.state.params["w"]
    assert (weights.tolist(), weights.dtype, run.state.count) == ([-2, -2], dtype, 3)


@pytest.mark.parametrize("dtype", [jnp.float32, jnp.bfloat16])
def test_the_script_sees_the_mean_and_its_microbatches_the_momentum(dtype: type) -> None:
    validated = []
    with script_with(*MOMENTUM):
        run = paramserver.jax.prepare(params=jnp.zeros((), dtype))
        for _ in run.epochs(3):
            for batch in run.steps(BATCHES[:2]):
                for _ in batch:
                    run.accumulate(0.0, jnp.ones((), dtype))
                run.state.params -= run.grads
            validated.append(float(run.state.params))
    assert validated == [-2, -5, -8.5]


def test_a_copy_of_the_weights_in_an_optimizer_is_refused_under_any_name() -> None:
    def train() -> None:
        params = jnp.ones(2)
        run = paramserver.jax.prepare(params=params, rest=optax.TraceState(params))
        for batch in run.steps(BATCHES):
            for _ in batch:
                run.accumulate(0.0, params)

    with script_with(*HALVING), pytest.raises(UserError, match=r"run\.state\.rest\.trace"):
        train()


def test_parameters_under_another_name_are_refused() -> None:
    with script_with(*HALVING), pytest.raises(UserError, match=r"run\.state\.params"):
        paramserver.jax.prepare(weights=jnp.zeros(2))
