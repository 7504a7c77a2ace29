"""Sparse tables on a shard: the storage, versions and optimizers of rows with 64-bit keys.

The keys, blocks and settings that clients share with shards are in `paramserver.config.spec.rows`,
and the replication of rows is in `paramserver.shard.replication.rows`. Start reading at `partition`.

A *record* is a row's weights followed by its optimizer state. A *store* holds the records of one
sparse table, or its admission counters. A *partition* holds all stores of one slice.

    partition         one slice's rows, with undo and redo logs and pinned snapshots
    store, index      the records in memory, and the hash index that finds them by key
    update            reads and updates the rows of several slices at once
    optimizers        the arithmetic of the sparse optimizers
    requests          validates the rows in pulls and pushes, and answers pulls
    changes           the keys that have changed since a checkpoint
    scan              reads pinned rows in key order
    local             all rows in one process, for a script without a cluster
"""
