"""Solver runs (L-BFGS, conjugate gradient) are bit-identical on any topology and after a resume."""

from __future__ import annotations

import asyncio
import math
import threading
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from nodes.builtin.driver.resume import resume_plan
from nodes.builtin.learning.compute import ModelCompute
from nodes.builtin.recipe.config import Recipe
from nodes.builtin.solvers.distributed.checks import check_solver
from nodes.builtin.solvers.distributed.state import SolverState
from paramserver.base.arrays import Floats
from paramserver.checkpoint.runs.saved import load_latest
from paramserver.checkpoint.slices import files
from paramserver.errors import ConfigurationError
from paramserver.shard.pinning import load_snapshot
from paramserver.training.driver.best_model import BEST_FILE
from paramserver.training.driver.driver import Driver
from paramserver.training.task import Compute, StepResult
from paramserver_kernels.factory import open_engine
from tests.harness.checkpoints import weights_of
from tests.harness.cluster import (
    cluster,
    create_run_directory,
    final_weights,
    plan_of,
    recipe_of,
    train,
    until,
)
from tests.system.cluster.test_resume import resume_run

SOLVER = {"epochs": 12, "microbatches": 3, "solver": "lbfgs", "l2": 0.1}


async def solve(
    directory: Path, workers: int, shards: int, **changes: object
) -> tuple[float, Floats]:
    recipe = recipe_of(model={"layers": [{"units": 10}]}, train={**SOLVER, **changes})
    create_run_directory(directory)
    result, weights = await train(recipe, directory, shards=shards, workers=workers, device="auto")
    assert (result.status, result.repeated_examples) == ("done", 0)
    assert result.objective is not None
    return result.objective, weights


@pytest.mark.parametrize(
    "solver",
    [
        "lbfgs",
        pytest.param("cg", marks=pytest.mark.long),
        pytest.param("line_gradient_descent", marks=pytest.mark.long),
    ],
)
async def test_solver_is_bit_identical_on_any_topology(tmp_path: Path, solver: str) -> None:
    alone, weights = await solve(tmp_path / "1", 1, 1, solver=solver, epochs=20)
    several, others = await solve(tmp_path / "2", 2, 3, solver=solver, epochs=20)
    assert alone == several
    assert (weights == others).all()
    assert alone < 1438 * 0.6, "the loss of random weights is 2.3 per example"


async def test_solver_iterates_over_minibatches(tmp_path: Path) -> None:
    recipe = recipe_of(
        model={"layers": [{"units": 10}]}, train={**SOLVER, "batch_size": 500, "local_steps": 4}
    )
    result, _ = await train(recipe, tmp_path, shards=2, workers=2, device="auto")
    assert result.objective is not None
    assert result.objective < 500 * 0.7
    assert (result.steps, result.epochs) == (3 * 12, 12), "some minibatches are smaller by one"


@pytest.mark.parametrize(
    "minibatches",
    [
        pytest.param({"batch_size": 1438}, marks=pytest.mark.long),
        {"batch_size": 500, "local_steps": 7},
    ],
)
async def test_stopped_run_resumes_bit_identically(
    tmp_path: Path, minibatches: dict[str, int]
) -> None:
    recipe = recipe_of(
        model={"layers": [{"units": 10}]},
        data__validation=0.1,
        train={**SOLVER, "epochs": 50, **minibatches},
    )
    plan = plan_of(recipe)
    drivers: list[Driver] = []

    def stop_midway(state: dict[str, Any]) -> None:
        if state["steps"] > 12:
            drivers[-1].stop("enough")

    async with cluster(shards=1, workers=1, device="auto") as running:
        spec = plan.spec(workers=1, min_workers=1, min_shards=1)
        result, _ = await running.train(
            plan, spec, tmp_path / "1", stop_midway, on_driver=drivers.append
        )
    assert (result.status, result.stopped_because) == ("stopped", "enough")
    assert result.checkpoint is not None
    again, weights = await resume_run(
        recipe, load_latest(Path(result.checkpoint)), tmp_path / "2", shards=2, workers=2
    )
    baseline, expected = await train(recipe, tmp_path / "3", shards=1, workers=1, device="auto")
    assert result.steps < baseline.steps
    assert again.objective == baseline.objective
    assert (weights == expected).all()
    assert again.validation is not None
    assert baseline.validation is not None
    assert (
        again.validation["best"]["metrics"]["loss"]
        == baseline.validation["best"]["metrics"]["loss"]
    )


