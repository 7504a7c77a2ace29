"""Trains a recipe with its minibatches, kernels and optimizer, and with nothing else.

The loop has no peer, validation or checkpoint. It computes each minibatch in one pass, and updates all
weights in place with one launch. What a run takes beyond this loop is the cost of being a cluster.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Iterator
from pathlib import Path

from nodes.builtin.driver.task import RecipeTask
from nodes.builtin.learning.compute import ModelCompute
from paramserver.base.arrays import aligned
from paramserver.config.spec.clipping import clip_factor
from paramserver.config.spec.table import optimizer_spec
from paramserver_kernels.factory import open_engine
from paramserver_kernels.optimizer import OptimizerRunner, Update, state_count
from scripts.benchmarks.suites.ddp import load_task
from scripts.benchmarks.suites.local.progress import log_progress


def train(task: RecipeTask) -> Iterator[int]:
    """Take the recipe's steps, and yield the number of examples of each."""
    recipe = task.recipe
    model = task.model
    examples = task.dataset.examples
    batch_size = recipe.train.batch_size
    limit = recipe.train.clip_norm
    engine = open_engine(recipe.device.select)
    compute = ModelCompute(engine, model, task.dataset, seed=recipe.seed, max_batch=batch_size)
    optimizer = recipe.train.build_optimizer()
    runner = OptimizerRunner(engine, optimizer_spec(optimizer))
    weights = aligned(model.size)
    gradient = aligned(model.size)
    weights[:] = model.initial_weights(recipe.seed)
    state = tuple(aligned(model.size) for _ in range(state_count(optimizer.name)))
    for array in state:
        array.fill(0)
    step = 0
    for epoch in range(recipe.train.epochs):
        for start in range(0, examples, batch_size):
            stop = min(start + batch_size, examples)
            norm = compute.gradient(weights, epoch, start, stop, gradient).norm
            scale = 1 / (stop - start)
            rate = optimizer.rate_at(step)
            if limit is not None and norm is not None:
                scale *= clip_factor(norm * scale, limit)
            step += 1
            runner.apply(
                [Update(weights, weights, state, gradient, scale, rate, step, bounded=True)]
            )
            yield stop - start


if __name__ == "__main__":
    request = json.loads(sys.argv[1])
    log_progress(train(load_task(request["recipe"], request["sets"])), Path(request["output"]))
