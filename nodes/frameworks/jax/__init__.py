"""The JAX adapter, which implements `paramserver.jax`.

The part of the loop that does not depend on the framework is in `nodes.frameworks.loop`. This package
imports neither optax nor Flax: their objects are pytrees, and it knows Flax NNX's by their methods.

- `run` has `prepare` and `JaxRun`, which the script calls. Start reading there.
- `backend` gives the run access to the script's models and optimizers.
- `gradients` adds up the gradients of a step's microbatches.
- `arrays` computes the exchanges of local steps.
- `variables` combines what the microbatches do to batch statistics, metrics and random streams.
- `statistics` lets batch statistics travel as a sum.
- `noise` turns off random numbers and batch statistics in the probes of a check.
- `state` converts arrays and pytrees for joining workers and checkpoints.
"""

from paramserver.base import import_optional

import_optional("jax", "paramserver.jax", "jax")
