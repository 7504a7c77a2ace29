"""Saves the state of tables and runs, and restores it.

This package does not decide when a run is checkpointed (`paramserver.training.driver.saver`), and does
not keep old versions of slices in memory (`paramserver.shard`).

- `runs` has the checkpoints that a driver writes into a run's directory. Start with `runs.files`.
- `tables` has the checkpoints that shards write to ``cluster.storage``. Start with `tables.log`.
- `storage` gives access to shared folders and object stores.
- `tensors` reads and writes safetensors files.
- `rows` and `row_checksums` store sparse tables in a model file.
- `messages` defines the requests with which shards write and load slices.
"""
