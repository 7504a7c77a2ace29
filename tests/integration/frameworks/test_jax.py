"""JAX scripts: equal to one process, unaffected by failures, and refused if a run cannot be right."""

# ruff: noqa: E402
import dataclasses
import itertools
import os
import runpy
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from safetensors.numpy import load_file

jax = pytest.importorskip("jax")
optax = pytest.importorskip("optax")
jnp = jax.numpy

from types import SimpleNamespace

from nodes.frameworks.jax.state import JAX, Params
from nodes.frameworks.loop.script import script_of
from nodes.frameworks.loop.step.splitting import StepSplitter
from nodes.frameworks.state import OpenState, ScriptState, export_model
from paramserver.errors import ParamserverError, UserError
from paramserver.jax import JaxRun, prepare
from tests.harness.gate import Gate
from tests.harness.process import ROOT, Running
from tests.harness.script_threads import Threads
from tests.harness.scripts import script_with
from tests.integration.frameworks import jax_mlp as mlp
from tests.integration.frameworks.jax_mlp import Module, flatten

pytestmark = [pytest.mark.usefixtures("no_orphans"), pytest.mark.timeout(900)]

PATIENCE = 300.0
X = np.arange(1, 11, dtype=np.float32)
COUNTER = itertools.count()
square = jax.jit(jax.value_and_grad(lambda w, x: ((w * x) ** 2).mean()))


@pytest.fixture(autouse=True)
def fresh_script() -> Iterator[None]:
    script_of.cache_clear()
    yield
    script_of.cache_clear()


@pytest.mark.long  # test_torch_runs.py shows this for the loop that JAX shares
def test_a_run_is_bit_identical_through_a_kill_and_a_resume(tmp_path: Path) -> None:
    """There are three workers for two microbatches, so at first one of them gets none."""
    env = {**os.environ, "PJRT_NPROC": "1", "PYTHONPATH": str(ROOT)}
    subprocess.run([sys.executable, mlp.__file__, "alone"], cwd=tmp_path, env=env, check=True)
    gate = Gate(tmp_path / "gate", 4)
    script = (mlp.__file__, "final")
    options = ("--json", "--cpus", "1", "--workers", "3", "--shards", "1", "--output", "out")
    with Running("paramserver", "run", *options, *script, cwd=tmp_path, **gate.env) as running:
        running.wait_until(lambda: bool(gate.arrived()), PATIENCE)
        os.kill(gate.arrived()[0], signal.SIGKILL)
        gate.move(13, crawl=True)
        running.wait_until(lambda: bool(gate.arrived()), PATIENCE)
        running.signal(signal.SIGINT)
        _, stopped = running.finish(PATIENCE)
    assert stopped["status"] == "stopped", running.stderr
    assert 13 <= stopped["steps"] < 30
    options = ("--json", "--cpus", "1", "--peers", "1", "--resume", "out")
    with Running("paramserver", "run", *options, *script, cwd=tmp_path) as running:
        assert running.finish(PATIENCE)[1]["steps"] == 30, running.stderr
    final = np.load(tmp_path / "final.npy")
    assert np.array_equal(final, np.load(tmp_path / "alone.npy"))
    saved = load_file(tmp_path / "out/model.safetensors")
    assert sorted(saved) == ["layers.0.b", "layers.0.w", "layers.1.b", "layers.1.w", "scale"]
    assert np.array_equal(flatten(saved), final[:-13])


def test_microbatches_give_the_result_of_whole_batches() -> None:
    params = mlp.initial_params()
    mean = np.zeros(12)
    opt_state = mlp.OPTIMIZER.init(params)
    for batch in (batch for epoch in range(mlp.EPOCHS) for batch in mlp.batches(epoch)):
        _, grads = mlp.loss_and_grads(params, batch, jax.random.key(0), 1.0)
        params, opt_state = mlp.update(params, opt_state, grads)
        mean = 0.9 * mean + 0.1 * batch["x"].mean(0)
    run, statistics = mlp.train(microbatches=3, keep=1.0)
    assert np.abs(flatten(params) - flatten(mlp.initial_params())).max() > 0.1
    np.testing.assert_allclose(flatten(run.state.params), flatten(params), atol=1e-5)
    np.testing.assert_allclose(statistics.mean.value, mean, atol=1e-6)
    assert statistics.count.value == mlp.EPOCHS * mlp.EXAMPLES


