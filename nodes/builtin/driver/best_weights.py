"""Saves the weights with the best validation score as the run's model.

This implements `early_stopping.restore_best`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from nodes.builtin.driver.task import RecipeTask
from nodes.builtin.learning.compute import ModelCompute
from nodes.builtin.learning.sparse_compute import SparseModelCompute
from nodes.builtin.models.file import MODEL_FILE, map_rows, open_model
from paramserver.base import Floats, Span, echo
from paramserver.checkpoint import BEST_FILE, MappedRows, add_rows, dense_part
from paramserver.config import Ids
from paramserver.errors import Diverged
from paramserver.scheduler import evaluation_ranges
from paramserver.training import Result, read_validation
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
    source = directory / (BEST_FILE if best else MODEL_FILE)
    weights = await asyncio.to_thread(task.load, source)
    rows = await asyncio.to_thread(lambda: map_rows(open_model(source), task.model))
    if best is not None:
        await asyncio.to_thread(_save, task, directory / MODEL_FILE, weights, rows)
        result.restored_epoch = int(str(best["epoch"]))
    if payloads := await _evaluate(task, weights, rows):
        result.metrics = task.test_report(payloads)
        result.test_loss = result.metrics["loss"]
        result.accuracy = result.metrics.get("accuracy")


def _save(task: RecipeTask, path: Path, weights: Floats, rows: Mapping[str, MappedRows]) -> None:
    """Replace a model file atomically, so that no reader sees it without its sparse rows."""
    if not rows:
        task.save(path, weights, {})
        return
    with dense_part(path) as dense:
        task.save(dense, weights, {})
        add_rows(dense, rows, path)


@dataclass(frozen=True)
class _FileReader:
    """Reads the rows of sparse tables from a saved model file, as a `RowReader`."""

    tables: Mapping[str, MappedRows]

    def read(self, table: str, ids: Ids) -> Floats:
        return self.tables[table].lookup(ids)


async def _evaluate(
    task: RecipeTask, weights: Floats, rows: Mapping[str, MappedRows]
) -> list[bytes]:
    """Evaluate the test split, and return a metric state for each range of examples.

    The coroutine can be canceled between two ranges.
    """
    examples = len(task.dataset.test)
    payloads = []
    engine = open_engine("numpy")
    kind = SparseModelCompute if rows else ModelCompute
    compute = kind(engine, task.model, task.dataset, seed=task.recipe.seed, max_batch=1)
    if isinstance(compute, SparseModelCompute):
        compute.use_rows(_FileReader(rows))
    for span in evaluation_ranges(Span(0, examples)):
        start = span.start
        stop = span.stop
        part = await asyncio.to_thread(compute.evaluate, None if start else weights, start, stop)
        if not part.finite:
            raise Diverged(f"the loss of test rows {start:,} to {stop:,} is not finite")
        payloads.append(part.measured)
    return payloads
