"""The client library, which pulls weights from the tables of a cluster and pushes gradients to them.

A client stores no table (`paramserver.shard` does) and runs no training loop (`paramserver.training`
does, using this package). Start reading at `connect`, and then read `table` and `routing`.

    connect           connects to a cluster, and creates, opens and drops tables
    table, sparse     the handles to a dense table and to a sparse table
    sync              blocking versions of the client and of the handles
    vectors           linear algebra on the shards, for solvers
    values, results   the conversion of a user's arrays, and the results of pulls and pushes
    routing, retry    send a request to the slices' primaries, and retry it after a failure
    steps             pushes the partial sums of a BSP step, and waits for the step
    rows              pulls rows, and lays out the rows of a push
    checkpoints       requests a table's checkpoint, and waits for a restore
    operator          administrative requests, such as stopping a run or draining a peer
    run_config        reads a run's configuration from the coordinator
"""
