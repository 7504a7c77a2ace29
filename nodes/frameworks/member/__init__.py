"""The worker of a script: one of several members that execute the same code and add their gradients.

- `interface` has the values that a member exchanges with its script, and the `StateStore`.
- `role` joins a run from a peer. Start reading there.
- `joining` fetches a worker's previews and its first state, and offers previews to later workers.
- `member` decides at a boundary whether the script waits, saves its state, goes on or exits.
- `sequence` has its adopted plan and its collectives, `saving` its states, and `reports` its progress.
- `session` follows the scheduler's plans and reports to it, and owns the member's tasks.
- `join_status` decides what becomes of a worker that fails after it has joined.
- `main_role` and `skipped` find the steps whose work was lost with a main worker.
- `layout` divides a collective into chunks, and its parts among the workers.
- `collective` sends one collective's arrays to the shards, and receives their totals.
- `background` is a collective that goes on while the script trains.
- `totals` stores those totals, and limits the chunks that are in flight.
- `rows` reads and updates the run's sparse tables.
- `costs` measures the time that a step takes besides its microbatches.

The protocol is described in docs/concepts/scripts.md.
"""
