"""BSP results are independent of the topology and of the order in which microbatches arrive."""

from __future__ import annotations

import hashlib
import traceback
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import numpy.typing as npt
import pytest

from nodes.builtin.data import permutation
from paramserver.base.arrays import Floats, aligned
from paramserver.shard import memory
from tests.harness.cluster import plan_of, recipe_of, train, train_reference

Doubles = npt.NDArray[np.float64]


async def test_weights_are_bit_identical_on_any_topology(tmp_path: Path) -> None:
    # Not on the numpy device: BLAS summation order depends on its thread count.
    layers = [
        {"units": 16, "activation": "identity"},
        {"type": "batch_norm", "activation": "relu"},  # running statistics are synchronized too
        {"type": "dropout", "rate": 0.1},
        {},
    ]
    recipe = recipe_of(
        model={"layers": layers},
        train__epochs=1,
        train__microbatches=4,
        train__weight_decay=0.001,
        train__clip_norm=0.5,
    )
    alone = hashlib.sha256(train_reference(recipe, 4)).hexdigest()
    seen = {"alone": alone}
    for workers, shards in ((1, 3), (2, 1), (4, 3)):
        result, weights = await train(
            recipe, tmp_path, shards=shards, workers=workers, device="auto"
        )
        assert (result.status, result.examples, result.steps) == ("done", 1438, 23)
        # There may be duplicates: the others take over from a worker that is still compiling.
        assert (result.pushes["applied"], result.pushes["rejected"]) == (92, 0)
        seen[f"{workers} workers, {shards} shards"] = hashlib.sha256(weights).hexdigest()
    assert set(seen.values()) == {alone}, seen


async def test_pretraining_is_bit_identical_on_any_topology(tmp_path: Path) -> None:
    recipe = recipe_of(
        model={
            "layers": [{"units": 12, "activation": "sigmoid"}, {"units": 8, "frozen": True}, {}]
        },
        pretrain={
            "method": "rbm",
            "epochs": 1,
            "learning_rate": 0.1,
            "persistent": True,
            "chains": 10,
            "k": 2,
        },
        train={"epochs": 1, "microbatches": 3, "optimizer": "momentum", "weight_decay": 0.01},
    )
    alone = hashlib.sha256(train_reference(recipe, 3)).hexdigest()
    seen = {"alone": alone}
    for workers, shards in ((1, 1), (2, 3), (3, 2)):
        result, weights = await train(
            recipe, tmp_path, shards=shards, workers=workers, device="auto"
        )
        assert (result.status, result.epochs, result.steps) == ("done", 3, 36)
        seen[f"{workers} workers, {shards} shards"] = hashlib.sha256(weights).hexdigest()
    assert set(seen.values()) == {alone}, seen


async def test_local_training_is_bit_identical_on_any_topology(tmp_path: Path) -> None:
    recipe = recipe_of(
        train={
            "epochs": 2,
            "batch_size": 32,
            "microbatches": 4,
            "local_steps": 5,
            "learning_rate": {"kind": "cosine", "start": 0.2, "steps": 18},
            "warmup": 3,
            "momentum": [[0, 0.5], [9, 0.9]],
            "l1": 0.0001,
            "weight_decay": 0.001,
            "clip_value": 0.2,
            "clip_norm": 0.8,
        },
    )
    alone = hashlib.sha256(train_reference(recipe, 4)).hexdigest()
    seen = {"alone": alone}
    for workers, shards in ((1, 3), (3, 1)):
        result, weights = await train(
            recipe, tmp_path, shards=shards, workers=workers, device="auto"
        )
        assert (result.status, result.examples, result.steps) == ("done", 2876, 18)
        assert (result.pushes["applied"], result.pushes["rejected"]) == (72, 0)
        assert result.accuracy is not None
        assert result.accuracy > 0.7
        seen[f"{workers} workers, {shards} shards"] = hashlib.sha256(weights).hexdigest()
    assert set(seen.values()) == {alone}, seen


