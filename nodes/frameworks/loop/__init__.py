"""The loops of a training script, in the form that does not depend on a framework.

Every worker executes the whole script, with its own model and optimizer. Only the loop over a step's
microbatches differs between the workers. When that loop ends, each of them has the whole step's
gradient and metrics, so the rest of the script runs as it would in one process.

- `run` has the base class of the objects that ``prepare`` returns. Start reading there.
- `backend` has what a framework provides, and the options of an adapter.
- `step/` divides a step into microbatches, computes them, and adds their gradients and metrics.
- `checks/` verifies that the result does not depend on which workers compute it.
- `budget` limits the time that comparisons of the workers' state take.
- `evaluation` shares the batches of a validation.
- `script` tracks where the script is in its loops, and leads a joining worker to the others.
- `position` has its loops and counters, and `phase` has what is saved for each call of ``prepare``.
- `reading` opens a loop's data at the right batch.
- `newcomer` gets a worker ready while the others train, and `catch_up` tells whether it can catch up.
- `workers` passes values between the workers, and `main_worker` passes on the main one's decisions.
- `local_steps/` lets each worker step on its own, and averages their weights meanwhile.
- `arrays` has the operations with which it computes on the model's device.
"""

from nodes.frameworks.loop.arrays import DeviceArrays
from nodes.frameworks.loop.backend import AdapterOptions, FrameworkBackend, ModelTensors
from nodes.frameworks.loop.checks.comparison import Precision
from nodes.frameworks.loop.run import Run, check_sizes
from nodes.frameworks.loop.step.batch import Batch
from nodes.frameworks.loop.step.sums import Gradients, Microbatch, SubtreeAccumulator

__all__ = [
    "AdapterOptions",
    "Batch",
    "DeviceArrays",
    "FrameworkBackend",
    "Gradients",
    "Microbatch",
    "ModelTensors",
    "Precision",
    "Run",
    "SubtreeAccumulator",
    "check_sizes",
]
