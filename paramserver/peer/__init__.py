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
    driver_process  runs the driver of a detached run as a child of a shard or of a daemon
    daemon/         keeps a run over SSH going on its hosts, and moves its driver if a host is lost
    launch/         starts and supervises the peers of a run, locally or on a cluster manager
"""

from typing import TYPE_CHECKING

from paramserver.base.exports import lazy_exports

if TYPE_CHECKING:
    from paramserver.peer.daemon.failover import Failover, Membership
    from paramserver.peer.daemon.job import TUNNEL_TIMEOUT, DaemonSettings, DriverSpec, Relays
    from paramserver.peer.daemon.launcher import DaemonLauncher
    from paramserver.peer.daemon.login import DaemonLogin, choose_port
    from paramserver.peer.driver_process import (
        DriverJob,
        HostedJob,
        run_driver_process,
        run_hosted_driver,
    )
    from paramserver.peer.launch.bootstrap import BootstrapInfo
    from paramserver.peer.launch.children import gpu_environment, partition_cores
    from paramserver.peer.launch.foreground import run_together
    from paramserver.peer.launch.launcher import (
        LOCALHOST,
        HostPlan,
        Launcher,
        LaunchJob,
        Packages,
        PeerCommand,
    )
    from paramserver.peer.launch.lifeline import (
        die_with_launcher,
        read_bootstrap_info,
        watch_lifeline,
    )
    from paramserver.peer.launch.local_runs import LocalRun, find_local_run, register_local_run
    from paramserver.peer.launch.logs import report_startup_progress
    from paramserver.peer.launch.managers import MANAGERS, create_launcher
    from paramserver.peer.launch.managers.local import LOOPBACK
    from paramserver.peer.launch.managers.ssh.project.discovery import ProjectDependencies
    from paramserver.peer.launch.managers.ssh.requirements import find_packages
    from paramserver.peer.launch.managers.ssh.survey import SurveyedHost, survey_hosts
    from paramserver.peer.launch.supervisor import Supervisor, Verdict
    from paramserver.peer.limits import raise_open_file_limit
    from paramserver.peer.peer import Peer
    from paramserver.peer.watchdog import watch_coordinator, watch_driver
else:
    __getattr__ = lazy_exports(__name__)
