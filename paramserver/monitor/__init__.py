"""Shows operators what a cluster and its runs are doing.

This package only observes. Failures are detected and repaired by `paramserver.cluster`, and the
commands that print its output are in `paramserver.cli` and `nodes.cli`.

- `status` builds the status document, and serves it as a page, JSON and metrics. Start reading there.
- `health` finds the cluster's problems and the peers that cause them.
- `links` measures the link of each host.
- `events` turns a run's events into progress displays and logs.
- `tracking` writes learning curves to TensorBoard and MLflow.
- `doctor` checks a machine and its connections to a cluster.
"""

from typing import TYPE_CHECKING

from paramserver.base.exports import lazy_exports

if TYPE_CHECKING:
    from paramserver.monitor.doctor.checks.tune import tune_devices
    from paramserver.monitor.doctor.cluster import check_cluster
    from paramserver.monitor.doctor.dial_back import DialBackService
    from paramserver.monitor.doctor.findings import Findings
    from paramserver.monitor.doctor.machine import run_checks
    from paramserver.monitor.doctor.report import write_report
    from paramserver.monitor.doctor.rotation import send_fingerprints
    from paramserver.monitor.events.event_log import EventLog
    from paramserver.monitor.events.history import History
    from paramserver.monitor.events.mailbox import Mailbox
    from paramserver.monitor.events.membership import MembershipLog
    from paramserver.monitor.events.peer_log import log_cluster_events
    from paramserver.monitor.events.plain_progress import ProgressMode, with_row_progress
    from paramserver.monitor.events.progress import (
        ProgressDisplay,
        in_foreground,
        in_terminal,
    )
    from paramserver.monitor.events.progress_lines import (
        ProgressLines,
        open_progress,
    )
    from paramserver.monitor.events.run_page import RunPage
    from paramserver.monitor.events.speed import count_contributors, summarize_speed
    from paramserver.monitor.health.monitor import HealthMonitor, stall_problems
    from paramserver.monitor.links.measurement import InterfaceCounters, send_bytes
    from paramserver.monitor.links.meter import LinkMeter
    from paramserver.monitor.status.connections import HttpConnection, HttpServer
    from paramserver.monitor.status.document import (
        Status,
        describe_cluster,
        describe_tables,
    )
    from paramserver.monitor.status.host_check import is_allowed_host
    from paramserver.monitor.status.overview import RunFacts
    from paramserver.monitor.status.request_meter import RequestMeter
    from paramserver.monitor.status.server import (
        StatusServer,
        StatusServerFactory,
        connection_limit,
        listen,
        page_url,
    )
    from paramserver.monitor.status.snapshot import StatusBuilder
    from paramserver.monitor.status.text import format_status, format_tables
    from paramserver.monitor.tracking.mlflow_writer import MlflowWriter
    from paramserver.monitor.tracking.tensorboard_writer import TensorBoardWriter
    from paramserver.monitor.tracking.tracker import Tracker, Writer
else:
    __getattr__ = lazy_exports(__name__)
