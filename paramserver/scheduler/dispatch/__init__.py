"""How the scheduler divides a run's examples among its workers, and tracks what is done.

These modules do no I/O. They do not decide which phase a run is in or which worker has failed; see
`paramserver.scheduler.machine` and `paramserver.scheduler.state.workers`.

    step          BSP: assigns windows of steps, and closes committed steps; start reading here
    balancing     BSP: divides a step's microbatches among workers by their speed
    microbatches  BSP: lets the number of microbatches follow the workers
    ranges        SSP and ASP: assigns ranges of an epoch's examples
    local_steps   limits the local steps of ASP and of scripts
    deltas        SSP and ASP: sizes the assignments for deltas, so that no worker holds up a barrier
    outliers      tells when a gradient is suspicious, and which device is wrong
    staleness     SSP: holds back the workers that are too far ahead
    evaluation    divides a validation or test pass into ranges
"""
