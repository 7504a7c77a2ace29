"""Scaling with real compute: `paramserver train` with its default peers and with two, against one."""

from __future__ import annotations

from pathlib import Path
from tempfile import TemporaryDirectory

from nodes.builtin.recipe.loading import load_recipe
from scripts.benchmarks.harness.comparison import Pairing, compare_pairings
from scripts.benchmarks.harness.reporter import Reporter
from scripts.benchmarks.harness.results import Case
from scripts.benchmarks.harness.suite import Settings
from scripts.benchmarks.suites.jobs import Job, prepare_jobs
from scripts.benchmarks.suites.steady_run import PERIODS, SteadyRun

ROUNDS = 3
ONE_CORE = "1 core"
ONE_PEER = "--peers 1"

MNIST_DEFAULT = Case("default/mnist", "examples/s", 1.0, target=0.97)
MNIST_TWO = Case("two-peers/mnist", "examples/s", 1.0)
LENET_DEFAULT = Case("default/lenet", "examples/s", 1.0, target=0.97)
TRANSFORMER_DEFAULT = Case("default/transformer", "examples/s", 1.0, target=0.97)
TRANSFORMER_TWO = Case("two-peers/transformer", "examples/s", 1.0)
LSTM_DEFAULT = Case("default/lstm", "examples/s", 1.0, target=0.97)
LSTM_TWO = Case("two-peers/lstm", "examples/s", 1.0)
MNIST_STRONG = Case("global-batch/mnist", "examples/s", 1.0, target=1.35)
LENET_STRONG = Case("global-batch/lenet", "examples/s", 1.0, target=1.35)
LENET_WEAK = Case("worker-batch/lenet", "examples/s", 1.0, target=1.7)
TRANSFORMER_WEAK = Case("worker-batch/transformer", "examples/s", 1.0, target=1.7)
CASES = (
    *(MNIST_DEFAULT, MNIST_TWO, MNIST_STRONG),
    *(LENET_DEFAULT, LENET_STRONG, LENET_WEAK),
    *(TRANSFORMER_DEFAULT, TRANSFORMER_TWO, TRANSFORMER_WEAK),
    *(LSTM_DEFAULT, LSTM_TWO),
)


async def run(settings: Settings, reporter: Reporter) -> None:
    """Measure two peers on two cores against one peer."""
    cases = CASES[:1] if settings.quick else CASES
    if not any(map(reporter.selects, cases)):
        return
    if len(settings.cores) < 2:
        reporter.note("real compute is skipped: it needs two cores")
        return
    reporter.note("default: the recipe as it is, vs. --peers 1 on the same two cores")
    reporter.note("two-peers: the same with --peers 2")
    reporter.note("global-batch: two peers on two cores split the recipe's batch, vs. one on one")
    reporter.note("worker-batch: the same, but each peer computes a whole batch of the recipe")
    reporter.note(f"these runs are {PERIODS.under(settings)}")
    with TemporaryDirectory(prefix="bench-") as name:
        directory = Path(name)
        mnist, lenet, transformer = prepare_jobs(directory, settings, reporter)

        def on_cores(count: int, job: Job) -> SteadyRun:
            return SteadyRun(settings, settings.cores[:count], job)

        # The recipe's rate diverges at twice its batch size. The rate does not affect the speed.
        lenet = lenet.with_keys({"train.learning_rate": 0.01})

        def default(case: Case, job: Job) -> Pairing:
            return Pairing(case, on_cores(2, job), ONE_PEER, on_cores(2, _with_peers(1, job)))

        def two_peers(job: Job) -> SteadyRun:
            return on_cores(2, _with_peers(2, job))

        def one_core(job: Job) -> SteadyRun:
            return on_cores(1, _unsplit(job))

        mnist_one = on_cores(2, _with_peers(1, mnist))
        mnist_two = two_peers(mnist)
        lenet_alone = one_core(lenet)
        transformer_one = on_cores(2, _with_peers(1, transformer))
        lstm = Job("charlm-lstm", transformer.overrides)
        groups = (
            (
                Pairing(MNIST_DEFAULT, on_cores(2, mnist), ONE_PEER, mnist_one),
                Pairing(MNIST_TWO, mnist_two, ONE_PEER, mnist_one),
                Pairing(MNIST_STRONG, mnist_two, ONE_CORE, one_core(mnist)),
            ),
            (
                default(LENET_DEFAULT, lenet),
                Pairing(LENET_STRONG, two_peers(lenet), ONE_CORE, lenet_alone),
                Pairing(LENET_WEAK, two_peers(_double_batch(lenet)), ONE_CORE, lenet_alone),
            ),
            (
                Pairing(TRANSFORMER_DEFAULT, on_cores(2, transformer), ONE_PEER, transformer_one),
                Pairing(TRANSFORMER_TWO, two_peers(transformer), ONE_PEER, transformer_one),
                Pairing(
                    TRANSFORMER_WEAK,
                    two_peers(_double_batch(transformer)),
                    ONE_CORE,
                    one_core(transformer),
                ),
            ),
            (
                Pairing(LSTM_DEFAULT, on_cores(2, lstm), ONE_PEER, on_cores(2, _unsplit(lstm))),
                Pairing(LSTM_TWO, two_peers(lstm), ONE_PEER, on_cores(2, _with_peers(1, lstm))),
            ),
        )
        for group in groups:
            pairings = [pairing for pairing in group if pairing.case in cases]
            await compare_pairings(
                reporter, "scaling", pairings, settings.rounds_or(ROUNDS, quick=1)
            )


def _with_peers(count: int, job: Job) -> Job:
    return job.with_keys({"cluster.peers": count})


def _unsplit(job: Job) -> Job:
    """Return the job on one peer, which is fastest with one microbatch."""
    return _with_peers(1, job).with_keys({"train.microbatches": 1})


def _double_batch(job: Job) -> Job:
    batch_size = load_recipe(job.recipe).config.train.batch_size
    return job.with_keys({"train.batch_size": 2 * batch_size})
