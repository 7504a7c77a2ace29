"""Computes one step of a script from its microbatches.

- `batch` has the loop over a step's microbatches. Start reading there.
- `microbatch_loop` has that loop's stages, and `records` what its microbatches report.
- `kind` has what else differs between the kinds of step.
- `synchronous` has the synchronous kind of both; `nodes.frameworks.loop.local_steps` has the other.
- `body` executes that loop's body, either for the step or as a probe.
- `context` tracks where the script is within a step.
- `splitting` divides a step into microbatches that fit in memory.
- `counts` counts the tokens of a step, for an adapter whose loss is divided by them.
- `sums` adds their gradients and metrics, and `metrics` collects what the script logs.
- `scaling` makes the workers agree on a loss scale.
"""
