"""What a worker that trains with deltas does, whether it is a run's, a script's or a client's.

Start reading at `exchange`.

    exchange   exchanges a worker's deltas for the other workers' progress, fragment by fragment
    cycles     the rule for the length of a cycle, and for its fragments
    spacing    starts an asynchronous worker's exchanges by that rule
    drift      chooses the factor on a worker's learning rate
    stream     runs the exchanges beside a user's training loop
    arrays     reads and overwrites that loop's arrays
"""
