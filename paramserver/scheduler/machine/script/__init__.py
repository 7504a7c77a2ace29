"""The state machine of a run whose workers execute a script.

Start reading at `paramserver.scheduler.machine.script.handlers.dispatch`.

    handlers        applies one event to a run
    run             the state
    membership      the workers' reports, their admission and their eviction
    succession      chooses the main worker, and replaces a lost one
    switching       takes spares out of the plan, and moves the main role off them
    review          adapts the microbatches to unequal workers
    idle            with local steps, sets aside the workers that have no share
    saved           what a checkpoint stores
"""