def test_the_example_learns(capsys: pytest.CaptureFixture[str]) -> None:
    runpy.run_path(str(ROOT / "examples/jax_digits.py"), run_name="__main__")
    assert float(capsys.readouterr().out.split()[-1]) > 0.85


def test_each_microbatch_has_random_numbers_of_its_own() -> None:
    rngs: Any = Module(key=mlp.RngKey(jax.random.key(7)), count=mlp.RngState(jnp.array(0)))
    run = prepare(rngs, w=jnp.ones(()), microbatches=3)
    keys = set()
    for batch in run.steps([X, X]):
        for x in batch:
            rngs.count.value += 1
            run.output([jax.random.bits(key).item() for key in (run.key, rngs.key.value)])
            run.accumulate(*square(run.state.w, x))
        keys.update(*batch.outputs)
    assert len(keys) == 2 * 2 * 3
    assert (rngs.key.value, rngs.count.value) == (jax.random.key(7), 0)


def test_each_loop_has_its_own_structure_and_skips_what_has_no_weight() -> None:
    run = prepare(w=jnp.ones((), jnp.bfloat16), pair=(jnp.ones(2), None), microbatches=3)
    for batch in run.steps([X]):
        for x in batch:
            run.accumulate(*square(run.state.w, x), aux={"mean": x.mean(), "step": 3})
        assert (run.grads.dtype, run.grads) == (jnp.bfloat16, pytest.approx(77, rel=0.01))
        assert run.aux == {"mean": pytest.approx(5.5), "step": 3}
        for x in batch:
            if x[0] == 4:
                run.accumulate(jnp.nan, (jnp.full(2, jnp.nan), None), weight=0)
            elif x[0] == 7:
                run.accumulate(2.0, (jnp.asarray(x[:2]), None), weight=5)
        assert (run.grads[0].tolist(), run.grads[1], batch.loss) == ([7, 8], None, 2)


@jax.jit
def noisy(w: Any, x: Any, key: Any) -> Any:
    """Return the loss and gradient of a model with dropout and normal noise, and that noise."""
    first, second = jax.random.split(key)
    noise = jax.random.normal(first, x.shape)
    return square(w, jax.random.bernoulli(second, 0.5, x.shape) * x + noise), noise


def test_jax_one_key_per_step(caplog: pytest.LogCaptureFixture) -> None:
    def noise(key: Any = None, **options: Any) -> set[float]:
        with script_with():
            run = prepare(w=jnp.ones(()), **options)
            for batch in run.steps([X[:8]]):
                for x in batch:
                    result, drawn = noisy(run.state.w, x, run.key if key is None else key)
                    run.accumulate(*result)
                    run.output(drawn)
        return set(np.concatenate(batch.outputs).tolist())

    assert len(noise()) == len(noise(microbatches=2)) == 8
    assert not caplog.messages
    with pytest.raises(UserError, match=r"not from run.key.*one key per step"):
        noise(jax.random.key(0), microbatches=2)
    noise(jax.random.key(0))
    assert "one key per step" in caplog.text


def test_noise_from_the_runs_key_does_not_hide_a_wrong_weight() -> None:
    def step(run: JaxRun, _: Any, x: Any) -> None:
        run.accumulate(*noisy(run.state.w, x, run.key)[0], weight=x.sum())

    with script_with():
        run = prepare(w=jnp.ones(()), microbatches=2)
        steps = iter(run.steps([X[:8]]))
        with pytest.raises(UserError, match="split check has failed"):
            body(step)(run, None, next(steps))


