"""`early_stopping.restore_best`: the weights of the best validation become the run's model."""

from __future__ import annotations

import asyncio
from pathlib import Path

from nodes.driver.task import RecipeTask
from nodes.models.file import MODEL_FILE
from nodes.worker.compute import ModelCompute
from paramserver.base.arrays import Floats
from paramserver.base.wording import echo
from paramserver.errors import ParamserverError
from paramserver.scheduler.evaluation import EVAL_RANGE_SIZE
from paramserver.training.driver.best_model import BEST_FILE, read_validation
from paramserver.training.result import Result
from paramserver_kernels.factory import open_engine


async def restore_best_weights(task: RecipeTask, result: Result, directory: Path) -> None:
    """Replace a finished run's model by its best one, and put that model's test metrics in ``result``.

    The shards and the final checkpoint keep the last weights, so that a resumed run continues
    exactly. The test split is therefore evaluated here, not by the workers.

    Raises:
        ParamserverError: The model cannot be read or written, or its test loss is not finite.
    """
    best = read_validation(directory / BEST_FILE)
    if best is None:
        echo(f"{BEST_FILE} was not saved: the model has the last weights")
    weights = await asyncio.to_thread(task.load, directory / (BEST_FILE if best else MODEL_FILE))
    if best is not None:
        await asyncio.to_thread(task.save, directory / MODEL_FILE, weights, {})
        result.restored_epoch = int(str(best["epoch"]))
    if payloads := await _evaluate(task, weights):
        result.metrics = task.test_report(payloads)
        result.test_loss, result.accuracy = result.metrics["loss"], result.metrics.get("accuracy")


async def _evaluate(task: RecipeTask, weights: Floats) -> list[bytes]:
    """Return the metric states of the test split; the task can be cancelled between ranges."""
    examples, payloads = len(task.dataset.test), []
    engine = open_engine("numpy")
    compute = ModelCompute(engine, task.model, task.dataset, seed=task.recipe.seed, max_batch=1)
    for start in range(0, examples, EVAL_RANGE_SIZE):
        stop = min(start + EVAL_RANGE_SIZE, examples)
        part = await asyncio.to_thread(compute.evaluate, None if start else weights, start, stop)
        if not part.finite:
            raise ParamserverError(f"the loss of test rows {start:,} to {stop:,} is not finite")
        payloads.append(part.measured)
    return payloads