def reference_weights(seed: int, batch: int, epochs: int, rate: float, mu: float) -> Doubles:
    """Train a 64-16-10 MLP on digits with unsplit minibatches: an independent float64 reference."""
    plan = plan_of(recipe_of(seed=seed))
    data = plan.task.dataset
    x = data.train.features().astype(np.float64) * data.train.scale
    w = plan.task.model.initial_weights(seed).astype(np.float64)
    velocity = np.zeros_like(w)
    cuts = np.cumsum([64 * 16, 16, 16 * 10])
    for epoch in range(epochs):
        order = permutation(seed, epoch, len(x))
        for start in range(0, len(x), batch):
            rows = order[start : start + batch]
            w1, b1, w2, b2 = np.split(w, cuts)
            hidden = np.maximum(x[rows] @ w1.reshape(64, 16) + b1, 0)
            logits = hidden @ w2.reshape(16, 10) + b2
            grad_logits = np.exp(logits - logits.max(axis=1, keepdims=True))
            grad_logits /= grad_logits.sum(axis=1, keepdims=True)
            grad_logits[np.arange(len(rows)), data.train.labels()[rows]] -= 1
            grad_logits /= len(rows)
            grad_hidden = (grad_logits @ w2.reshape(16, 10).T) * (hidden > 0)
            grads = [
                x[rows].T @ grad_hidden,
                grad_hidden.sum(axis=0),
                hidden.T @ grad_logits,
                grad_logits.sum(axis=0),
            ]
            velocity = mu * velocity + np.concatenate([grad.ravel() for grad in grads])
            w = w - rate * velocity
    return w


@pytest.mark.parametrize("device", ["numpy", "auto"])
async def test_hundred_steps_match_a_float64_minibatch_reference(
    tmp_path: Path, device: str
) -> None:
    recipe = recipe_of(
        train={
            "epochs": 4,
            "batch_size": 58,
            "microbatches": 4,
            "learning_rate": 0.05,
            "momentum": 0.5,
        }
    )
    result, weights = await train(recipe, tmp_path, shards=2, workers=3, device=device)
    assert result.steps == 100
    exact = reference_weights(1, 58, 4, 0.05, 0.5)
    assert np.abs(weights - exact).max() / np.abs(exact).max() < 1e-5


async def test_step_with_fewer_examples_than_microbatches(tmp_path: Path) -> None:
    recipe = recipe_of(
        train={"epochs": 1, "batch_size": 1437, "microbatches": 3, "learning_rate": 0.01}
    )
    alone = train_reference(recipe, 3)
    for peers in (2, 1):
        result, weights = await train(recipe, tmp_path, both=peers, device="auto")
        assert (result.steps, result.examples) == (2, 1438)
        assert np.array_equal(weights, alone), f"{peers} peers"


async def test_transient_shard_oom_keeps_weights_bit_identical(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    recipe = recipe_of(
        train={"epochs": 1, "batch_size": 240, "microbatches": 3, "optimizer": "momentum"}
    )
    alone = train_reference(recipe, 3)
    failed: set[tuple[str, ...]] = set()

    def fail_once_per_caller(size: int) -> Floats:
        # Not every nth call: buffers are pooled, so the number of allocations depends on timing.
        callers = tuple(frame.name for frame in traceback.extract_stack(limit=8))
        if callers not in failed:
            failed.add(callers)
            raise MemoryError
        return aligned(size)

    monkeypatch.setattr(memory, "uninitialized", fail_once_per_caller)
    monkeypatch.setattr(memory, "ARENA", SimpleNamespace(allocate=fail_once_per_caller))
    result, weights = await train(recipe, tmp_path, shards=2, workers=2, device="auto")
    # Initializing the table, and applying a step. Pinning the final weights allocates nothing.
    assert {"initialize", "prepare"} <= {name for names in failed for name in names}
    assert (result.status, result.examples) == ("done", 1438)
    assert np.array_equal(weights, alone)
