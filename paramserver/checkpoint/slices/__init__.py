"""Moves the slices of tables and of runs between their primaries and a checkpoint's files.

This package neither decides when a checkpoint is taken nor commits it. The leading shard of a durable
table does that (`paramserver.checkpoint.tables`), or the driver of a run
(`paramserver.checkpoint.runs`).

- `primaries` sends the requests that pin and write slices. Start reading there.
- `writer` and `loader` serve those requests, and restores, on each primary.
- `files` encodes a slice as files, and decodes it.
- `relay` passes the files through a run's driver, if a shard cannot reach the directory itself.
"""
