"""Runs that go on without the machine that submitted them, on a cluster or on SSH hosts.

- `detached` stores such a run, and answers requests about it. Start reading there.
- `driver_process` runs its driver as a child of a shard or of a daemon.
- `ssh` logs in to a host, installs the packages there, and starts a daemon.
- `daemon` runs the driver and the peers on those hosts, and replaces a driver whose host is lost.

`nodes.run.detached` has the user's side: it submits a run, shows its output and downloads its files.
"""

from typing import TYPE_CHECKING

from paramserver.base.exports import lazy_exports

if TYPE_CHECKING:
    from paramserver.remote.daemon.failover import Failover, Membership
    from paramserver.remote.daemon.job import TUNNEL_TIMEOUT, DaemonSettings, DriverSpec, Relays
    from paramserver.remote.daemon.launcher import DaemonLauncher
    from paramserver.remote.daemon.lifecycle import LINGER, DaemonRole
    from paramserver.remote.daemon.local_driver import LocalDriverLauncher
    from paramserver.remote.daemon.login import DaemonLogin, choose_port
    from paramserver.remote.daemon.terms import MIN_VOTERS, is_majority, voters
    from paramserver.remote.detached.client import (
        ClusterRuns,
        RunUnreachable,
        RunView,
        StoredRuns,
        connect_stored_runs,
    )
    from paramserver.remote.detached.host import DriverHost, state_for_driver
    from paramserver.remote.detached.replication import (
        SUBMISSION_KEY,
        PinnedStorage,
        StoredCopy,
        SubmitterCopy,
        is_log,
        term_of,
    )
    from paramserver.remote.detached.service import StoredRunService
    from paramserver.remote.detached.stored import (
        CHECKPOINT_PREFIX,
        MANIFEST_FILE,
        RETURNED_PREFIX,
        Claim,
        RunState,
        StoredRun,
        Submission,
        already_training,
        parse,
    )
    from paramserver.remote.detached.submission import CachedInput
    from paramserver.remote.detached.writer import LOG_FILE, PROGRESS_FILE, RunWriter, StoredDriver
    from paramserver.remote.driver_process import (
        MIN_START_TIMEOUT,
        DriverJob,
        HostedJob,
        run_driver_process,
        run_hosted_driver,
    )
    from paramserver.remote.ssh.connection import AgentConnection, log_in
    from paramserver.remote.ssh.daemonize import CACHED_FOLDER, RunAction, announce_port, is_watched
    from paramserver.remote.ssh.failures import last_line
    from paramserver.remote.ssh.project.discovery import ProjectDependencies
    from paramserver.remote.ssh.requirements import find_packages
    from paramserver.remote.ssh.survey import describe_host, prepare_host, survey_hosts
else:
    __getattr__ = lazy_exports(__name__)
