"""JAX scripts: equal to optax, unaffected by failures, and refused if a run cannot reproduce them."""

# ruff: noqa: E402
import os
from collections.abc import Callable, Iterator
from itertools import count
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from safetensors.numpy import load_file

jax, optax = pytest.importorskip("jax"), pytest.importorskip("optax")

from paramserver import Optimizer
from paramserver.errors import UserError
from paramserver.jax import JaxRun
from tests.harness.process import ROOT
from tests.harness.process import run as run_command
from tests.harness.scripts import PATIENCE, LocalRun, in_process, train, train_with_faults
from tests.integration.frameworks import jax_mlp as mlp
from tests.integration.frameworks.jax_mlp import flatten, prepare

pytestmark = [pytest.mark.usefixtures("no_orphans"), pytest.mark.timeout(900)]

SCRIPT = Path(mlp.__file__)
NAMES = ["layers.0.b", "layers.0.w", "layers.1.b", "layers.1.w", "scale"]
COUNTER = count()
ZEROS = jax.tree.map(np.zeros_like, mlp.initial_params())


@pytest.fixture
def local(tmp_path: Path) -> Iterator[LocalRun]:
    with in_process(tmp_path) as record:
        yield record


def metrics(local: LocalRun, kind: str) -> list[dict[str, float]]:
    return [event["metrics"] for event in local.events if event["kind"] == kind]