def test_only_probes_use_running_statistics(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    @dataclasses.dataclass(frozen=True)
    class BatchNorm:
        """Like that of Flax Linen, it takes its flag as an attribute or as an argument."""

        use_running_average: bool | None = None

        def __call__(self, x: Any, use_running_average: bool | None = None) -> Any:
            assert None in (self.use_running_average, use_running_average)
            return x if self.use_running_average or use_running_average else x - x.mean()

    monkeypatch.setitem(sys.modules, "flax.linen", SimpleNamespace(BatchNorm=BatchNorm))
    layer = BatchNorm(use_running_average=False)
    gradient = jax.jit(lambda w, x: square(w, layer(x)))
    run = prepare(w=jnp.ones(()), microbatches=2)
    for batch in run.steps([X[:8]]):
        for x in batch:  # a probe has the same shape as a microbatch
            run.accumulate(*gradient(run.state.w, x))
    assert batch.loss == X[:4].var()
    assert not caplog.messages


def test_offloading_leaves_one_partial_sum_on_the_device(monkeypatch: pytest.MonkeyPatch) -> None:
    def gradient() -> tuple[list[float], int]:
        run = prepare(w=jnp.ones((7, 11)), microbatches=16)
        copies = []
        for batch in run.steps([np.linspace(0, 1, 16)]):
            for x in batch:
                run.accumulate(0.0, run.state.w * x.mean())
                copies.append(sum(array.shape == (77,) for array in jax.live_arrays()))
            result = run.grads.tolist()
        return result, max(copies)

    expected, copies = gradient()
    assert copies == 4
    monkeypatch.setattr(StepSplitter, "decide_offloading", lambda *_: True)
    assert gradient() == (expected, 1)


def splits_its_own_key(run: JaxRun, model: Any, batch: Any) -> None:
    key = jax.random.key(0)
    for x in batch:
        key, _ = jax.random.split(key)
        run.accumulate(*noisy(run.state.w, x, key)[0])


def body(function: Callable[[Any, Any, Any], object]) -> Callable[..., None]:
    def step(run: JaxRun, model: Any, batch: Any) -> None:
        for x in batch:
            function(run, model, jnp.asarray(x))

    return step


WRONG = {
    "when it is repeated .*: use run.key": splits_its_own_key,
    "the same microbatch gives": body(lambda run, _, x: run.accumulate(float(next(COUNTER)), x[0])),
    "run.state.w was changed": body(lambda run, _, x: setattr(run.state, "w", x[1])),
    "Module.w was changed": body(lambda _, model, x: model.w.set_raw_value(x[1])),
    "cannot combine .* Module.queue": body(lambda _, model, x: model.queue.set_raw_value(x[1])),
    "cannot combine .* Module.m2": body(lambda _, model, x: model.m2.set_raw_value(jnp.array(2.0))),
    "run.state.w was donated": body(
        lambda run, _, x: (run.state.w.delete(), setattr(run.state, "w", x[1]))
    ),
    r"parameter of shape \[2\]": body(lambda run, _, x: run.accumulate(1.0, x[:2])),
    "other pytrees": body(lambda run, _, x: run.accumulate(1.0, {float(x[0]): x[0]})),
    "of type int32": body(lambda run, _, x: run.accumulate(1.0, jnp.array(1))),
    "as a scalar": body(lambda run, _, x: run.accumulate(x, x[0])),
    "aux= is averaged": body(lambda run, _, x: run.accumulate(1.0, x.mean(), aux=x)),
    "read run.grads after": body(lambda run, _, x: run.grads),
    r"evaluate\(\) has changed Module.m2": lambda run, model, _: run.evaluate(
        [X], lambda x: model.m2.set_raw_value(jnp.asarray(x[1]))
    ),
    "pass it by name": lambda *_: prepare({"w": jnp.ones(2)}),
}


@pytest.mark.parametrize("message", WRONG)
def test_what_would_depend_on_the_workers_is_refused(message: str) -> None:
    zero = jnp.zeros(())
    model = Module(w=mlp.Param(zero), queue=mlp.BatchStat(zero), m2=mlp.MetricState(zero))
    run = prepare(model, w=jnp.ones(()), microbatches=3)
    steps = iter(run.steps([X]))
    with pytest.raises(UserError, match=message):
        WRONG[message](run, model, next(steps))


def test_divergence_is_reported() -> None:
    run = prepare(params={"w": jnp.array(jnp.nan)})
    steps = iter(run.steps([X]))
    with pytest.raises(ParamserverError, match="diverged: w has NaN"):
        body(lambda run, _, x: run.accumulate(*square(run.state.params["w"], x)))(
            run, 0, next(steps)
        )


@jax.tree_util.register_dataclass
@dataclasses.dataclass(frozen=True)
class TrainState:
    params: Any
    rest: Any
    tx: Any = dataclasses.field(metadata={"static": True})


def test_any_pytree_reaches_another_worker(tmp_path: Path) -> None:
    def build(value: int) -> tuple[ScriptState, Any]:
        params = {"w": jnp.full(3, value, jnp.bfloat16)}
        tx = optax.adam(0.1)
        rest = tx.init(params), jax.random.key(value, impl="rbg"), jnp.asarray(1.0 * value), value
        model = Module(
            inner=Module(w=mlp.Param(params["w"] + 1), deterministic=bool(value)),
            key=mlp.RngKey(jax.random.split(jax.random.key(value))),
            table=jnp.full(2, value),
        )
        state = ScriptState(JAX)
        state.register([model, Params(state.variables)])
        state.variables.batch_stats = {"mean": jnp.zeros(2)}
        state.variables.train = TrainState(params, rest, tx)
        return state, lambda: model  # a local variable would be saved too

    source, trained = build(5)
    newcomer, model = build(0)
    source.save(tmp_path / "state", None)
    newcomer.load(OpenState(tmp_path / "state", JAX), final=True)
    assert newcomer.checksums() == source.checksums()
    assert newcomer.variables.train.tx != source.variables.train.tx
    assert model().inner.deterministic
    ours = (newcomer.variables.train, model())
    theirs = (source.variables.train, trained())
    for own, other in zip(jax.tree.leaves(ours), jax.tree.leaves(theirs), strict=True):
        assert jax.typeof(own) == jax.typeof(other)
        assert np.all(own == other)
    export_model(tmp_path / "state", tmp_path / "model")
    assert sorted(load_file(tmp_path / "model")) == [
        "Module.inner.w",
        "Params.batch_stats.mean",
        "Params.w",
    ]


@pytest.mark.parametrize(
    "nest",
    [
        lambda model, rngs: prepare({"nets": [model]}, (rngs,)),
        lambda model, rngs: prepare(nets={"model": model, "rngs": rngs}),
        lambda model, rngs: prepare(SimpleNamespace(model=model, rngs=rngs)),
    ],
)
def test_nested_objects_are_seeded_and_exported(nest: Any, tmp_path: Path) -> None:
    key = jax.random.key(0)
    rngs = Module(key=mlp.RngKey(key))
    run = nest(Module(w=mlp.Param(jnp.ones(3))), rngs)
    for batch in run.steps([np.ones((4, 3), np.float32)]):
        for x in batch:
            assert rngs.key.get_raw_value() != key
            run.accumulate(0.0, {"w": jnp.asarray(x[0])})
    run._script._save(tmp_path / "state")
    export_model(tmp_path / "state", tmp_path / "model")
    assert list(load_file(tmp_path / "model")) == ["w"]


@pytest.mark.parametrize("factor", [1.0, 2.0])
def test_bfloat16_beside_float32_is_admitted_unless_its_loss_differs(
    factor: float, tmp_path: Path
) -> None:
    random = np.random.default_rng(0)
    weights = random.standard_normal((12, 64, 64), np.float32) * 0.18
    inputs = random.standard_normal((16, 64), np.float32)

    def loss(params: Any, x: Any) -> Any:
        x, _ = jax.lax.scan(lambda x, w: (jax.nn.relu(x @ w), None), x, params.astype(x.dtype))
        return x[:, ::2].mean() - x[:, 1::2].mean()

    gradient = jax.jit(jax.value_and_grad(loss))

    def script(name: str) -> None:
        run = prepare(params=jnp.asarray(weights), microbatches=2)
        for batch in run.steps([inputs]):
            for x in batch:
                own = x if name == "a" else jnp.asarray(factor * x, jnp.bfloat16)
                run.accumulate(*gradient(run.state.params, own), weight=len(x))
        np.testing.assert_array_equal(run.state.params, weights)

    workers = Threads(tmp_path, b=("prepare", 1)).run(script)
    workers["a"].result()
    if factor == 1:
        workers["b"].result()
    else:
        assert "does not reproduce" in str(workers["b"].exception())


@pytest.mark.parametrize("error", [2e-7, 1e-3])
def test_workers_are_made_equal_if_they_differ_by_rounding(error: float, tmp_path: Path) -> None:
    def script(name: str) -> list[float]:
        module: Any = Module(w=mlp.Param(jnp.ones(())), norm=mlp.Variable(jnp.zeros(())))
        run = prepare(module, params={"w": jnp.ones(())})
        for batch in run.steps([X]):
            for x in batch:
                run.accumulate(*square(module.w.value, x))
                module.norm.value = jnp.float32(1 + 2e-7 * (name == "b"))
        if name == "b":
            module.w.value += error
            run.state.params = {"w": run.state.params["w"] + error}
        run.evaluate([X], len)
        return [float(one) for one in (module.w.value, module.norm.value, run.state.params["w"])]

    result = Threads(tmp_path, b=("prepare", 1)).run(script)["b"]
    if error > 1e-6:
        assert "differ in Module.w" in str(result.exception())
    else:
        assert result.result() == [1.0, 1.0, 1.0]


def test_batch_statistics_travel_as_a_sum(tmp_path: Path) -> None:
    data = np.arange(50, dtype=np.float32)
    old = jnp.linspace(0.1, 1, 1000)

    def script(_: str) -> Any:
        norm = Module(mean=mlp.BatchStat(old))
        stats = {"norm": {"mean": old, "var": old}}
        run = prepare(norm, params=jnp.ones(1), batch_stats=stats, microbatches=3)
        for batch in run.steps([data] * 3):
            for x in batch:
                norm.mean.set_raw_value(old + x.mean())
                new = {"norm": {"mean": old + x.mean(), "var": old}}
                run.accumulate(0.0, jnp.ones(1), aux=(new, x.mean()), weight=len(x))
            run.state.batch_stats = run.aux[0]
        return norm.mean.get_raw_value(), run.state.batch_stats["norm"]

    threads = Threads(tmp_path, b=("step", 1))
    for outcome in threads.run(script).values():
        variable, stats = outcome.result()
        np.testing.assert_allclose([variable, stats["mean"]], [old + data.mean()] * 2, rtol=1e-6)
        np.testing.assert_array_equal(stats["var"], old)
    steps = [one.total for one in threads.collectives.values() if one.total and one.total.arrays]
    assert max(map(len, steps[-1].parts)) < 400


def test_the_statistics_of_the_main_worker_count(tmp_path: Path) -> None:
    def script(_: str) -> list[float]:
        norm = Module(mean=mlp.BatchStat(jnp.zeros(1)))
        run = prepare(norm, params=jnp.ones(1), batch_stats={"var": jnp.ones(1)})
        for _step in run.steps(1):
            if run.is_main:
                norm.mean.set_raw_value(jnp.full(1, 2.0))
                run.state.batch_stats = {"var": jnp.full(1, 3.0)}
        return [*norm.mean.get_raw_value(), *run.state.batch_stats["var"]]

    assert Threads(tmp_path, b=("prepare", 1)).run(script)["b"].result() == [2, 3]


def test_an_idle_gpu_is_explained(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("nodes.frameworks.description.find_gpus", lambda: ("VISIBLE", ["0"]))
    reason = prepare(params=jnp.ones(1))._context.backend.description.idle_gpu
    assert reason.startswith('JAX says "')
