"""The scheduler's network service, which runs on the primary of a run's chain.

The service turns requests into events and carries out the instructions that the state machine returns.
It makes no scheduling decisions; those are in `paramserver.scheduler.machine`.

    service      the request handlers and the timer; start reading here
    long_poll    holds a worker's request open until the run has a task or a permit for it
    evictions    makes every primary reject an evicted worker's pushes
    placement    tells the leader the run's spare hosts
    probes       checks that the shards are alive before a worker is evicted for not reaching them
"""
