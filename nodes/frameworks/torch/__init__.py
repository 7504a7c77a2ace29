"""The PyTorch adapter, which implements `paramserver.torch`.

The part that does not depend on the framework is in `nodes.frameworks.loop`.

- `run` has `prepare` and `TorchRun`, which the script calls. Start reading there.
- `backend` gives the run access to the script's models and optimizers, and `scalers` to its loss scale.
- `gradients` turns the microbatches' gradients into the step's.
- `transfers` moves gradients between a device and the host.
- `arrays` computes the exchanges of local steps, and `learning_rates` lengthens Adam's steps in them.
- `buffers/` combines the changes that the microbatches make to a model's buffers.
- `loading` loads this worker's microbatches with the settings of the script's ``DataLoader``.
- `state/` converts tensors, modules and optimizers for the state file.
- `devices` translates between the workers' devices, and has their random generators.
- `noise` and `precision` control the random numbers and the rounding in the probes of a check.
- `sparse/` has the embedding modules, whose rows are on the shards.
- `model_file` loads a trained model from its file.
- `self_test` is the script with which ``paramserver doctor --report`` tests a device.
- `internals` has every use of PyTorch's private names.
"""

from paramserver.base import import_optional

import_optional("torch", "paramserver.torch", "torch")
