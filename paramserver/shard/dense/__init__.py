"""Updates of a table's dense weights: the steps of BSP, and the pushes of SSP and ASP.

These modules plan updates and publish their results. `paramserver.shard.jobs` does the arithmetic,
and `paramserver.shard.handlers` handles the requests. Start reading at `steps` for BSP, or at `pushes`
for SSP and ASP.

    steps        accepts the partial sums of a BSP step, and applies the step
    sums         holds the staged and the pushed sums, and adds them in a fixed order
    payloads     turns a step's total into new weights, rows or a solver's gradient
    transaction  applies several BSP steps at once for a peer that trains alone
    pushes       applies an SSP or ASP push exactly once
    deltas       the rule by which asynchronous workers combine their deltas
    versions     writes the versions that a client publishes
    ranges       the ranges of a push or pull of some tensors, and the updates that the others miss
    update_ops   turns a gradient into optimizer operations, for all consistency models
"""