@pytest.mark.parametrize("minibatches", [{}, {"batch_size": 800, "local_steps": 6}])
async def test_resuming_a_finished_run_only_evaluates(
    tmp_path: Path, minibatches: dict[str, int]
) -> None:
    # A run that waited for the finished solver would exceed the test's time limit.
    recipe = recipe_of(
        model={"layers": [{"units": 10}]},
        train={**SOLVER, **minibatches},
        cluster={"recovery_timeout": 3600.0},
    )
    baseline, expected = await train(recipe, tmp_path / "1", shards=1, workers=1, device="auto")
    assert baseline.checkpoint is not None
    again, weights = await resume_run(
        recipe, load_latest(Path(baseline.checkpoint)), tmp_path / "2", shards=1, workers=1
    )
    assert (again.steps, again.objective) == (baseline.steps, baseline.objective)
    assert (again.loss, again.stopped_because) == (baseline.loss, baseline.stopped_because)
    assert (weights == expected).all()


@pytest.mark.parametrize(
    ("before", "after", "minibatches"),
    [
        # The line search accepts no step in the second pass.
        ({"train__epochs": 2}, {"train__epochs": 9}, {"batch_size": 1438}),
        pytest.param(
            {"train__epochs": 7, "early_stopping__patience": 1},
            {"train__epochs": 14, "early_stopping__patience": 1},
            {"batch_size": 500, "local_steps": 7},
            marks=pytest.mark.long,
        ),
        pytest.param(
            {"train__epochs": 500, "early_stopping__max_seconds": 0.05},
            {"train__epochs": 30, "early_stopping__max_seconds": 60.0},
            {"batch_size": 1438},
            marks=pytest.mark.long,
        ),
    ],
    ids=["no accepted step", "minibatch boundary", "time limit"],
)
async def test_resume_with_higher_limits_matches_an_uninterrupted_run(
    tmp_path: Path, before: dict[str, Any], after: dict[str, Any], minibatches: dict[str, int]
) -> None:
    def recipe(limits: dict[str, Any]) -> Recipe:
        keys = {f"train__{key}": value for key, value in {**SOLVER, **minibatches}.items()}
        return recipe_of(
            model={"layers": [{"units": 10}]},
            data__validation=0.1,
            **{**keys, "train__solver": "cg", **limits},
        )

    short, _ = await train(recipe(before), tmp_path / "1", shards=1, workers=1, device="auto")
    assert short.checkpoint is not None
    longer = recipe(after)
    again, weights = await resume_run(
        longer, load_latest(Path(short.checkpoint)), tmp_path / "2", shards=1, workers=1
    )
    baseline, expected = await train(longer, tmp_path / "3", shards=1, workers=1, device="auto")
    assert short.steps < baseline.steps <= again.steps
    assert (again.objective, again.stopped_because) == (
        baseline.objective,
        baseline.stopped_because,
    )
    assert (weights == expected).all()
    assert again.validation is not None
    assert baseline.validation is not None
    assert (
        again.validation["last"]["metrics"]["loss"]
        == baseline.validation["last"]["metrics"]["loss"]
    )


@pytest.mark.parametrize("stopped", [True, pytest.param(False, marks=pytest.mark.long)])
async def test_run_ending_without_workers_keeps_the_best_iterate(
    tmp_path: Path, stopped: bool
) -> None:
    recipe = recipe_of(
        model={"layers": [{"units": 10}]},
        train={**SOLVER, "epochs": 1000},
        cluster={"timeout": 4.0, "recovery_timeout": 60.0 if stopped else 4.0},
    )
    plan = plan_of(recipe)
    steps = 0

    def on_progress(state: dict[str, Any]) -> None:
        nonlocal steps
        steps = state["steps"]

    async with cluster(shards=1, workers=1) as running:
        drivers: list[Driver] = []
        spec = plan.spec(workers=1, min_workers=1, min_shards=1)
        training = asyncio.ensure_future(
            running.train(plan, spec, tmp_path / "run", on_progress, on_driver=drivers.append)
        )
        await until(lambda: steps > 12)
        await running.peers[1].drain()
        if stopped:
            drivers[0].stop("enough")
        result, _ = await training
    assert (result.status, result.exit_code) == (("stopped", 0) if stopped else ("failed", 75))
    checkpoint = load_latest(Path(str(result.checkpoint)))
    state = SolverState.read(checkpoint)
    assert state is not None
    assert state.values is not None
    weights = state.best_weights(weights_of(checkpoint))
    assert not stopped or (final_weights(tmp_path / "run") == weights).all()
    assert state.values["point"]["objective"] == result.objective
    compute = ModelCompute(
        open_engine("numpy"), plan.task.model, plan.task.dataset, seed=1, max_batch=1438
    )
    found = compute.gradient(weights, 0, 0, 1438, np.empty_like(weights)).sums["loss"]
    penalized = weights[: 64 * 10].astype(float)
    assert result.objective == pytest.approx(found + 0.05 * penalized @ penalized, rel=1e-5)
    assert result.loss == pytest.approx(found / 1438, rel=1e-5)


