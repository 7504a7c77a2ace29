"""Which peers form the cluster, which peer holds what, and what happens when a peer fails.

The cluster map assigns every slice and every scheduler to a chain of peers. An elected leader changes
the map, and all other peers follow it. This package stores no weights (see `paramserver.shard`) and
assigns no examples (see `paramserver.scheduler`).

    map                 the cluster map; start reading here
    map_view            a process's cached map, and how a client refreshes it
    stored_map          compares the coordinator's map with the cached one
    coordination/       membership, leader election and records in ZooKeeper or the embedded store
    leader/             decides how the map changes: placement, failover, rebalancing, admission
    failure_detector    finds dead and unresponsive peers before their sessions expire
    chain               the chain replication protocol, for slices and schedulers alike
    sender              the loop that sends a chain's batches to the next replica
    joining             the checks that a peer makes before it registers as a member
    run_specs           parses the configurations of submitted runs
    messages            the requests that any peer serves
"""
