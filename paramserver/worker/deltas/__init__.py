"""The training loop of an SSP or ASP worker that pushes deltas.

- `trainer` is the loop: it takes local steps while it exchanges one fragment after the other.
- `exchanges` copies, pushes and rebases the fragments in the background.
- `assignments` gets examples from the scheduler, and reports those that every fragment has carried.
- `schedule` chooses the learning rate of each local step.
- `checks` holds back a delta that a faulty device may have computed.

`paramserver.client.deltas` has the arithmetic of an exchange, and the rules for the cycle and the
learning rate. `paramserver.shard.dense.deltas` has that by which the shards combine the deltas.
"""