@pytest.mark.parametrize("step", [4, 6], ids=["between minibatches", "in a line search"])
async def test_run_that_ended_during_a_pass_resumes_from_its_best_weights(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, step: int
) -> None:
    class Failing(Overflowing):
        def gradient(self, *where: Any) -> StepResult:
            if where[-1].step >= step:
                raise ConfigurationError("its device is out of memory")
            return self._compute.gradient(*where)

    def load_a_trial_point(table: Any, slice_: Any, snapshot: Any, rows: Any) -> None:
        tensors = {**snapshot.tensors, "weights": snapshot.tensors["weights"] + 1}
        load_snapshot(table, slice_, replace(snapshot, tensors=tensors), rows)

    keys = {**SOLVER, "epochs": 6, "batch_size": 719, "local_steps": 4}
    recipe = recipe_of(model={"layers": [{"units": 10}]}, train=keys)
    baseline, expected = await train(recipe, tmp_path / "baseline", shards=1, workers=1)
    monkeypatch.setattr(files, "load_snapshot", load_a_trial_point)
    monkeypatch.setattr(Driver, "_can_resume", lambda *_: True)  # as if the worker had left
    plan = plan_of(recipe)
    # The second attempt ends before its first pass, and must hand the best weights on.
    for wrap in (Failing, Failing, lambda compute: compute):
        async with cluster(shards=1, workers=1, wrap={"worker-1": wrap}) as running:
            spec = plan.spec(workers=1, min_workers=1, min_shards=1)
            result, weights = await running.train(plan, spec, tmp_path / "run", lambda _: None)
        assert result.status == ("failed" if wrap is Failing else "done")
        plan = resume_plan(checkpoint := load_latest(tmp_path / "run"), plan)
        state = SolverState.read(checkpoint)
        assert state is not None
        assert wrap is not Failing or (state.values is None) == (step == 4)
    assert result.objective == baseline.objective
    assert (weights == expected).all()


@pytest.mark.parametrize("ending", ["stopped", "failed"])
async def test_run_ending_before_initialization_reports_the_reason(
    tmp_path: Path, ending: str
) -> None:
    started = threading.Event()
    may_finish = threading.Event()

    class Slow:
        """Delays weight initialization, and optionally fails it."""

        def __init__(self, inner: Compute) -> None:
            self._inner = inner

        def __getattr__(self, name: str) -> Any:
            return getattr(self._inner, name)

        def initial_weights(self, seed: int) -> Floats:
            started.set()
            assert may_finish.wait(60)
            if ending == "failed":
                raise ConfigurationError("its device is out of memory")
            return self._inner.initial_weights(seed)

    plan = plan_of(recipe_of(model={"layers": [{"units": 10}]}, train=SOLVER))
    drivers: list[Driver] = []
    async with cluster(shards=1, workers=1, wrap={"worker-1": Slow}) as running:
        spec = plan.spec(workers=1, min_workers=1, min_shards=1)
        training = asyncio.ensure_future(
            running.train(plan, spec, tmp_path, lambda _: None, on_driver=drivers.append)
        )
        await until(started.is_set)
        if ending == "stopped":
            drivers[0].stop("enough")
            runs = running.peers[0].runs
            await until(
                lambda: training.done() or bool((runs.document() or {}).get("stopped_because"))
            )
        may_finish.set()
        result, _ = await training
    if ending == "stopped":
        assert (result.status, result.stopped_because) == ("stopped", "enough")
    else:
        assert (result.status, result.exit_code) == ("failed", 2)
        assert "out of memory" in str(result.error)


