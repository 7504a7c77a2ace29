"""The PyTorch adapter, which implements `paramserver.torch`.

This package connects a script's model, optimizer and data loader to the run, and rejects loops that a
run could not reproduce. The part that does not depend on the framework is in `nodes.frameworks.worker`.

- `run` has `prepare` and `TorchRun`, which the script calls. Start reading there.
- `model` classifies the model's tensors. `parameters` and `buffers` move them to and from the table.
- `optimizer` translates the optimizer for the shards, and `schedule` drives its scheduler.
- `local` runs the script's own optimizer for the local steps of DiLoCo.
- `loading` loads the assigned batches with the settings of the script's ``DataLoader``.
- `embedding` has the modules whose rows are on the shards. `row_sources` and `sparse_tables` supply
  those rows and collect their gradients.
- `hooks`, `switches` and `surroundings` detect code whose result would depend on the number of workers.
- `model_file` loads a trained model from its file.
"""

from paramserver.base import import_optional

import_optional("torch", "paramserver.torch", "torch")
