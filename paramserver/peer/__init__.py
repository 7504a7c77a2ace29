"""A peer is one process of a cluster. This package assembles it, starts it, and shuts it down.

The package contains no storage, scheduling or training logic. It connects the components that
`paramserver.shard`, `paramserver.scheduler`, `paramserver.cluster` and `paramserver.training` provide.
Start reading at `peer`.

    peer            builds the components, and starts them in order
    requests        routes each incoming request to its handler
    drain           hands the peer's slices and work to other peers before it exits
    map_exchange    keeps shards that shut down on the same cluster map, without the coordinator
    watchdog        ends a peer whose coordinator or driver is gone for good
    limits          finds the process's memory limit, and raises its limit on open files
    driver_process  runs the driver of a detached run as a child of a shard
    launch/         starts and supervises the peers of a run, locally or on a cluster manager
"""
