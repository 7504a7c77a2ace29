"""The request handlers of a shard, which `paramserver.shard.service.Shard` combines.

They find the slices, queue the work and wait for it. The rules of each kind of update are in the
neighboring packages. Start reading at `base`, and then read `steps`.

    base       what all handlers share: finding slices, parsing bodies, and waiting before a reply
    pulls      pulls of weights and of rows
    steps      the partial sums of BSP steps
    pushes     SSP and ASP pushes
    versions   the writers and readers of versioned tables
    control    initialization, solver vectors and evictions
"""
