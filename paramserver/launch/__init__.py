"""Starts the peers of a run, restarts those that die, and makes sure that none outlives its driver.

`nodes.run.driver.peers` decides which peers a run needs, and which options they get.
Start reading at `launcher`, which defines the interface, and then read `supervisor`.

    launcher        the `Launcher` interface, and the descriptions of a job and of a peer's status
    supervisor      polls a launcher, restarts peers, and reports queues and errors
    managers/       one launcher each for this machine, Ray, Spark, Slurm and Kubernetes
    templates       builds the commands of the peers on an SSH host
    bootstrap       the address and the secret that a new peer needs to join
    children        starts and stops a child process
    lifeline        the child's side of the pipe that makes it exit with its parent
    guardian        runs a cleanup command even if this process is killed
    logs            finds progress and error messages in a peer's output
    foreground      runs one worker per device as if they were a single process
    local_runs      lets the user's other commands find a run on this machine
"""

from typing import TYPE_CHECKING

from paramserver.base.exports import lazy_exports

if TYPE_CHECKING:
    from paramserver.launch.bootstrap import BootstrapInfo
    from paramserver.launch.children import (
        KILL_TIMEOUT,
        POLL_INTERVAL,
        SCRIPT_THREAD_VARIABLES,
        STOP_TIMEOUT,
        THREAD_VARIABLES,
        Child,
        cleared_settings,
        partition_cores,
        stop_children,
    )
    from paramserver.launch.foreground import run_together
    from paramserver.launch.launcher import (
        LOCALHOST,
        MAX_LOG_BYTES,
        Launcher,
        LaunchJob,
        Packages,
        PeerCommand,
        PeerStatus,
        SurveyedHost,
        describe_exit,
    )
    from paramserver.launch.lifeline import die_with_launcher, read_bootstrap_info, watch_lifeline
    from paramserver.launch.local_runs import LocalRun, find_local_run, register_local_run
    from paramserver.launch.logs import report_startup_progress
    from paramserver.launch.managers import create_launcher
    from paramserver.launch.managers.local import LOOPBACK
    from paramserver.launch.supervisor import Supervisor, Verdict
    from paramserver.launch.templates import HostPlan, PeerSpec, PeerTemplates
else:
    __getattr__ = lazy_exports(__name__)
