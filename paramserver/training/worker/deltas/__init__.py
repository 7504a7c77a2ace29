"""The training loop of an SSP or ASP worker that pushes deltas.

- `trainer` is the loop: it takes local steps while it exchanges one fragment after the other.
- `exchanges` copies, pushes, pulls and rebases the fragments in the background.
- `spacing` decides how many fragments there are, and after how many steps the next exchange starts.
- `assignments` gets examples from the scheduler, and reports those that every fragment has carried.
- `schedule` chooses the learning rate of each local step.
- `checks` holds back a delta that a faulty device may have computed.

`paramserver.client.exchange` has the arithmetic of an exchange, `paramserver.client.drift` the rule for
the learning rate, and `paramserver.shard.dense.deltas` that by which the shards combine the deltas.
"""
