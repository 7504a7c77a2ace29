"""Cluster coordination: membership, leader election and shared documents over a znode store.

    store/         a ZooKeeper-style store with embedded, remote and ZooKeeper backends
    layout         znode paths of a cluster
    node_data      versioned JSON encoding and validation of znode data
    watching       watch-driven refresh loops and retries
    members        group membership with ephemeral znodes
    election       leader election with increasing terms and fenced writes
    documents      JSON documents updated by compare-and-set
    records        run configurations, run outcomes and the cluster map
    removal        eviction of failed peers
    coordinator    all of the above for one peer
    connecting     connects to a cluster's coordinator

These recipes (in the sense of Apache Curator) work on every backend.
"""
