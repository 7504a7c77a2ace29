"""The state machine of a run: it turns events into instructions, without I/O.

The state machine is deterministic and never reads a clock, so replicas that handle the same events at
the same recorded times stay identical. `paramserver.scheduler.serving` does the networking. How work is
divided is in `paramserver.scheduler.dispatch`.

    kinds           selects the machine for a run's kind; start reading at `Machine.handle`
    table/          the machine of a run whose weights are in a table
    script/         the machine of a run whose workers execute a script

The two machines do not import each other. They share the other modules:

    events          the inputs: requests from peers, and the scheduler's own observations
    instructions    the outputs: replies, tasks and evictions for the service to carry out
    run             a run's workers, statistics and checkpoints, and how it ends
    handlers        joins, heartbeats, requests for checkpoints, and stops
    controls        disables and enables workers for an operator
    review          adapts the shares of a step to unequal workers
    spare_review    sets aside the workers that slow the run down, and uses them again
    spares          the model of the run's steps, and what the run must keep in use
    explanation     keeps the explanation of the run's speed up to date
    stragglers      tells the user which workers make no progress
    progress        the part of the state that a checkpoint stores
    saved           the stored form of each part of that progress
    report          builds the run's status document and the driver's directive
"""
