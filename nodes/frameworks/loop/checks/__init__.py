"""Verifies during training that a script's result does not depend on which workers compute it.

`nodes.frameworks.check` is different: it tests a script by comparing several whole runs.

- `microbatches` and `split_check` test the loop over microbatches with probes. Start reading there.
- `measurements` summarizes a probe, and `rounding` decides whether rounding explains a difference.
- `admission` checks that a newcomer computes what the others do.
- `drift` checks that the workers' states are equal, within the limits that `drift_bounds` computes.
- `budget` limits the time that all checks take.
"""
