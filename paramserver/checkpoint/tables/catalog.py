"""Finds the durable tables in a cluster's storage, and rolls one back for its operator.

Each table has a `CheckpointLog` in ``tables/FOLDER``. All calls block.
"""

from __future__ import annotations

import re
from collections.abc import Collection

from paramserver.checkpoint.log import CheckpointLog, LogPosition
from paramserver.checkpoint.manifest import Manifest
from paramserver.checkpoint.storage.directory import Directory
from paramserver.cluster import split_spec
from paramserver.cluster.messages import StoredTable
from paramserver.config import FOLDER_PATTERN
from paramserver.errors import BadCheckpoint, NotReady, UnsupportedFormat, UserError

ROOT = "tables"


def table_log(storage: Directory, folder: str) -> CheckpointLog:
    """Return the log of the table that has this ``folder`` in the cluster's storage."""
    return CheckpointLog(storage.sub(f"{ROOT}/{folder}"))


def with_advice(error: BadCheckpoint, log: CheckpointLog) -> BadCheckpoint:
    """Return the error of a table that cannot be restored, with what its operator can do about it."""
    return BadCheckpoint(
        f"{error}: put back a copy of the file, or go back to the table's previous checkpoint with "
        f"`paramserver storage rollback {log.location}`"
    )


def list_tables(storage: Directory, in_use: Collection[str]) -> tuple[list[StoredTable], list[str]]:
    """Return the tables that have a checkpoint, and an error message for each unreadable one.

    This also deletes what is left of dropped tables.

    Args:
        storage: The cluster's storage.
        in_use: The folders of the tables in the cluster map, whose tombstones are still needed.
    """
    tables = []
    errors = []
    for folder in sorted({key.split("/")[1] for key in storage.list(ROOT) if key.count("/") > 2}):
        if not re.fullmatch(FOLDER_PATTERN, folder):
            continue
        log = table_log(storage, folder)
        listing = log.listing()
        if listing.dropped and folder not in in_use:
            log.drop(fence=False)
        if not listing.dropped and not listing.checkpoints:
            orphans = log.orphans()
            if orphans:
                errors.append(
                    f"{log.location} has {orphans[-1]}, but {log.location}/log does not list it: "
                    "put back a copy of that folder, or move the table's folder out of the storage"
                )
        newest = listing.newest
        if listing.dropped or newest is None:
            continue
        try:
            manifest = log.read(newest)
            split = split_spec(manifest.table_spec())
        except UnsupportedFormat as error:
            errors.append(str(error))
            continue
        except BadCheckpoint as error:
            if log.listing().newest != newest:
                raise NotReady(f"a checkpoint in {log.location} was just replaced: retry") from None
            errors.append(str(with_advice(error, log)))
            continue
        spec = split.spec.model_dump(mode="json", exclude_defaults=True)
        found = listing.next.segment, str(newest), manifest.time, manifest.shards, spec
        tables.append(StoredTable(manifest.table, folder, *found, manifest.shutdowns, split.ref))
    return tables, errors


def roll_back(log: CheckpointLog) -> tuple[Manifest, list[str]]:
    """Mark a table's damaged checkpoints, so that a restore uses the newest intact checkpoint.

    Every file is verified against its checksum. Nothing is deleted.

    Returns:
        The manifest of the intact checkpoint, and a description of the damage to each newer one.

    Raises:
        UserError: The table has no intact checkpoint, or a newer one has another format.
    """
    listing = log.listing()
    damage = dict[LogPosition, str]()
    for position in listing.checkpoints:
        try:
            manifest = log.read(position)
            log.verify(manifest, manifest.files)
        except BadCheckpoint as error:
            damage[position] = str(error)
            continue
        if position in listing.damaged:  # its files were put back, but a restore skips it
            damage[position] = (
                f"{log.location}/{manifest.folder} was given up by an earlier rollback"
            )
            continue
        if damage.keys() - listing.damaged:
            # Shards may have loaded some slices of a damaged checkpoint. The seal stops them before
            # they could load the other slices from the older one.
            log.open(listing.next.segment + 1)
            for damaged in reversed(damage):
                log.give_up(damaged)
        return manifest, [*damage.values()]
    raise UserError("; ".join([*damage.values(), f"{log.location} has no intact checkpoint"]))
