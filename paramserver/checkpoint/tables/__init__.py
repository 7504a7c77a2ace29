"""Checkpoints that the shards write directly to ``cluster.storage``.

Durable tables use all of this package. Runs use it only for their slices, and their driver commits the
checkpoint (`paramserver.checkpoint.runs`). `docs/concepts/durability.md` describes the protocol.

- `log` commits a table's checkpoints and fences earlier writers. Start reading there.
- `files` encodes manifests and slices, and `runs` names the slices of runs.
- `checkpointer` decides when a table is checkpointed, and sends the requests in `primaries`.
- `writer` and `loader` serve those requests and restores on each primary, with the help of `transfer`.
- `restorer` runs on the leader, and decides when a table is restored.
- `service` assembles a shard's components, and `calls` runs their blocking calls on threads.
"""
