"""Copies the newest checkpoint of a detached run into the log of a local directory.

The invariant is that the log's lineage has only ancestors of the run's newest checkpoint, and that no
checkpoint is deleted for an older one. For example, step 90 is copied, the driver's host dies, and its
successor resumes from step 60. A later ``--resume`` of the directory must not fall back to step 90,
which the run has abandoned. But that may be the last copy of hours of work, so it is set aside, and the
user can still resume from it by its path.

A watcher cannot always tell where a successor began, so it keeps earlier steps only if they are from
the same driver. The owner in a copy's manifest names that driver.
"""

from __future__ import annotations

import asyncio
import contextlib
import shutil
from pathlib import Path

from paramserver.base import content_hash, echo
from paramserver.checkpoint import (
    CHECKPOINTS_DIR,
    Manifest,
    RunLog,
    has_checkpoints,
    is_ahead,
    newest_manifest,
    open_log,
)
from paramserver.errors import BadCheckpoint
from paramserver.remote import RunState, StoredRuns

STAGING_DIR = ".checkpoint.part"
"""The folder of a checkpoint in transit. An interrupted download continues with its files."""


def _owner(*origin: object) -> str:
    """Return the owner ID for a copied checkpoint's manifest, made of one hash for each argument.

    The arguments identify the submission, the driver and the checkpoint, in that order. The first two
    alone therefore give the prefix that all checkpoints of one driver share.
    """
    return "".join(content_hash(str(one).encode())[:10] for one in origin)


async def copy_checkpoint(
    runs: StoredRuns,
    state: RunState,
    manifest: Manifest | None,
    directory: Path,
    keep: int,
    source: Path | None = None,
) -> None:
    """Make the run's checkpoint ``manifest`` the newest one in ``directory``.

    Its files are linked from the local folder of checkpoints ``source``, or else downloaded.

    Raises:
        BlobUnavailable: The run's driver has deleted that checkpoint.
        BadCheckpoint: It is damaged.
    """
    staging = directory / STAGING_DIR
    if manifest is not None:
        owner = _owner(state.submitted, manifest.owner, manifest.folder)
        log = RunLog(open_log(directory), owner=owner)
        local = newest_manifest(directory)
        if local is None or local.owner != owner:
            if source is None:
                await runs.stage_checkpoint(state.run, manifest.digests, staging, directory)
                source = staging
            await asyncio.to_thread(log.add_copy, manifest, source / manifest.folder)
    await asyncio.to_thread(_clean_up, state, manifest, directory, keep)


def _clean_up(state: RunState, newest: Manifest | None, directory: Path, keep: int) -> None:
    shutil.rmtree(directory / STAGING_DIR, ignore_errors=True)
    if not has_checkpoints(directory):
        return
    log = open_log(directory)
    ahead = []
    for position in log.listing().lineage:
        with contextlib.suppress(BadCheckpoint):
            local = log.read(position)
            is_later = newest is None or is_ahead(local.folder, newest.folder)
            if not local.owner.startswith(_owner(state.submitted)):
                if is_later and newest is not None:  # the user has resumed from an older checkpoint
                    log.supersede(position)
            elif is_later:
                log.set_aside(position)
                ahead.append(directory / CHECKPOINTS_DIR / local.folder)
            elif not local.owner.startswith(_owner(state.submitted, newest and newest.owner)):
                log.remove(position)
    if ahead:
        echo(f"the run has gone back to an earlier step: {ahead[0]} stays, and --resume accepts it")
    if newest is not None:
        RunLog(log).collect(keep)
