"""Local steps find and replace the parameters of a JAX script in ``run.state``."""

# ruff: noqa: E402
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import pytest

jax = pytest.importorskip("jax")
optax = pytest.importorskip("optax")

import jax.numpy as jnp
import numpy as np

import paramserver.jax
from nodes.frameworks.jax.arrays import JaxArrays
from nodes.frameworks.loop.local_steps.quantization import dequantize, quantize
from paramserver.errors import UserError
from tests.harness.script_threads import Threads
from tests.harness.scripts import script_with

BATCHES = [np.array([[0.5], [1.5]], np.float32)] * 6


def on_two_hosts(directory: Path, script: Callable[[], Any]) -> list[Any]:
    """Return the results of two workers that compress their exchanges."""
    threads = Threads(directory, b=("prepare", 1))
    threads.take_local_steps("train.local_steps=2")
    for worker in threads.workers.values():
        worker.spans_hosts = True
    return [worker.result() for worker in threads.run(lambda _: script()).values()]


@pytest.mark.parametrize("dtype", [jnp.float32, jnp.bfloat16])
def test_the_parameters_are_streamed_but_not_the_other_state(dtype: type, tmp_path: Path) -> None:
    update = jax.jit(lambda *trees: jax.tree.map(jnp.subtract, *trees), donate_argnums=0)

    def script() -> Any:
        params = {"w": [jnp.zeros((3, 100), dtype)], "b": jnp.zeros(2, dtype)}
        run = paramserver.jax.prepare(params=params, own=jnp.zeros(1))
        gaps = []
        for batch in run.steps(BATCHES):
            for x in batch:
                run.accumulate(
                    0.0, jax.tree.map(partial(jnp.full_like, fill_value=x.mean()), run.state.params)
                )
            run.state.params = update(run.state.params, run.grads)
            run.state.own += x.mean()
            gaps.append(abs(float(run.state.params["b"][0]) + run.step + 1))
        return run.state.params, float(run.state.own[0]), max(gaps)

    for (params, own, gap), expected in zip(on_two_hosts(tmp_path, script), (3, 9), strict=True):
        for weights in jax.tree.leaves(params):
            assert (np.unique(weights).tolist(), weights.dtype) == ([-6], dtype)
        assert own == expected
        assert gap <= 1.5  # without any exchange, it would reach 2


@pytest.mark.parametrize("dtype", [jnp.float32, jnp.bfloat16])
def test_the_gradient_of_a_rare_example_counts_in_full(dtype: type, tmp_path: Path) -> None:
    batches = np.ones((12, 2, 1), np.float32)
    batches[4, 0] = 4096

    def script() -> Any:
        run = paramserver.jax.prepare(params=jnp.zeros(2, dtype))
        for batch in run.steps(list(batches)):
            for x in batch:
                run.accumulate(0.0, jnp.full(2, x.mean(), dtype))
            run.state.params -= run.grads
        return run.state.params.astype(float)

    np.testing.assert_allclose(on_two_hosts(tmp_path, script), -batches.mean(1).sum(), rtol=0.02)


@pytest.mark.parametrize(
    ("optimizer", "applies", "factor"),
    [
        (optax.adamw(0.001), True, 2**0.5),
        (optax.lion(0.001), True, 2**0.5),
        (optax.sgd(optax.linear_schedule(0.001, 0, 99), 0.9), True, 1),
        (optax.adam(0.001), False, 1),
    ],
)
def test_one_line_applies_the_factor_and_is_named_if_it_is_missing(
    optimizer: Any, applies: bool, factor: float, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    @jax.jit
    def update(params: Any, opt_state: Any, grads: Any, rate_factor: float) -> Any:
        updates, opt_state = optimizer.update(grads, opt_state, params)
        updates = optax.tree.scale(rate_factor, updates)
        return optax.apply_updates(params, updates), opt_state

    def script() -> float:
        run = paramserver.jax.prepare(params=jnp.ones(2), opt_state=optimizer.init(jnp.ones(2)))
        state = run.state
        for batch in run.steps(BATCHES * 5):
            for x in batch:
                run.accumulate(0.0, jnp.full(2, x.mean()))
            used = run.rate_factor if applies else 1.0
            state.params, state.opt_state = update(state.params, state.opt_state, run.grads, used)
        return used

    assert on_two_hosts(tmp_path, script) == [pytest.approx(factor)] * 2
    assert ("optax.tree.scale(run.rate_factor" in caplog.text) != applies


@pytest.mark.parametrize("codec", ["int8", "int4", "int2"])
def test_jax_quantizes_as_numpy_does(codec: str, rng: np.random.Generator) -> None:
    values = (rng.standard_normal(2048) * np.logspace(-25, 8, 2048)).astype(np.float32)
    parts = JaxArrays().run(quantize, codec, values)
    decoded = JaxArrays().run(dequantize, codec, *parts)
    np.testing.assert_array_equal(decoded, dequantize(np, codec, *map(np.asarray, parts)))
    assert np.linalg.norm(decoded - values) < 2.0 ** (1 - int(codec[3:])) * 2 * np.linalg.norm(
        values
    )


def test_a_copy_of_the_weights_in_an_optimizer_is_refused_under_any_name(tmp_path: Path) -> None:
    def train() -> None:
        params = jnp.ones(2)
        run = paramserver.jax.prepare(params=params, rest=optax.TraceState(params))
        for batch in run.steps(BATCHES):
            for _ in batch:
                run.accumulate(0.0, params)

    with pytest.raises(UserError, match=r"run\.state\.rest\.trace"):
        on_two_hosts(tmp_path, train)


def test_parameters_under_another_name_are_refused() -> None:
    with (
        script_with("train.local_steps=auto"),
        pytest.raises(UserError, match=r"run\.state\.params"),
    ):
        paramserver.jax.prepare(weights=jnp.zeros(2))
