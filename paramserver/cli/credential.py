"""The ``paramserver credential`` command: let a client read or write without the cluster's secret."""

from __future__ import annotations

import math
import os
import re
import time
from pathlib import Path
from typing import Annotated, cast, get_args

import typer

from paramserver.base import secret_file_name
from paramserver.cli.console import print_result
from paramserver.cli.options import ConfigFile, Json, Secret, Sets, load_peer
from paramserver.config import (
    CREDENTIAL_NAME_PATTERN,
    AccessRole,
    Grant,
    Keyring,
    default_secret_file,
    write_credential,
)
from paramserver.errors import UserError

MAX_DAYS = 36_500
SECONDS_PER_DAY = 86_400


def credential(
    name: Annotated[str, typer.Argument(metavar="NAME", help="Its name in errors and logs.")],
    access: Annotated[
        str, typer.Option(metavar="reader|writer", help="The access role of its holders.")
    ] = "reader",
    days: Annotated[float, typer.Option(help="Days until it expires.")] = 90,
    output: Annotated[
        Path | None, typer.Option(help="The file to write. Default: NAME.credential.")
    ] = None,
    secret_file: Secret = None,
    config: ConfigFile = None,
    set_: Sets = None,
    json_: Json = False,
) -> None:
    """Issue a credential with which clients may only read tables, or read and write them.

    The command needs the cluster's secret, but no connection. Clients pass the file to
    `paramserver.connect` as `credential_file`.

    Examples:
        paramserver credential actors
        paramserver credential learner --access writer --days 7
    """
    from paramserver.rpc import issue_credential

    if not re.fullmatch(CREDENTIAL_NAME_PATTERN, name):
        raise UserError(
            f"invalid name {name!r:.80}: use a letter or digit, and up to 63 more of them or of ._-"
        )
    if access not in get_args(AccessRole):
        raise UserError(f"--access must be reader or writer, not {access!r:.50}")
    if not 0 < days <= MAX_DAYS:
        raise UserError(f"--days must be a positive number up to {MAX_DAYS:,}, not {days:g}")
    cluster = load_peer(config, set_, {"cluster.secret_file": secret_file}).config.cluster
    source = cluster.secret_file or default_secret_file(cluster.name)
    if source is None or not (cluster.secret_file or os.path.exists(source)):
        raise UserError(
            f"a credential needs the cluster's secret, and {secret_file_name(cluster.name)} does "
            "not exist: pass --secret-file FILE, as to the cluster's peers"
        )
    expires = math.ceil(time.time() + days * SECONDS_PER_DAY)
    grant = Grant(name, cast(AccessRole, access), expires)
    path = output or Path(f"{name}.credential")
    write_credential(path, issue_credential(Keyring(source).secrets, cluster.name, grant))
    document = {"file": str(path), "cluster": cluster.name, **grant._asdict()}
    line = f"wrote {grant} for cluster {cluster.name} to {path}; it expires {grant.expiry_date}"
    print_result(document, [line], json_=json_)
