"""Decides when the durable tables of the client library are checkpointed and restored.

- `checkpointer` runs on the primary of a table's first slice, and takes its checkpoints. Start there.
- `restorer` runs on the leader, and decides when a table is restored.
- `catalog` finds the tables in ``cluster.storage``, and rolls a damaged one back for its operator.
"""
