"""The loops of a training script, in the form that does not depend on a framework.

Every worker executes the whole script, with its own model and optimizer. Only the loop over a step's
microbatches differs between the workers. When that loop ends, each of them has the whole step's
gradient and metrics, so the rest of the script runs as it would in one process.

- `run` has `Run`, the base class of the objects that ``prepare`` returns. Start reading there.
- `backend` has what a framework provides, and the options of an adapter.
- `context` tracks where the script is within a step, and `phase` has the saved state of a `Run`.
- `splitting` divides a step into microbatches that fit in memory.
- `evaluation` shares the batches of a validation.
- `batch` has the loop over a step's microbatches, and `sums` adds their gradients and metrics.
- `scaling` makes the workers agree on a loss scale.
- `metrics` collects what the script logs for a step or a validation.
- `body` executes that loop's body, also as a probe, whose result `measurements` summarizes.
- `checks` and `split_check` verify with probes that a step does not depend on the workers.
- `rounding` decides whether rounding explains a difference between probes.
- `budget` limits the time that all checks take.
- `script` tracks where the script is in its loops, and leads a joining worker to the others.
- `position` has its loops and counters, and `reading` opens a loop's data at the right batch.
- `newcomer` gets a worker ready while the others train, and `pace` tells whether it can catch up.
- `workers` passes values between the workers, and `main_worker` passes on the main one's decisions.
- `admission` checks that a newcomer computes what the others do, and `drift` that their state is equal.
- `drift_bounds` decides whether rounding explains a difference in that state.
- `rounds` has DiLoCo, in which the workers take local steps, and average their changes in rounds.
"""

from nodes.frameworks.loop.backend import AdapterOptions, Backend, ModelTensors
from nodes.frameworks.loop.batch import Batch
from nodes.frameworks.loop.measurements import ROUNDING
from nodes.frameworks.loop.run import Run, check_sizes
from nodes.frameworks.loop.sums import Gradients, Microbatch, SubtreeSum

__all__ = [
    "ROUNDING",
    "AdapterOptions",
    "Backend",
    "Batch",
    "Gradients",
    "Microbatch",
    "ModelTensors",
    "Run",
    "SubtreeSum",
    "check_sizes",
]