async def test_full_batch_solver_is_validated_at_the_end(tmp_path: Path) -> None:
    recipe = recipe_of(
        model={"layers": [{"units": 10}]}, data__validation=0.2, train={**SOLVER, "epochs": 7}
    )
    result, _ = await train(recipe, tmp_path, shards=1, workers=1)
    assert (result.status, result.steps, result.epochs) == ("done", 7, 7)
    assert result.stopped_because == "reached the maximum number of passes"
    assert result.validation is not None
    assert (tmp_path / BEST_FILE).exists()


@pytest.mark.parametrize(
    ("changed", "message"),
    [
        ({"train__epochs": 1}, "train.epochs: the first pass of a solver only measures"),
        (
            {"train__batch_size": 500, "train__local_steps": 1},
            "train.local_steps: the first pass of a solver only measures",
        ),
        (
            {"early_stopping": {"patience": 2}, "data__validation": 0.2},
            "set a smaller train.batch_size",
        ),
        (
            {"model": {"layers": [{"type": "dropout", "rate": 0.5}, {"units": 10}]}},
            "needs a deterministic loss",
        ),
        ({"model": {"layers": [{"units": 4}, {"type": "batch_norm"}, {}]}}, "deterministic loss"),
        ({"model": {"layers": [{"units": 4, "frozen": True}, {}]}}, r"frozen layers \(0\)"),
    ],
)
def test_unsupported_solver_settings_are_rejected(changed: dict[str, Any], message: str) -> None:
    plan = plan_of(recipe_of(train=SOLVER, **changed))
    with pytest.raises(ConfigurationError, match=message):
        check_solver(plan.task.recipe, plan.task.model, plan.task.dataset)


def test_solver_warns_about_small_batches_and_ignored_keys() -> None:
    plan = plan_of(recipe_of(train={**SOLVER, "batch_size": 32, "learning_rate": 0.1}))
    few, ignored = check_solver(plan.task.recipe, plan.task.model, plan.task.dataset)
    assert few.startswith("train.batch_size = 32 is too small")
    assert ignored == "a solver replaces the optimizer, and ignores train.learning_rate"


def test_solver_minibatches_are_balanced() -> None:
    sizes = []
    for wanted in (2000, 1437, 500):
        plan = plan_of(recipe_of(train={**SOLVER, "batch_size": wanted}))
        sizes.append(plan.spec(workers=1, min_workers=1, min_shards=1).batch_size)
    assert sizes == [1438, 719, 480]


async def test_solver_early_stopping(tmp_path: Path) -> None:
    recipe = recipe_of(
        model={"layers": [{"units": 10}]},
        data__validation=0.2,
        early_stopping={"patience": 2},
        train={"solver": "lbfgs", "batch_size": 300, "local_steps": 8, "epochs": 200},
    )
    result, _ = await train(recipe, tmp_path, shards=2, workers=2)
    assert result.status == "done"
    assert "has not improved" in str(result.stopped_because)
    assert result.validation is not None
    assert result.epochs < 100
    assert (tmp_path / BEST_FILE).exists()


async def test_line_search_recovers_from_overflow(tmp_path: Path) -> None:
    def overflow(compute: Compute) -> Compute:
        return Overflowing(compute)

    recipe = recipe_of(model={"layers": [{"units": 10}]}, train=SOLVER)
    result, _ = await train(recipe, tmp_path, shards=1, workers=1, wrap={"worker-1": overflow})
    assert (result.status, result.exit_code) == ("done", 0)
    assert result.objective is not None
    assert result.objective < 1438 * 0.7


class Overflowing:
    """Wraps a `Compute` and reports an infinite loss at step 1."""

    def __init__(self, compute: Compute) -> None:
        self._compute = compute

    def __getattr__(self, name: str) -> Any:
        return getattr(self._compute, name)

    def gradient(self, *where: Any) -> StepResult:
        """Delegate to the wrapped `Compute`, replacing the loss of step 1 with infinity."""
        found = self._compute.gradient(*where)
        return (
            replace(found, sums={"loss": math.inf}, finite=False) if where[-1].step == 1 else found
        )
