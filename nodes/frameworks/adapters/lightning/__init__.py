"""Trains with Lightning's ``Trainer`` on the workers of a run.

To Lightning, each worker is the only process, with one device and the script's own batches.

- `strategy` has `Strategy`, with all that its public hooks can do. Start reading there.
- `fit` draws the epochs and batches of ``Trainer.fit`` from the run's loops.
- `step` computes the batches of one exchange in microbatches.
- `logs` combines what those log. It has every use of the private names of torchmetrics.
- `hooks` imports Lightning, and finds the hooks that the script defines.
- `internals` has every use of the private names of Lightning.
"""

from nodes.frameworks.adapters.lightning.strategy import Strategy

__all__ = ["Strategy"]
