"""The leader: the one elected peer that changes the cluster map, and starts and ends runs.

Only `service` and `roll_call` do I/O. The other modules decide from a `LeaderView` what the next map
should be. The election is in `paramserver.coordination`, and failure detection is in
`paramserver.cluster.failure_detector`.

    service           reads the cluster's state and writes the decisions; start reading here
    view              the state on which the decisions are based
    decisions         chooses the next change, ends runs, and adds and drops tables
    failover          removes failed replicas from chains, and adds replacements
    reducers          chooses the shards that add up a script's gradients
    spares            decides which spare hosts of a run give up their replicas
    partitions        chooses the shards to do without while a link is broken
    admission         decides which queued runs start, and which shards a table avoids
    allocation        divides workers fairly among runs
    placement         chooses the chains of a new table
    balance           finds the next move that spreads a table more evenly
    moves             decides when such a move starts
    durable           creates and restores tables that have checkpoints in storage
    roll_call         waits until the replicas have confirmed a map that was recovered from a peer
    recovery_timer    tracks how long a run has been waiting for a missing peer
"""
