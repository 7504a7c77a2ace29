"""Benchmarks one training step against PyTorch and JAX."""

from __future__ import annotations

from nodes.builtin.learning.learner import Learner
from paramserver.base.arrays import aligned
from paramserver_kernels.engine.interface import Engine
from paramserver_kernels.optimizer import OptimizerRunner, OptimizerSpec, Update
from scripts.benchmarks.harness.reporter import Reporter
from scripts.benchmarks.harness.results import Case, Prepared
from scripts.benchmarks.harness.suite import Settings, Suite
from scripts.benchmarks.harness.timing import LoopWorkload, TimingLoop
from scripts.benchmarks.suites.kernels import jax_baseline, torch_baseline
from scripts.benchmarks.suites.kernels.boltzmann import NETWORK, build_pretraining
from scripts.benchmarks.suites.kernels.comparison import compare_kernels, engine_role
from scripts.benchmarks.suites.kernels.networks import (
    CHECKED_STEP,
    LEARNING_RATE,
    build_model,
    minibatches,
)

DENSE = ((64, 64, 10), (784, 512, 512, 10), (784, 2048, 2048, 10))
BATCHES = (32, 128, 512)
OTHERS = (("transformer", 12), ("lstm", 32), (NETWORK, 100))
"""(network, minibatch size) of the cases that have only one size."""
TARGET = 0.9
BASELINES = ("torch", "torch.compile", "jax")


def cases(quick: bool) -> list[Case]:
    """Return the cases, named network/minibatch size."""
    names = ["-".join(map(str, widths)) for widths in DENSE] + ["lenet"]
    batches = BATCHES[:2] if quick else BATCHES
    pairs = [(name, batch) for name in (names[:1] if quick else names) for batch in batches]
    return [
        Case(f"{name}/batch{batch}", "ms", params={"network": name, "batch": batch}, target=TARGET)
        for name, batch in [*pairs, *([] if quick else OTHERS)]
    ]


async def run(settings: Settings, reporter: Reporter) -> None:
    """Measure every training step case."""
    names = [name for name in BASELINES if settings.torch_compile or name != "torch.compile"]
    await compare_kernels("step", names, cases(settings.quick), settings, reporter)


SUITE = Suite(
    "step",
    "one training step vs. the fastest of PyTorch, torch.compile and JAX",
    ("forward, loss, backward, SGD update; the minibatch comes from host memory",),
    run,
)


class Ours(LoopWorkload):
    """Our training step: a forward and backward pass, followed by a fused SGD update."""

    def __init__(self, engine: Engine, *, quick: bool) -> None:
        self._engine = engine
        self._runner = OptimizerRunner(engine, OptimizerSpec("sgd"))
        self._quick = quick

    async def prepare(self, network: str, batch: int) -> Prepared:
        """Build the network and the minibatches, and warm up."""
        model = build_model(network)
        runner = self._runner
        pretraining = None
        data = minibatches(model, batch)
        if network == NETWORK:
            pretraining = build_pretraining(model)
            model = pretraining.model
        learner = Learner(self._engine, model, batch, pretraining=pretraining)
        weights = aligned(model.size)
        gradient = aligned(model.size)
        weights[:] = model.initial_weights(1)

        def step(number: int) -> float:
            loss = learner.gradient(weights, *data[number], gradient).sums["loss"]
            runner.apply([Update(weights, weights, (), gradient, 1 / batch, LEARNING_RATE, 1)])
            return loss / batch

        losses = [step(number) for number in range(CHECKED_STEP + 1)]
        self.loop = TimingLoop(step, len(data), quick=self._quick)
        # An RBM's loss depends on random numbers, which differ between the contenders.
        return Prepared(losses[-1] if network != NETWORK else None)


ROLES = {
    "ours": engine_role(Ours),
    "torch": torch_baseline.step,
    "torch.compile": torch_baseline.compiled_step,
    "jax": jax_baseline.step,
}
