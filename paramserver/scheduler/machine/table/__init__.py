"""The state machine of a run whose weights are in a table on the shards.

Start reading at `paramserver.scheduler.machine.table.handlers.dispatch`.

    handlers        applies one event to a run
    run             the state, and the transitions between its phases
    assignment      chooses a worker's next task, and takes tasks away from stragglers
    deltas          plans the work of SSP and ASP workers that push deltas
    devices         compares the workers' known answers, and quarantines faulty devices
    controls        an operator's changes: batch size, learning rate, disabled workers
    review          adapts the microbatches to unequal workers, and says why a run is slow
    saved           what a checkpoint stores
"""
