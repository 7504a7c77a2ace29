"""The subcommands of ``paramserver storage``, which work on a storage without a cluster."""

from __future__ import annotations

from typing import Annotated

import typer

from paramserver.checkpoint import init_storage
from paramserver.cli.console import print_result
from paramserver.cli.options import Json

Location = Annotated[
    str, typer.Argument(metavar="LOCATION", help="A folder, or a URL such as s3://BUCKET/PREFIX.")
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