def test_a_run_matches_optax_and_is_bit_identical_under_faults(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def rate(step: Any) -> Any:
        return optax.cosine_decay_schedule(0.02, 50)(step) * jax.numpy.minimum((step + 1) / 5, 1)

    calm = train(tmp_path, "--peers", "1", "--output", "calm", str(SCRIPT))
    final = np.load(tmp_path / "final.npy")
    adamw = optax.chain(optax.clip_by_global_norm(0.5), optax.adamw(rate, weight_decay=0.1))
    difference = np.abs(final - flatten(mlp.train_optax(adamw))).max()
    print(f"the largest difference from optax is {difference:.2g}")
    assert difference < 1e-4
    assert np.abs(final - flatten(mlp.initial_params())).max() > 0.1
    saved = load_file(tmp_path / "calm/model.safetensors")
    assert sorted(saved) == NAMES
    assert np.array_equal(flatten(saved), final)

    (tmp_path / "final.npy").unlink()
    monkeypatch.setenv("PJRT_NPROC", "1")  # for the late joiner, which is started by hand
    disturbed = train_with_faults(tmp_path, SCRIPT)
    for result in (calm, disturbed):
        assert (result["steps"], result["examples"]) == (50, 5 * mlp.EXAMPLES)
    files = [(tmp_path / run / "model.safetensors").read_bytes() for run in ("calm", "disturbed")]
    assert files[0] == files[1]
    assert np.array_equal(np.load(tmp_path / "final.npy"), final)


def test_a_worker_with_one_thread_sums_alike_on_any_number_of_cores(tmp_path: Path) -> None:
    """XLA splits only large sums among its threads, so the MLP above would not show this."""
    (tmp_path / "sums.py").write_text(
        "import jax, numpy as np, paramserver.jax\n"
        "x = np.float32(np.random.default_rng(0).normal(size=(4096, 300)))\n"
        "f = jax.jit(jax.value_and_grad(lambda w, x: jax.numpy.tanh(x @ w).mean()))\n"
        "options = {'optimizer': paramserver.Optimizer(learning_rate=1e4), 'batch_size': 4096}\n"
        "run = paramserver.jax.prepare(x[:300, :64] / 20, x, **options)\n"
        "for batch in run.batches(1):\n"
        "    run.push(*f(run.params, batch))\n"
    )
    cores = os.sched_getaffinity(0)
    for name, allowed in {"one": {min(cores)}, "all": cores}.items():
        os.sched_setaffinity(0, allowed)
        try:
            result = train(tmp_path, "--peers", "1", "--output", name, "sums.py")
        finally:
            os.sched_setaffinity(0, cores)
        assert result["device"].endswith("CPU, 1 thread")
    files = [(tmp_path / run / "model.safetensors").read_bytes() for run in ("one", "all")]
    assert files[0] == files[1]


def test_the_example_learns(tmp_path: Path) -> None:
    command = ("run", "--peers", "2", str(ROOT / "examples/jax_digits.py"))
    done = run_command("paramserver", *command, cwd=tmp_path, seconds=PATIENCE)
    assert done.returncode == 0, done.stderr
    (line,) = [line for line in done.stdout.splitlines() if line.startswith("accuracy ")]
    assert float(line.removeprefix("accuracy ")) > 0.85


EQUIVALENTS = {
    "sgd": ({"clip_value": 0.05}, optax.chain(optax.clip(0.05), optax.sgd(0.02))),
    "momentum": ({"momentum": 0.9}, optax.sgd(0.02, 0.9)),
    "nesterov": ({"momentum": 0.9}, optax.sgd(0.02, 0.9, nesterov=True)),
    "adam": ({"beta1": 0.8}, optax.adam(0.02, b1=0.8)),
    "rmsprop": ({"decay": 0.9}, optax.rmsprop(0.02, eps_in_sqrt=False)),
}
"""The table in docs/how-to/jax.md."""


@pytest.mark.parametrize("name", EQUIVALENTS)
def test_optimizers_equal_those_of_optax(name: str, local: LocalRun) -> None:
    options, theirs = EQUIVALENTS[name]
    run = prepare(optimizer=Optimizer(name=name, learning_rate=0.02, **options))
    ours = flatten(mlp.train_elastic(run, epochs=1))
    np.testing.assert_allclose(ours, flatten(mlp.train_optax(theirs, epochs=1)), atol=1e-5)


def test_microbatches_without_examples_or_labels_count_for_nothing(local: LocalRun) -> None:
    steps = list(mlp.steps(1, size=5))
    assert len(steps[-1]) < mlp.MICROBATCHES
    assert any((batch["y"] < 0).all() for step in steps for batch, _ in step)  # its loss is NaN
    run = prepare(optimizer=Optimizer(learning_rate=0.05), batch_size=5)
    ours = flatten(mlp.train_elastic(run, epochs=1))
    theirs = mlp.train_optax(optax.chain(optax.zero_nans(), optax.sgd(0.05)), epochs=1, size=5)
    np.testing.assert_allclose(ours, flatten(theirs), atol=1e-5)


def test_params_and_keys_belong_to_their_microbatch_for_ever(local: LocalRun) -> None:
    run = prepare(params=np.zeros(4096, np.float32), optimizer=Optimizer(learning_rate=1))
    kept = {}
    for _ in run.batches(epochs=2):
        kept[run.step, run.microbatch] = run.params, run.key
        run.push(0, np.full(4096, -1.0))
    assert all((np.asarray(params) == step).all() for (step, _), (params, _) in kept.items())
    assert len({jax.random.key_data(key).tobytes() for _, key in kept.values()}) == 80
    assert (load_file(local.result.model_file)["params"] == 20).all()


def test_bfloat16_has_float32_master_weights(local: LocalRun) -> None:
    ones = jax.numpy.ones(3, "bfloat16")
    run = prepare(params={"w": ones}, optimizer=Optimizer(learning_rate=2**-11))
    for _ in run.batches(epochs=2):  # each step alone is too small to change a bfloat16
        assert run.params["w"].dtype == ones.dtype
        run.push(0, {"w": ones}, weight=257)  # which is not a bfloat16 either
    assert load_file(local.result.model_file)["w"].tolist() == [1 - 20 * 2**-11] * 3
    assert run.params["w"].dtype == ones.dtype
    assert run.params["w"].tolist() == [1 - 2**-7] * 3


def test_state_is_the_mean_over_a_steps_examples(local: LocalRun) -> None:
    run = prepare(state={"mean": np.ones(12, np.float32), "steps": 0}, batch_size=30)
    for batch in run.batches(epochs=1):
        loss, grads = mlp.loss_and_grads(run.params, batch, run.key)
        mean = 0.9 * np.asarray(run.state["mean"]) + 0.1 * batch["x"].mean(0)
        state = {"mean": mean, "steps": run.state["steps"] + 1}
        run.push(loss, grads, weight=(batch["y"] >= 0).sum(), state=state)
    expected = np.ones(12)
    for step in mlp.steps(1, size=30):
        expected = 0.9 * expected + 0.1 * np.concatenate([batch["x"] for batch, _ in step]).mean(0)
    np.testing.assert_allclose(run.state["mean"], expected, atol=1e-6)
    assert (run.state["steps"].dtype, run.state["steps"]) == (np.int32, 11)
    assert sorted(load_file(local.result.model_file)) == [*NAMES, "state.mean", "state.steps"]


def test_metrics_validation_and_early_stopping(local: LocalRun) -> None:
    def validation_step(batch: Any) -> dict[str, Any]:
        return {"loss": abs(run.params - 20), "value": batch.mean()}

    run = prepare(
        params=0.0,
        dataset=np.arange(320),
        optimizer=Optimizer(learning_rate=1),
        validation_dataset=np.arange(51),
        validation_step=validation_step,
        early_stopping={"patience": 1},
    )
    for batch in run.batches(epochs=50):
        run.log(value=batch.mean())
        run.push(run.params, -1.0)
    validations = metrics(local, "validation")
    assert validations == [pytest.approx({"loss": loss, "value": 25}) for loss in (10, 0, 10)]
    assert metrics(local, "epoch")[0] == pytest.approx({"loss": 4.5, "value": 159.5})


class Rows:
    def __len__(self) -> int:
        return 70

    def __getitem__(self, index: int) -> dict[str, Any]:
        return {"pair": [index, -index], "noise": np.random.random()}


@pytest.mark.parametrize(
    ("options", "read"),
    [
        ({"dataset": Rows()}, lambda batch: -batch["pair"][:, 1]),
        ({"dataset": [(i, 0.5) for i in range(70)]}, lambda batch: batch[0]),
        ({"dataset": (np.ones((70, 2)), np.arange(70))}, lambda batch: batch[1]),
        ({"dataset": [np.ones(i) for i in range(70)], "collate_fn": list}, lambda b: map(len, b)),
        ({"dataset": {"i": np.arange(70)}, "collate_fn": list}, lambda b: [e["i"] for e in b]),
    ],
)
def test_each_example_comes_once(options: Any, read: Any, local: LocalRun) -> None:
    run, seen = prepare(params=0.0, **options), {}
    for batch in run.batches(epochs=1):
        seen[run.step, run.microbatch] = list(read(batch))
        run.push(run.params, 0.0)
    order = [int(index) for key in sorted(seen) for index in seen[key]]
    assert order != sorted(order) == list(range(70))


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"optimizer": optax.adam(0.1)}, r"optax.GradientTransformation.*paramserver.Optimizer\("),
        ({"optimizer": optax.lion}, "optimizer optax.lion is not supported"),
        ({"params": {"ids": np.arange(3)}}, "ids is int32"),
        ({"params": {"activation": jax.nn.tanh}}, "activation is .*pass it .* separately"),
        ({"params": {"a.b": 1.0, "a": {"b": 1.0}}}, "two leaves have the path a.b"),
        ({"params": {}}, "no trainable parameters"),
        ({"state": {"rng": np.zeros(2, np.uint32)}}, "state.rng is uint32"),
        ({"dataset": (np.ones(3), np.ones(4))}, r"one row per example, not \[\(3,\), \(4,\)\]"),
        ({"dataset": [np.ones(40), np.ones(40)]}, "is a list of arrays"),
        ({"dataset": iter([1])}, "needs __len__ and __getitem__"),
        ({"dataset": []}, "is empty"),
        ({"batch_size": 0}, "batch_size"),
        ({"validation_dataset": np.ones(3)}, "both validation_dataset and validation_step"),
    ],
)
def test_unsupported_arguments_are_refused(options: Any, message: str) -> None:
    with pytest.raises(UserError, match=message):
        prepare(**options).batches(1)


@pytest.mark.parametrize(
    ("body", "message"),
    [
        (lambda run: None, r"must call run.push\(loss, grads\) for every batch"),
        (lambda run: run.push(0, ZEROS), "must compute each gradient at run.params"),
        (lambda run: [run.push(0, run.params) for _ in range(2)], "called twice"),
        (lambda run: run.push(next(COUNTER), run.params), "when it was repeated"),
        (lambda run: run.push(np.ones(2), run.params), "the loss must be a scalar"),
        (
            lambda run: run.push(0, run.params | {"scale": np.ones(1)}),
            r"the gradient has scale \[1\] where prepare\(\) got scale \[\]",
        ),
        (
            lambda run: run.push(0, run.params, state={"n": 1}),
            r"state= has state.n \[\] where prepare\(\) got nothing",
        ),
    ],
)
def test_wrong_loops_are_refused(
    body: Callable[[JaxRun], Any], message: str, local: LocalRun
) -> None:
    run = prepare()
    batches = run.batches(1)
    with pytest.raises(UserError, match=message):  # noqa: PT012
        for _ in batches:
            body(run)
    batches.close()
