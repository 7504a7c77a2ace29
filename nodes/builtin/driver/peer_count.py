"""Chooses the number of peers of a local run if the user has not set it.

One peer already computes on all cores, and exchanges nothing with other processes. A further peer
therefore shortens a step only if both of these conditions hold:

- One peer would leave part of the machine idle. That is so with a second GPU, and on a CPU if the
  layers are too small to keep all cores busy, as in a recurrent network.
- Each peer has enough to compute to make up for exchanging the gradients and the weights.

The number of peers is the default number of microbatches, which affects rounding. The choice therefore
rests on counted operations and never on measured times, so that a seed always gives the same model on
one machine. The constants for CPUs were fitted on two cores; ``./scripts/bench scaling`` checks them.
"""

from __future__ import annotations

import math

from nodes.builtin.driver.task import RecipeTask
from paramserver.config import BATCH_NORM_EXAMPLES

FLOPS_PER_MULTIPLY_ADD = 6
"""The floating-point operations of a training step for each multiply-add of its forward pass.

A multiply-add is two operations, and the backward pass costs twice as much as the forward pass.
"""
LAYER_FLOPS_PER_CORE = 4e7
"""The floating-point operations per step that a layer needs to make use of one more core."""
PEER_FLOPS = 1e9
"""The fixed cost of a peer's requests in one step, expressed in floating-point operations."""
PEER_FLOPS_PER_PARAMETER = 500
"""The cost of a peer's copies of one parameter in a step, expressed in floating-point operations."""
GPU_SPEEDUP = 50
"""How much faster than a core a GPU is assumed to compute. Exchanging a model takes as long on both."""
UNSYNCHRONIZED_PEERS = 2
"""The number of peers for the modes in which workers do not share each minibatch. There the number of
workers changes the algorithm, so it must not depend on the machine.
"""


def choose_peers(task: RecipeTask, cores: int, gpus: int) -> int:
    """Return the number of local peers that is expected to train a model fastest.

    Args:
        task: What to train.
        cores: The number of CPU cores that the run may use.
        gpus: The number of GPUs that it may use; 0 if it computes on the CPU.
    """
    recipe = task.recipe
    model = task.model
    train = task.recipe.train
    if (recipe.consistency, recipe.mode) != ("bsp", "gradient"):
        return UNSYNCHRONIZED_PEERS
    examples = min(train.batch_size, task.dataset.examples)
    flops = FLOPS_PER_MULTIPLY_ADD * examples * sum(layer.multiply_adds for layer in model.layers)
    cost = (PEER_FLOPS + PEER_FLOPS_PER_PARAMETER * model.size) * (GPU_SPEEDUP if gpus else 1)
    if gpus:
        useful = gpus
    elif recipe.device.cores is not None:
        useful = cores // recipe.device.cores
    else:
        layer_flops = flops / sum(layer.serial_steps for layer in model.layers)
        useful = math.ceil(cores / max(layer_flops / LAYER_FLOPS_PER_CORE, 1))
    least = BATCH_NORM_EXAMPLES if model.uses_batch_statistics else 1
    microbatches = train.microbatches or examples // (least * train.gradient_chunks)
    most = max(min(useful, int(flops / cost), microbatches), 1)
    # A step lasts as long as the largest share, so a peer that does not reduce it only adds overhead.
    return math.ceil(microbatches / math.ceil(microbatches / most)) if train.microbatches else most
