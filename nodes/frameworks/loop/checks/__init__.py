"""Verifies during training that a script's result does not depend on which workers compute it.

`nodes.frameworks.check` is different: it tests a script by comparing several whole runs.

- `microbatches` has the split check and the repeat check of a loop. Start reading there.
- `admission` checks that a newcomer computes what the others do.
- `gradients` checks that a gradient of unusual size does not come from a faulty device.
- `probes` computes the extra microbatches of those checks, and `comparison` has their tolerances.
- `drift` checks that the workers' states are equal, and `distance` measures how far they are not.
"""
