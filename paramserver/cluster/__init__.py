"""Which peers form the cluster, which peer holds what, and what happens when a peer fails.

The cluster map assigns every slice and every scheduler to a chain of peers. An elected leader changes
the map, and all other peers follow it. This package stores no weights (see `paramserver.shard`) and
assigns no examples (see `paramserver.scheduler`). The election is in `paramserver.coordination`.

    map                 the cluster map; start reading here
    map_entries         its members, chains, tables and runs
    map_pages           how a map with many tables is serialized
    layouts             the names and shapes of tables' arrays, which are kept outside the map
    map_view            a process's cached map, and how a client refreshes it
    history             the cluster's ID, which maps descend from which, and how diverged maps merge
    stored_map          compares the coordinator's map with the cached one
    leader/             decides how the map changes: placement, failover, rebalancing, admission
    failure_detector    finds dead and unresponsive peers before their sessions expire
    chain               the chain replication protocol, for slices and schedulers alike
    sender              the loop that sends a chain's batches to the next replica
    joining             the checks that a peer makes before it registers as a member
    run_specs           parses the configurations of submitted runs
    messages            the requests that any peer serves
"""

from typing import TYPE_CHECKING

from paramserver.base.exports import lazy_exports

if TYPE_CHECKING:
    from paramserver.cluster.chain import (
        READ_LEASE_DURATION,
        CatchUpStatus,
        ChangeBatch,
        Position,
        Replica,
        ReplicaRole,
    )
    from paramserver.cluster.failure_detector import FailureDetector, has_exited, is_gone
    from paramserver.cluster.history import initial_map, last_change
    from paramserver.cluster.joining import (
        WILDCARDS,
        advertised_host,
        coordinator_hosts,
        find_default_storage,
        register,
        verify_membership,
    )
    from paramserver.cluster.layouts import SplitSpec, digest_of, join_spec, split_spec
    from paramserver.cluster.leader.admission import MAX_QUEUED_RUNS, STAGED_COPIES, table_bytes
    from paramserver.cluster.leader.durable import (
        RESTORE_PENDING,
        absent_chains,
        restore_tables,
        storage_conflicts,
        storage_shards,
        tables_to_restore,
        with_checkpoints,
        with_stored_id,
    )
    from paramserver.cluster.leader.placement import BACKUP_FANOUT, MAX_STRIPES
    from paramserver.cluster.leader.recovery_timer import MAX_POLL_GAP
    from paramserver.cluster.leader.service import Leader
    from paramserver.cluster.leader.view import LeaderView, is_registered
    from paramserver.cluster.map import (
        ClusterMap,
        changed_tables,
        parse_map,
        position_in,
        positions_of,
        read_map,
        removed_members,
    )
    from paramserver.cluster.map_entries import STARVED, Chain, RunEntry, TableEntry, TableStorage
    from paramserver.cluster.map_view import (
        CLIENT_CLOSED_MESSAGE,
        LocalMap,
        MapPoller,
        MapSource,
        MapView,
        RemoteMap,
        fetch_layout,
    )
    from paramserver.cluster.run_specs import read_spec
    from paramserver.cluster.sender import LinkMonitor, ReplicationLink, ReplicationSender
    from paramserver.cluster.stored_map import StoredMap
else:
    __getattr__ = lazy_exports(__name__)
