"""The PyTorch adapter, which implements `paramserver.torch`.

The part that does not depend on the framework is in `nodes.frameworks.loop`.

- `run` has `prepare` and `TorchRun`, which the script calls. Start reading there.
- `backend` gives the run access to the script's models and optimizers.
- `gradients` turns the microbatches' gradients into the step's, and `buffers` combines their buffers.
- `statistics` combines the running statistics of normalization layers.
- `transfers` moves gradients between a device and the host.
- `buffer_watch` notices the changes to one buffer, and tells a cache from a counter.
- `loading` loads this worker's microbatches with the settings of the script's ``DataLoader``.
- `state` converts tensors, modules and optimizers for the state file. `tensors` takes subclasses
  apart for it, and `frozen` and `spent_gradients` find what it can leave out.
- `devices` translates between the workers' devices, and has their random generators.
- `embedding` has the modules whose rows are on the shards. `row_sources` and `sparse_tables` supply
  those rows and collect their gradients.
- `model_file` loads a trained model from its file.
- `internals` has every use of PyTorch's private names.
"""

from paramserver.base import import_optional

import_optional("torch", "paramserver.torch", "torch")
