"""Resuming from a checkpoint is bit-identical in BSP and counts every example once in ASP."""

from __future__ import annotations

import errno
import hashlib
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from nodes.builtin.driver.resume import resume_plan
from paramserver.base.arrays import Floats
from paramserver.checkpoint.runs.saved import Checkpoint, load_latest
from paramserver.client.routing import Router
from paramserver.client.table import TableClient
from paramserver.errors import BadCheckpoint
from paramserver.scheduler.dispatch.local_steps import most_steps
from paramserver.training.result import Result
from tests.harness.checkpoints import act_like_a_fuse_mount, checkpoints_of
from tests.harness.cluster import cluster, plan_of, recipe_of, train
from tests.harness.coordination_clusters import put_config

PERSISTENT: dict[str, Any] = {
    "model": {"layers": [{"units": 12, "activation": "sigmoid"}, {"units": 8}, {}]},
    "pretrain": {
        "method": "rbm",
        "epochs": [2, 1],
        "persistent": True,
        "chains": 9,
        "hidden": ["binary", "rectified"],
    },
    "train__weight_decay": 0.01,
    "train__epochs": 1,
}


def digest(weights: Floats) -> str:
    return hashlib.sha256(weights).hexdigest()


async def resume_run(
    recipe: Any, checkpoint: Checkpoint, output: Path, *, shards: int, workers: int
) -> tuple[Result, Floats]:
    """Resume a run from a checkpoint on a new cluster."""
    plan = plan_of(recipe)
    plan = replace(plan, run=checkpoint.spec.name, resume=resume_plan(checkpoint, plan).resume)
    spec = plan.spec(workers=workers, min_workers=workers, min_shards=shards)
    async with cluster(shards=shards, workers=workers, device="auto") as running:
        return await running.train(plan, spec, output, lambda _: None)


async def train_with_checkpoints(
    recipe: Any, output: Path
) -> tuple[Result, Floats, list[Checkpoint]]:
    """Train a recipe; return the result, the final weights and all retained checkpoints."""
    result, weights = await train(recipe, output, shards=2, workers=2, device="auto")
    return result, weights, checkpoints_of(output)


@pytest.mark.parametrize(
    "changes",
    [
        pytest.param(
            {"train__momentum": [[0, 0.5], [9, 0.8]], "train__reset_every": 7}, id="momentum"
        ),
        pytest.param(
            {"train__optimizer": "adam", "train__learning_rate": 0.01},
            id="adam",
            marks=pytest.mark.long,
        ),
        pytest.param(
            {"mode": "delta", "train__local_steps": 3}, id="delta", marks=pytest.mark.long
        ),
        pytest.param(PERSISTENT, id="pretraining", marks=pytest.mark.long),
    ],
)
async def test_resumed_bsp_run_is_bit_identical(tmp_path: Path, changes: dict[str, Any]) -> None:
    often = {"every": 0.001, "keep": 100}
    recipe = recipe_of(
        **{"train__epochs": 3, "train__microbatches": 2, "checkpoint": often, **changes}
    )
    baseline, weights, checkpoints = await train_with_checkpoints(recipe, tmp_path / "1")
    midway = [one for one in checkpoints if 0 < one.step < baseline.steps]
    assert midway
    assert checkpoints[-1].step == baseline.steps
    for number, (one, shards, workers) in enumerate(
        [(midway[0], 1, 3), (midway[-1], 3, 1), (checkpoints[-1], 1, 1)]
    ):
        result, again = await resume_run(
            recipe, one, tmp_path / f"again{number}", shards=shards, workers=workers
        )
        assert (result.status, result.steps, result.examples) == (
            "done",
            baseline.steps,
            baseline.examples,
        )
        assert result.pushes["applied"] == baseline.pushes["applied"]
        assert result.loss == baseline.loss
        assert result.test_loss == baseline.test_loss
        assert digest(again) == digest(weights)


@pytest.mark.parametrize(
    "changes",
    [
        pytest.param({"mode": "hogwild"}, id="asp", marks=pytest.mark.long),
        pytest.param({"consistency": "ssp", "mode": "gradient"}, id="ssp"),
        pytest.param(
            {
                "consistency": "asp",
                "mode": "delta",
                "train__local_steps": 2,
                "train__batch_size": 32,
            },
            id="asp-delta",
        ),
    ],
)
async def test_resumed_asp_run_counts_every_example_once(
    tmp_path: Path, changes: dict[str, Any]
) -> None:
    recipe = recipe_of(
        **changes,
        train__epochs=4,
        train__learning_rate=0.05,
        checkpoint={"every": 0.001, "keep": 1000},
    )
    baseline, _, checkpoints = await train_with_checkpoints(recipe, tmp_path / "1")
    assert baseline.examples == 4 * 1438
    midway = [one for one in checkpoints if 0 < one.step < baseline.steps]
    assert midway
    for number, one in enumerate({midway[0].step: midway[0], midway[-1].step: midway[-1]}.values()):
        result, _ = await resume_run(recipe, one, tmp_path / f"again{number}", shards=1, workers=3)
        assert (result.status, result.epochs) == ("done", 4)
        assert result.examples == baseline.examples
        ahead = max(stored.updates for stored in one.manifest.slices) - one.run["steps"]
        if recipe.has_async_deltas:
            # Each of the two workers holds the assignments of its last cycle, and two more.
            assignment = most_steps(4 * 1438 / 32) * 16
            assert 0 <= min(ahead, 1) <= result.repeated_examples <= 2 * 4 * assignment
        else:
            assert 0 <= ahead * 64 <= result.repeated_examples <= (ahead + 3) * 64


