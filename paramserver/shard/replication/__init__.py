"""Chain replication of table slices, so that no acknowledged update is lost when a shard fails.

The state machine of a chain is in `paramserver.cluster.chain`. The leader changes the chains
(`paramserver.cluster.leader`), and the scheduler replicates its own state
(`paramserver.scheduler.replicated`). Read `docs/concepts/replication.md` first, and then
`replicator`.

    replicator         sends batches to successors, receives batches, and reports to the leader
    replicated_table   one table's replicas on this peer: commits, read leases and incoming batches
    slice_replica      one replica of one slice, and the promotion of a backup
    batching           builds the outgoing batches
    rows               the rows of sparse tables in a batch
    replay             the replay and verification of a BSP step or of compressed deltas on a backup
    messages           the messages between replicas, and the reports to the leader
"""
