"""The checkpoints of runs, which the driver writes into the run's directory.

Slices that the shards write to ``cluster.storage`` are handled by `paramserver.checkpoint.tables`.

- `files` defines the format on disk, and writes it atomically. Start reading there.
- `checkpointer` takes a consistent snapshot of the scheduler and the shards while the run trains.
- `snapshots` transfers the dense weights and the optimizer state from and to the shards.
- `row_transfer` does the same for sparse tables, and `row_state` writes their rows to files.
- `remote` copies a run's directory to an object store.
"""
