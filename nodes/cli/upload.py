"""The ``paramserver upload`` command."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from nodes.run.remote_output import upload_run
from nodes.run.settings import CheckpointConfig


def upload(
    directory: Annotated[Path, typer.Argument(metavar="DIR", help="A run directory.")],
    url: Annotated[Path, typer.Argument(metavar="URL", help="Such as s3://bucket/runs/first.")],
) -> None:
    """Copy a run to an object store, or finish an upload that failed."""
    uploaded = upload_run(directory, url, CheckpointConfig().upload_timeout)
    print(f"uploaded to {uploaded}")
