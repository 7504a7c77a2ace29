"""A peer is one process of a cluster. This package assembles it, starts it, and shuts it down.

The package contains no storage, scheduling or training logic. It connects the components that
`paramserver.shard`, `paramserver.scheduler`, `paramserver.cluster` and `paramserver.training` provide.
Start reading at `peer`.

    peer            builds the components, and starts them in order
    requests        routes each incoming request to its handler
    authorization   decides which requests the holder of a credential may send
    drain           hands the peer's slices and work to other peers before it exits
    map_exchange    keeps shards that shut down on the same cluster map, without the coordinator
    broken_links    reports the shards that this peer cannot reach, and gets maps past a broken link
    neighbors       finds the members to which a driver may forward connections
    watchdog        ends a peer whose coordinator or driver is gone for good
    limits          finds the process's memory limit, and raises its limit on open files
"""

from typing import TYPE_CHECKING

from paramserver.base.exports import lazy_exports

if TYPE_CHECKING:
    from paramserver.peer.limits import raise_open_file_limit
    from paramserver.peer.peer import Peer
    from paramserver.peer.watchdog import watch_coordinator, watch_driver
else:
    __getattr__ = lazy_exports(__name__)
