"""Membership, leader election and shared documents, built on a ZooKeeper-style store.

These protocols work with every backend of the store. They only elect the leader; what the leader
decides is in `paramserver.cluster.leader`.

    coordinator    combines the modules below for one peer; start reading here
    connecting     opens a session with a cluster's store
    members        registers this peer, and keeps a list of all peers
    election       elects the leader, and fences the writes of a deposed leader
    removal        lets the leader delete the znodes of a peer that it believes dead
    records        reads and writes run configurations, outcomes, the map and the health report
    documents      JSON documents that are updated by compare-and-set
    watching       refreshes cached data when a watch fires, and retries after disconnections
    layout         the paths of a cluster's znodes
    node_data      encodes and validates the data in a znode
    store/         the store itself, with embedded, remote and ZooKeeper backends
"""
