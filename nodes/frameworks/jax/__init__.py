"""The JAX adapter, which implements `paramserver.jax`.

This package connects a script's pytrees and datasets to the run's table and microbatches. The part of
the loop that does not depend on the framework is in `nodes.frameworks.worker`.

- `run` has `prepare` and `JaxRun`, which the script calls. Start reading there.
- `trees` copies the leaves of the parameters and of the state to and from the table.
- `datasets` loads batches from arrays or from a map-style dataset.
- `local` runs the script's optimizer for the local steps of DiLoCo.
"""

from paramserver.base import import_optional

jax = import_optional("jax", "paramserver.jax", "jax")
