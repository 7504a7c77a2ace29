"""Membership, leader election and shared documents, built on a ZooKeeper-style store.

These protocols work with every backend of the store. They only elect the leader; what the leader
decides is in `paramserver.cluster.leader`.

    coordinator    combines the modules below for one peer; start reading here
    connecting     opens a session with a cluster's store
    members        registers this peer, and keeps a list of all peers
    member_info    what a peer tells the cluster about itself
    election       elects the leader, and fences the writes of a deposed leader
    removal        lets the leader delete the znodes of a peer that it believes dead
    records        reads and writes run configurations, outcomes, the map and the health report
    documents      JSON documents that are updated by compare-and-set
    watching       refreshes cached data when a watch fires, and retries after disconnections
    layout         the paths of a cluster's znodes
    node_data      encodes and validates the data in a znode
    store/         the store itself, with embedded, remote and ZooKeeper backends
"""

from typing import TYPE_CHECKING

from paramserver.base.exports import lazy_exports

if TYPE_CHECKING:
    from paramserver.coordination.connecting import connect_observer, open_store
    from paramserver.coordination.coordinator import Coordinator
    from paramserver.coordination.documents import ABSENT, Document
    from paramserver.coordination.election import Term
    from paramserver.coordination.layout import is_name
    from paramserver.coordination.member_info import MAX_UNREACHABLE, Member, MemberInfo
    from paramserver.coordination.members import Members
    from paramserver.coordination.records import Records
    from paramserver.coordination.store.embedded import EmbeddedStore
    from paramserver.coordination.store.interface import MAX_ZNODE_BYTES
    from paramserver.coordination.store.reconnect import use_private_jitter
    from paramserver.coordination.store.session import CoordinationStore
else:
    __getattr__ = lazy_exports(__name__)
