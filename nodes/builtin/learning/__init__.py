"""The worker side of the built-in models: gradients, local steps and evaluation on a device.

This package implements the `Backend` and `Compute` interfaces of `paramserver.training.task`. It does
not talk to the cluster. `paramserver.worker` gets assignments, pulls weights and pushes
deltas or gradients, and calls this code in between. The layers are in
`nodes.builtin.models`.

- `backend` opens the device, and builds a run's model and dataset on it. Before a GPU gets a model,
  `smoke_test` checks and times one step of it there.
- `compute` gathers the examples of each minibatch. Start reading there, and then at `learner`.
  `sparse_compute` extends it to models with sparse tables, and `base_rate` initializes their bias.
- `read_ahead` gathers the next examples while the device computes.
- `learner` records and replays the kernel launches of a training step.
- `host_vectors` moves weights and gradients between host and device, and `accumulation` lets a GPU add
  up microbatches first.
- `targets` and `class_weights` compute the loss, and `local_optimizer` applies local steps.
- `options` has the small value types that configure a step.
"""
