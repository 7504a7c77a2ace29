"""A worker that executes the user's script: its process, its peer and its training loop.

The script keeps the main thread, and the peer runs in a background thread. Nothing here depends on a
framework: `nodes.frameworks.torch` and `nodes.frameworks.jax` add that part. Pulling weights and
pushing gradients is the job of `paramserver.training.worker`.

- `loop` has `ScriptRun`, the base class of the adapters, which yields batches. Start reading there.
- `compute` hands each call of the peer to the script's thread, and explains that hand-over.
- `process` executes the script and handles signals, forks and the exit.
- `peer` runs the peer, `link` talks to the driver, and `membership` finds the cluster.
- `standalone` starts a driver for a script that was started with plain ``python``.
- `sampling` chooses each microbatch's examples and seeds.
- `probes` detects workers whose data differ, and `repetition` detects a loop with state of its own.
- `output` records what the script prints.
"""
