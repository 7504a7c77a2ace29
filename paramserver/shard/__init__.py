"""The shard, which stores slices of tables, updates and replicates them, and serves pulls and pushes.

A shard does not decide which slices it holds (`paramserver.cluster` does), assign work to workers
(`paramserver.scheduler`), or write files (`paramserver.checkpoint`). Start reading at `service`,
which handles pulls and pushes, and then read `slice`.

    service, messages   the request handlers, and the requests and replies that they exchange
    replies             the conditions that replies wait for, and the building of replies
    store, table        the shard's tables, and the interface of work on a table
    slice               one slice's versions of the weights, and its optimizer state
    applier, jobs       the queue that runs work in order, and the arithmetic that it runs
    dedup               the detection of retried pushes, and the fencing of evicted workers
    snapshots, pinning  the state for a checkpoint: copied for a driver, or pinned for the storage
    memory              the allocation and reuse of arrays
    dense/              updates of dense weights: BSP steps, and SSP and ASP pushes
    rows/               sparse tables
    rounds/             the outer step of DiLoCo
    vectors/            the vectors of solvers such as L-BFGS
    compression/        compressed pushes and pulls
    replication/        the replication of slices to their backups
"""
