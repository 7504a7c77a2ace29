"""The subcommands of ``paramserver storage``, which work on a storage without a cluster."""

from __future__ import annotations

import time
from typing import Annotated

import typer

from paramserver.checkpoint import (
    CheckpointLog,
    init_storage,
    open_directory,
    parse_location,
    roll_back,
)
from paramserver.cli.console import print_result
from paramserver.cli.options import Json
from paramserver.errors import UserError

Location = Annotated[
    str, typer.Argument(metavar="LOCATION", help="A folder, or a URL such as s3://BUCKET/PREFIX.")
]
TableFolder = Annotated[
    str, typer.Argument(metavar="TABLE_FOLDER", help="STORAGE/CLUSTER/tables/TABLE-ID.")
]


def init(location: Location, json_: Json = False) -> None:
    """Initialize a folder or a prefix of a bucket, so that it can be a `cluster.storage`.

    Run this once, by hand, while the file system is mounted. Never run it when a service starts: it
    would turn a mount that is missing into a new, empty storage. A storage that is already initialized
    is left as it is.

    Examples:
        paramserver storage init /mnt/shared/paramserver
        paramserver storage init s3://bucket/prefix
    """
    storage, created = init_storage(location)
    document = {"location": storage.location, "id": storage.identity, "created": created}
    state = "is now" if created else "is already"
    print_result(document, [f"{storage.location} {state} storage {storage.identity}"], json_=json_)


def rollback(location: TableFolder, json_: Json = False) -> None:
    """Let a table whose newest checkpoint is damaged go back to its newest intact checkpoint.

    TABLE_FOLDER is the path or URL that the error about the damage names, not the whole storage. The
    pushes since that checkpoint are lost, but no file is deleted. Restart the shards afterwards.

    Examples:
        paramserver storage rollback /mnt/ps/local/tables/w-3-0a1b2c3d
    """
    try:
        log = CheckpointLog(open_directory(parse_location(location)))
    except ValueError as error:
        raise UserError(str(error)) from None
    if not log.listing().checkpoints:
        raise UserError(
            f"{log.location} has no checkpoints: pass one table's folder, "
            "STORAGE/CLUSTER/tables/TABLE-ID, which the error about the damage names"
        )
    manifest, damage = roll_back(log)
    taken = time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(manifest.time))
    outcome = f"table {manifest.table} goes back to its checkpoint of {taken}: restart the shards"
    if not damage:
        outcome = f"nothing changed: the newest checkpoint of table {manifest.table} is intact"
    document = {"table": manifest.table, "time": manifest.time, "damage": damage}
    print_result(document, [*damage, outcome], json_=json_)
