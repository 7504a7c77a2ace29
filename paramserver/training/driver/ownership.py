"""Decides which driver owns a run, and how another driver takes the run over.

The invariant is that a driver that has been replaced cannot disturb its successor. A driver that seems
dead may only be frozen or cut off. Without fencing it could wake up, withdraw the run, and so make the
shards free the slices that its successor is training.

The run's specification in the coordinator therefore names the driver and its tenure, a number that
grows with each takeover. The specification changes only by compare-and-set, so a driver always decides
on the version that it replaces. A driver with a tenure never replaces the specification of a later
tenure (`wait_for_turn`), and no driver withdraws another driver's (`withdraw`). No clock is involved.
Ordinary attached drivers all have tenure 0, and instead wait until the owner has left the cluster.

For example, driver A owns a run in tenure 1, and its machine freezes. Driver B takes over, and writes
the specification with (B, 2). When A wakes up, it sees tenure 2 in the cluster map and stops with
`LockLost`. Suppose that A was about to withdraw the run, and had read the specification just before it
froze. Its compare-and-set then fails, because B has changed the version.

The files of a detached run are fenced by the same tenures; see `paramserver.remote.detached.stored`.
"""

from __future__ import annotations

import asyncio
import logging
from pathlib import Path

from paramserver.base import MAX_RETRY_DELAY
from paramserver.client import SCHEDULER_UNAVAILABLE
from paramserver.cluster import ClusterMap, read_map
from paramserver.config import RunSpec, TableRunSpec, parse_run_spec
from paramserver.coordination import Coordinator, Document, Records
from paramserver.errors import InvalidDocument, LockLost, ParamserverError, UserError
from paramserver.scheduler.messages import AwaitDirective
from paramserver.training.context import PeerContext, ask_scheduler
from paramserver.training.driver.best_model import read_validation

log = logging.getLogger(__name__)

DEAD_DRIVER_SESSIONS = 1.5
"""Session timeouts for which a dead driver may still be listed as a member."""


async def read_submitted(records: Records, run: str) -> tuple[Document | None, RunSpec | None]:
    """Return a run's document in the coordinator, and its specification if that is valid."""
    document = await records.config_document(run)
    try:
        return document, parse_run_spec(document.value) if document is not None else None
    except InvalidDocument:
        return document, None


def is_member(coordinator: Coordinator, peer: tuple[str, int] | None) -> bool:
    """Return True if exactly this incarnation of a peer is a member of the cluster."""
    member = coordinator.members.current.get(peer[0]) if peer is not None else None
    return member is not None and member.id == peer


def taken_over(run: str) -> LockLost:
    """Return the error that a driver raises when another driver has taken over its run."""
    return LockLost(
        f"another driver has taken over run {run}, because this one seemed gone: see "
        f"`paramserver runs attach {run}`"
    )


async def last_attempt(peer: PeerContext, name: str) -> int:
    """Return the run's last attempt in the cluster map, which this peer may not have yet."""
    document = await peer.coordinator.records.map_document()
    maps = peer.view.map, document.parse(read_map) if document is not None else None
    return max(one.last_attempt(name) for one in maps if isinstance(one, ClusterMap))


async def wait_for_turn(peer: PeerContext, spec: RunSpec, previous: RunSpec | None) -> None:
    """Wait until no other live driver owns the run, so that the driver of ``spec`` may submit it.

    ``previous`` is the run's specification in the coordinator, if any. A driver with a later tenure
    than that of ``previous`` does not wait.

    Raises:
        LockLost: ``previous`` belongs to a later tenure.
        UserError: Another live driver owns the run.
    """
    if previous is None or previous.driver in (None, spec.driver) or previous.tenure < spec.tenure:
        return
    if 0 < spec.tenure < previous.tenure:
        raise taken_over(spec.name)
    coordinator = peer.coordinator
    owner = previous.driver
    timeout = DEAD_DRIVER_SESSIONS * peer.config.cluster.session_timeout
    if owner and not await coordinator.changes.until(
        lambda: not is_member(coordinator, owner), timeout
    ):
        raise UserError(f"run {spec.name} already has a driver ({owner[0]}): stop that one first")


