"""The worker of a script: one of several replicas that execute the same code and add their gradients.

- `interface` has the values that a replica exchanges with its script, and the `StateStore`.
- `role` joins a run from a peer. Start reading there.
- `replica` follows the scheduler's plans, from boundary to boundary.
- `collective` sends one collective's arrays to the shards, and receives their totals.

The protocol is described in docs/concepts/scripts.md.
"""
