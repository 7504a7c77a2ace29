"""One training step: the learner and a fused optimizer against frameworks, or plain numpy."""

from __future__ import annotations

from benchmarks.harness.comparing import compare
from benchmarks.harness.printing import Sheet
from benchmarks.harness.rivals import FALLBACK, contest
from benchmarks.harness.rows import Case, Ready
from benchmarks.harness.suite import Settings, Suite
from benchmarks.harness.timing import Loop, Looped
from benchmarks.suites import jax_side, numpy_side, torch_side
from benchmarks.suites.boltzmann import NETWORK, pretraining_of
from benchmarks.suites.engine_side import on_engine
from benchmarks.suites.networks import AGREE_AFTER, RATE, minibatches, model_of
from nodes.worker.learner import Learner
from paramserver.base.arrays import aligned
from paramserver_kernels.factory import Engine
from paramserver_kernels.optimizer import OptimizerRunner, OptimizerSpec, Update

DENSE = ((64, 64, 10), (784, 512, 512, 10), (784, 2048, 2048, 10))
BATCHES = (32, 128, 512)
OTHERS = (("transformer", 12), ("lstm", 32), (NETWORK, 100))
"""Networks that numpy's side does not know, with the minibatch that they are trained with."""
RIVALS = ("torch", "torch.compile", "jax")


def cases(quick: bool) -> list[Case]:
    """Return the steps, named by network and minibatch."""
    names = ["-".join(map(str, widths)) for widths in DENSE] + ["lenet"]
    batches = BATCHES[:2] if quick else BATCHES
    pairs = [(name, batch) for name in (names[:1] if quick else names) for batch in batches]
    return [
        Case(f"{name}/batch{batch}", "ms", given={"network": name, "batch": batch})
        for name, batch in [*pairs, *([] if quick else OTHERS)]
    ]


async def run(settings: Settings, sheet: Sheet) -> None:
    """Measure every step on both sides."""
    async with contest("step", RIVALS, settings, sheet) as (ours, rivals):
        steps = cases(settings.quick)
        if FALLBACK in rivals:
            known = tuple("0123456789")
            steps = [case for case in steps if case.name.startswith(known)]
        await compare(sheet, "step", steps, ours, rivals, settings.turns)


SUITE = Suite(
    "step",
    "one training step against the quickest of PyTorch, torch.compile and JAX, or else numpy",
    ("forward, loss, backward, update by sgd; the minibatch comes from host memory",),
    run,
)


class Ours(Looped):
    """The learner computes a gradient, and the optimizer runner updates the weights with it."""

    def __init__(self, engine: Engine, *, quick: bool) -> None:
        self._engine = engine
        self._runner = OptimizerRunner(engine, OptimizerSpec("sgd"))
        self._quick = quick

    async def prepare(self, network: str, batch: int) -> Ready:
        """Make network and minibatches."""
        model, runner, pretraining = model_of(network), self._runner, None
        data = minibatches(model, batch)
        if network == NETWORK:
            pretraining = pretraining_of(model)
            model = pretraining.model
        learner = Learner(self._engine, model, batch, pretraining=pretraining)
        weights, gradient = aligned(model.size), aligned(model.size)
        weights[:] = model.initial_weights(1)

        def step(number: int) -> float:
            loss = learner.gradient(weights, *data[number], gradient).sums["loss"]
            runner.apply([Update(weights, weights, (), gradient, 1 / batch, RATE, 1)])
            return loss / batch

        losses = [step(number) for number in range(AGREE_AFTER + 1)]
        self.loop = Loop(step, len(data), quick=self._quick)
        # A Boltzmann machine's depends on its random numbers, of which each side has its own.
        return Ready(losses[-1] if network != NETWORK else None)


SIDES = {
    "ours": on_engine(Ours),
    "torch": torch_side.step,
    "torch.compile": torch_side.compiled_step,
    "jax": jax_side.step,
    "numpy": numpy_side.step,
}