async def can_adopt(
    peer: PeerContext, spec: TableRunSpec, previous: TableRunSpec, best_file: Path, needs_best: bool
) -> bool:
    """Return True if a new driver can continue the attempt that is still in the cluster.

    ``previous`` specifies that attempt, and ``spec`` the attempt that the new driver would start
    otherwise. The attempt cannot be continued if something that it needs was lost with the previous
    driver. That is the case if it uses a solver, whose state was in that driver, or if it was still
    being restored. It is also the case if ``best_file`` has another best model than the scheduler knows
    of, or if that file is missing although the result ``needs_best``.

    Nor does the driver wait for replicas that have all left the cluster. The leader keeps their attempt
    for ``recovery_timeout`` seconds, because it cannot tell whether they are cut off or have restarted
    under new names. But the driver is gone too, which suggests that the whole cluster has restarted,
    and a new attempt repeats only the steps since the last checkpoint.
    """
    same = (previous.recipe, previous.data_fingerprint) == (spec.recipe, spec.data_fingerprint)
    # `spec` is one attempt ahead of the checkpoint that it would resume from.
    current = previous.attempt >= spec.attempt - 1
    if previous.tenure >= spec.tenure or not same or not current or previous.uses_solver:
        return False
    await peer.maps.wait_for_newer(0, spec.timeout)
    now = asyncio.get_running_loop().time
    deadline = now() + spec.recovery_timeout
    while now() < deadline and peer.view.map.has_run(spec.name, previous.attempt):
        if _lacks_replicas(peer, spec.name):
            return False
        try:
            directive = await ask_scheduler(peer, spec, AwaitDirective(spec.name, -1))
        except SCHEDULER_UNAVAILABLE:  # it may have died with the previous driver
            await peer.maps.wait_for_newer(peer.view.map.revision, MAX_RETRY_DELAY)
            continue
        if directive.attempt != previous.attempt or directive.initializing:
            return False
        saved = read_validation(best_file)
        if directive.save_best is not None or saved == directive.state["validation"]["best"]:
            return True
        if saved is None and not needs_best:
            log.warning("the best model so far is only on the machine of the previous driver")
        return saved is None and not needs_best
    return False


def _lacks_replicas(peer: PeerContext, run: str) -> bool:
    """Return True if all replicas of one of a run's chains have left the cluster."""
    return any(
        not any(is_member(peer.coordinator, replica.id) for replica in chain.members)
        for chain in peer.view.map.chains_of_run(run)
    )


async def discard(records: Records, document: Document, spec: RunSpec, reason: str) -> None:
    """Remove a run that has no driver from the cluster.

    ``document`` and ``spec`` are the run's current entry, as `read_submitted` returns it.

    Raises:
        BadVersion: A driver has taken it over meanwhile.
    """
    await records.replace_config(spec.name, None, document)
    # The record of the withdrawal informs a leader that has lost the map, and a driver that was only
    # frozen.
    await records.put_withdrawal(spec.name, spec.attempt, reason)


async def withdraw(peer: PeerContext, run: str, tenure: int, attempt: int | None = None) -> None:
    """Remove a run from the cluster, unless another driver than ``peer`` has taken it over.

    If the coordinator has lost the specification, ``tenure`` and ``attempt`` identify the driver. The
    attempt is needed only in tenure 0, which successive drivers share.
    """
    records = peer.coordinator.records
    view = peer.view
    try:
        document, spec = await read_submitted(records, run)
        entry = view.map.runs.get(run)
        # An invalid map counts too, because the remedy is to delete it.
        if entry is not None and not (view.lost or view.invalid or entry.config_lost):
            entry = None
        if spec is not None and entry is not None and entry.supersedes(spec):
            spec = None  # from a backup
        if spec is not None and spec.driver != peer.me:
            return
        # Without an outcome, the leader would take the run for lost and wait for its resubmission.
        if entry is not None:
            if spec is not None:
                await records.put_withdrawal(run, spec.attempt)
            elif entry.tenure == tenure and attempt in (None, entry.attempt):
                await records.put_withdrawal(run, entry.attempt)
        await records.replace_config(run, None, document)
    except (ParamserverError, TimeoutError) as error:
        log.warning("could not withdraw run %s: %s", run, error)
