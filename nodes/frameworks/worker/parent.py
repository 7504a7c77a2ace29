"""The parent process of a worker with a working copy, which returns the script's last files.

Python flushes the files that a script has left open only as its process exits, after all exit handlers.
No code in that process can see them complete. The worker therefore forks before it starts. The parent
passes signals on, waits for the child, returns what that has left, and then exits in the same way.
"""

from __future__ import annotations

import contextlib
import math
import os
import signal
import threading
from collections.abc import Sequence
from pathlib import Path

from nodes.frameworks.project.client import ProjectClient
from nodes.frameworks.project.copy import WorkingCopy
from nodes.frameworks.project.lost_saves import find_cut_off
from nodes.frameworks.project.outputs import Baseline, Outputs
from nodes.frameworks.worker.link import DriverConnection
from nodes.frameworks.worker.membership import JoinSettings
from nodes.frameworks.worker.restart import Restarter
from paramserver.base import TERMINATION_SIGNALS, echo, run_loop
from paramserver.errors import Fenced, ParamserverError, TryAgain
from paramserver.operating_system import die_with_parent
from paramserver.rpc import ConnectionPool, Identity, TcpNetwork

FAILED_PATIENCE = 2.0
"""The seconds to wait for open files after a failure, during which the worker is not replaced."""


def baseline_file(copy: WorkingCopy, pid: int) -> Path:
    """Return the file in which the main worker ``pid`` passes its `Baseline` to its parent at exit."""
    return copy.folder / f"baseline-{pid}.json"


def marker_file(copy: WorkingCopy, pid: int) -> Path:
    """Return the file of the `SaveMarker` of the worker ``pid``."""
    return copy.folder / f"{pid}.marker"


def fork_worker(copy: WorkingCopy, membership: JoinSettings, restarter: Restarter) -> None:
    """Fork, and return only in the child, which becomes the worker.

    The parent waits for the child to exit, and then uploads the script's last files to the driver.

    Call this before any thread starts. Otherwise the child has to execute its command again.

    Raises:
        NotReady: The cache is not writable.
    """
    copy.cache.discard(copy.name)  # a copy without a worker may have been through a power failure
    entry = copy.cache.hold(copy.name)
    parent = os.getpid()
    has_threads = threading.active_count() > 1
    if (child := os.fork()) == 0:
        die_with_parent()
        if os.getppid() != parent:
            raise TryAgain("the worker's parent process has exited")
        if has_threads:  # macOS's libraries refuse to work in such a child
            restarter.restart({})
        return
    code = _wait(child)
    is_complete = True
    cut_off = _find_cut_off(copy, child) if code else []
    # A process that was killed may have been in the middle of a file.
    has_baseline = baseline_file(copy, child).exists() and (
        code >= 0 or -code in TERMINATION_SIGNALS
    )
    if has_baseline or cut_off:
        patience = FAILED_PATIENCE if code else membership.config.cluster.recovery_timeout
        source = child if has_baseline else None
        is_complete = run_loop(_return_last_files(copy, membership, source, patience, cut_off))
    entry.release()
    if is_complete:
        copy.cache.discard(copy.name)  # unless another worker still holds it
    else:
        echo(f"the files that were not returned are in {copy.locate('/')}, until the next run")
    if code < 0:
        os.kill(parent, -code)
    os._exit(code if code >= 0 else 128 - code)


def _wait(child: int) -> int:
    """Pass termination signals on to a child until it exits, and return its return code."""

    def forward(number: int, _frame: object) -> None:
        with contextlib.suppress(ProcessLookupError):
            os.kill(child, number)

    for number in TERMINATION_SIGNALS:
        signal.signal(number, forward)
    _, status = os.waitpid(child, 0)
    for number in TERMINATION_SIGNALS:
        signal.signal(number, signal.SIG_DFL)
    return os.waitstatus_to_exitcode(status)


def _find_cut_off(copy: WorkingCopy, child: int) -> list[str]:
    """Return the driver's paths of the files that a worker was saving, if it was the main one."""
    root = copy.locate("")
    try:
        found = find_cut_off(marker_file(copy, child), math.inf, [root])
    except OSError:
        return []
    paths = {path.removeprefix(root) for path in found if path.startswith(f"{root}/")}
    return sorted(paths - copy.open_files())


async def _return_last_files(
    copy: WorkingCopy,
    membership: JoinSettings,
    child: int | None,
    patience: float,
    cut_off: Sequence[str] = (),
) -> bool:
    """Name the ``cut_off`` files, and return what the worker ``child`` has left, if one is given."""
    assert membership.join is not None  # the driver of a run with copies hosts its coordinator
    cluster = membership.config.cluster
    identity = Identity(cluster.name, *membership.me, "client")
    pool = ConnectionPool(TcpNetwork(identity, membership.secret, cluster.tls))
    driver = DriverConnection(pool, cluster, membership.join, membership.run)
    client = ProjectClient(driver)
    try:
        if cut_off:
            await client.report_cut_off(membership.me.name, list(cut_off))
        if child is None:
            return True
        baseline = Baseline.decode(baseline_file(copy, child).read_bytes())
        return await Outputs(copy, client, baseline).finish(patience)
    except Fenced:
        return True
    except ParamserverError as error:
        echo(f"could not return the script's last files: {error}")
        return False
    finally:
        await pool.close()
