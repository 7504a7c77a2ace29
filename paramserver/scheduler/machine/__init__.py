"""The state machine of a run: it turns events into instructions, without I/O.

The state machine is deterministic and never reads a clock, so replicas that handle the same events at
the same recorded times stay identical. `paramserver.scheduler.serving` does the networking. How work is
divided is in `paramserver.scheduler.dispatch`.

    events          the inputs: requests from peers, and the scheduler's own observations
    instructions    the outputs: replies, tasks and evictions for the service to carry out
    handlers        applies one event to a run; start reading at `handle`
    run             the whole state of a run, and the transitions between its phases
    assignment      chooses a worker's next task, and takes tasks away from stragglers
    controls        an operator's changes: batch size, learning rate, disabled workers
    review          adapts the microbatches to unequal workers, and says why a run is slow
    scripts         the reports and evictions of workers that execute a script
    succession      chooses a script's main worker, and its successor
    progress        the part of the state that a checkpoint stores
    saved           the stored form of each part of that progress
    report          builds the run's status document and the driver's directive
"""
