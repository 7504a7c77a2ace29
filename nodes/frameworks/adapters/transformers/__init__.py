"""Trains with Hugging Face's ``Trainer``, or a subclass of it, on the workers of a run.

The trainer keeps its own loop, and every worker executes it. `prepare` changes what that loop is given.

- `trainer` has `prepare`, and overrides the trainer's public methods. Start reading there.
- `training` follows the trainer's loop through its events, and draws its steps from the run.
- `step` computes this worker's microbatches, and weights their losses.
- `evaluation` shares the batches of an evaluation among the workers.
- `ranks` answers the questions whether this process is the main one.
- `internals` has every use of the private names of transformers and TRL.
"""

from nodes.frameworks.adapters.transformers.trainer import prepare

__all__ = ["prepare"]
