"""JAX scripts with DiLoCo and compression equal plain optax references."""

# ruff: noqa: E402
from pathlib import Path
from typing import Any

import numpy as np
import pytest

jax, optax = pytest.importorskip("jax"), pytest.importorskip("optax")

from safetensors.numpy import load_file

from nodes.frameworks.jax.local import BuiltinOptimizer, OptaxOptimizer
from paramserver import Optimizer
from paramserver.config.spec.table import optimizer_spec
from paramserver.errors import UserError
from paramserver_kernels.optimizer import Update, state_count
from paramserver_kernels.reference.optimizer import ReferenceOptimizer
from tests.harness.scripts import in_process, outer_momenta
from tests.integration.frameworks import jax_mlp as mlp
from tests.integration.frameworks.jax_mlp import flatten, prepare

DILOCO = ("mode=diloco", "train.local_steps=5")
AVERAGING = (*DILOCO, "diloco.learning_rate=1", "diloco.momentum=0")
NESTEROV = (*DILOCO, "diloco.learning_rate=0.7", "diloco.fragments=1", "diloco.overlap=false")
COSINE = optax.cosine_decay_schedule(0.02, 50)


def adamw() -> Any:
    """Return `mlp.OPTIMIZER` in optax."""
    inner = optax.adamw(lambda n: COSINE(n) * jax.numpy.minimum((n + 1) / 5, 1), weight_decay=0.1)
    return optax.chain(optax.clip_by_global_norm(0.5), inner)


def test_an_unchanged_script_with_averaging_trains_like_optax(tmp_path: Path) -> None:
    with in_process(tmp_path, *AVERAGING):
        final = mlp.train_elastic(prepare(), 2)
    np.testing.assert_allclose(flatten(final), flatten(mlp.train_optax(adamw(), 2)), atol=1e-4)


def test_outer_nesterov_matches_a_reference(tmp_path: Path) -> None:
    inner, momenta = optax.adafactor(COSINE), jax.numpy.array(outer_momenta(NESTEROV, 4))
    outer = optax.inject_hyperparams(optax.sgd)(0.7, lambda n: momenta[n], nesterov=True)

    def update(grads: Any, state: Any, params: Any) -> Any:
        step, shared, inner_state, outer_state = state
        updates, inner_state = inner.update(grads, inner_state, params)
        local = optax.apply_updates(params, updates)
        change, merged_state = outer.update(optax.tree.sub(shared, local), outer_state)
        merged = optax.apply_updates(shared, change)
        local, shared, outer_state = optax.tree.where(
            step % 5 == 0, (merged, merged, merged_state), (local, shared, outer_state)
        )
        return optax.tree.sub(local, params), (step + 1, shared, inner_state, outer_state)

    diloco = optax.GradientTransformation(lambda p: (1, p, inner.init(p), outer.init(p)), update)
    with in_process(tmp_path, *NESTEROV):
        final = mlp.train_elastic(prepare(optimizer=inner), 2)
    np.testing.assert_allclose(flatten(final), flatten(mlp.train_optax(diloco, 2)), atol=1e-4)


def test_state_carries_over_and_rounding_is_not_a_change(tmp_path: Path) -> None:
    sets = "train.local_steps=1", "diloco.learning_rate=0.25", "diloco.momentum=0"
    one, state = jax.numpy.ones(1, "bfloat16"), {"count": 0, "variance": 1.0}
    with in_process(tmp_path, "mode=diloco", "diloco.overlap=false", *sets):
        run = prepare(params=one, state=state, optimizer=optax.sgd(2.0**-8), microbatches=2)
        for _ in run.batches(max_steps=9):
            state = {"count": run.state["count"] + 1, "variance": run.state["variance"] / 2}
            run.push(run.params.sum(), one, state=state)
    assert (run.state["count"], run.state["variance"]) == (9, 2.0**-9)
    assert load_file(tmp_path / "model.safetensors")["params"] == 1 - 9 * 2.0**-10


@pytest.mark.parametrize("adam", [optax.adam, optax.inject_hyperparams(optax.adam)])
def test_a_late_joiner_has_the_runs_rate_and_its_own_bias_correction(adam: Any) -> None:
    weights = jax.numpy.zeros(1)
    optimizer = OptaxOptimizer(optax.chain(optax.clip(5), adam(COSINE)), weights)
    for step in (40, 7):
        change = optimizer.step(weights, weights + 3, step)
        assert change.item() == pytest.approx(-COSINE(step).item(), rel=1e-4)


@pytest.mark.parametrize("name", ["sgd", "momentum", "nesterov", "adagrad", "rmsprop", "adam"])
def test_builtin_optimizers_equal_those_of_the_shards(name: Any, rng: np.random.Generator) -> None:
    optimizer = Optimizer(name=name, weight_decay=0.1, l1=0.01, clip_value=1.0)
    weights, *gradients = rng.standard_normal((4, 8), np.float32)
    found, state = jax.numpy.array(weights.copy()), np.zeros((state_count(name), 8), np.float32)
    local, shards = (
        BuiltinOptimizer(optimizer, found),
        ReferenceOptimizer(optimizer_spec(optimizer)),
    )
    for step, gradient in enumerate(gradients):
        found = local.step(found, gradient, step)
        clipped, common = gradient.clip(-1, 1), {"scale": 1.0, "rate": 0.1, "step": step + 1}
        shards.apply(
            Update(weights=weights, out=weights, state=(*state,), gradient=clipped, **common)
        )
    np.testing.assert_allclose(found, weights, atol=1e-4)


def test_compression_trains_in_bsp(tmp_path: Path) -> None:
    with in_process(tmp_path, "train.compression=bf16"):
        final = mlp.train_elastic(prepare(), 2)
    assert 0 < np.abs(flatten(final) - flatten(mlp.train_optax(adamw(), 2))).mean() < 1e-3


def test_refusals(tmp_path: Path) -> None:
    with pytest.raises(UserError, match="--set mode=diloco"):
        prepare(optimizer=adamw())
    refused = {
        "optax.lion is not supported": optax.lion,
        "schedule inside optax's MultiStepsState": optax.MultiSteps(adamw(), 2),
        "reset_every": Optimizer(reset_every=2),
    }
    with in_process(tmp_path, *DILOCO):
        for message, optimizer in refused.items():
            with pytest.raises(UserError, match=message):
                prepare(optimizer=optimizer).batches(1)