async def test_resumed_asp_run_keeps_its_weights_and_supersedes_later_checkpoints(
    tmp_path: Path,
) -> None:
    short, longer = (recipe_of(consistency="asp", train__epochs=epochs) for epochs in (1, 2))
    await train(short, tmp_path, both=1)
    first = load_latest(load_latest(tmp_path).directory)
    result, _ = await resume_run(longer, first, tmp_path, shards=1, workers=2)
    assert (result.status, result.examples) == ("done", 2 * 1438)
    await resume_run(short, first, tmp_path, shards=2, workers=1)
    again = load_latest(tmp_path)
    assert (again.spec.attempt, again.manifest.slices) == (2, first.manifest.slices)
    assert again.previous(BadCheckpoint("damaged")).directory == first.directory


async def test_finished_run_resumes_for_more_epochs(tmp_path: Path) -> None:
    short = recipe_of(train__epochs=1, train__microbatches=2)
    done, _, checkpoints = await train_with_checkpoints(short, tmp_path / "1")
    longer = recipe_of(train__epochs=2, train__microbatches=2)
    straight, expected = await train(longer, tmp_path / "2", shards=1, workers=1, device="auto")
    result, weights = await resume_run(longer, checkpoints[-1], tmp_path / "3", shards=1, workers=2)
    assert result.epochs == 2
    assert result.steps == straight.steps == 2 * done.steps
    assert digest(weights) == digest(expected)


async def test_resume_supersedes_an_attempt_that_died_before_its_first_checkpoint(
    tmp_path: Path,
) -> None:
    recipe = recipe_of(train__epochs=2, train__microbatches=2)
    baseline, weights, checkpoints = await train_with_checkpoints(recipe, tmp_path / "1")
    longer = recipe_of(train__epochs=4, train__microbatches=2)
    _, expected = await train(longer, tmp_path / "2", shards=1, workers=1, device="auto")
    plan = plan_of(longer)
    resume = resume_plan(checkpoints[-1], plan).resume
    plan = replace(plan, run=baseline.run, resume=resume)
    spec = plan.spec(workers=2, min_workers=2, min_shards=1)
    async with cluster(shards=1, workers=2, device="auto") as running:
        dead = spec.model_copy(update={"driver": ("dead", 1)})
        host = running.host
        # The leader starts no run whose driver is already gone.
        await put_config(host.coordinator.records, spec.name, spec.model_dump(mode="json"))
        assert await host.view.changes.until(lambda: host.view.map.default_run is not None, 30.0)
        await put_config(host.coordinator.records, dead.name, dead.model_dump(mode="json"))
        client = TableClient(
            Router(host.pool, host.maps, dead.table_name, dead.attempt, timeout=5.0), host.me
        )
        await client.initialize(np.zeros(dead.table.size, np.float32))
        result, again = await running.train(plan, spec, tmp_path / "3", lambda _: None)
        assert (result.status, result.epochs) == ("done", 4)
    assert digest(again) == digest(expected)
    assert digest(again) != digest(weights)
    assert load_latest(Path(str(result.checkpoint))).spec.attempt == dead.attempt + 1


async def test_resume_with_a_different_batch_size_and_learning_rate(tmp_path: Path) -> None:
    often = {"every": 0.001, "keep": 100}
    recipe = recipe_of(train__epochs=4, train__microbatches=2, checkpoint=often)
    baseline, _, checkpoints = await train_with_checkpoints(recipe, tmp_path / "1")
    midway = next(one for one in checkpoints if 0 < one.step < baseline.steps)
    other = recipe_of(
        train__epochs=4, train__microbatches=2, train__batch_size=32, train__learning_rate=0.01
    )
    seen = set()
    for number, (shards, workers) in enumerate([(1, 1), (2, 3)]):
        directory = tmp_path / f"again{number}"
        result, weights = await resume_run(other, midway, directory, shards=shards, workers=workers)
        assert (result.status, result.epochs, result.examples) == ("done", 4, baseline.examples)
        seen.add((result.steps, digest(weights)))
    ((steps, _),) = seen
    assert steps > baseline.steps
    last = load_latest(Path(str(result.checkpoint)))
    again = resume_plan(last, plan_of(other)).spec(workers=1, min_workers=1, min_shards=1)
    assert again.batch_size == 32, "the resumed run's checkpoint must be resumable"


async def test_a_run_resumes_from_an_output_without_hard_links(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    _, expected = await train(recipe_of(), tmp_path / "links", shards=1, workers=1, device="auto")
    act_like_a_fuse_mount(monkeypatch, errno.ENOSYS)
    await train(
        recipe_of(train__epochs=1), output := tmp_path / "none", shards=1, workers=1, device="auto"
    )
    first = checkpoints_of(output)[-1]
    _, weights = await resume_run(recipe_of(), first, output, shards=1, workers=1)
    assert digest(weights) == digest(expected)
    assert checkpoints_of(output)[-1].step == 2 * first.step
