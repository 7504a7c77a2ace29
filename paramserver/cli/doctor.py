"""The command ``paramserver doctor``."""

from __future__ import annotations

from typing import Annotated

import typer

from paramserver.base.loop import run_loop


def doctor(
    device: Annotated[str | None, typer.Option(help="Examine this device only.")] = None,
    tune: Annotated[
        bool, typer.Option("--tune", help="Search for the best tiling of products instead.")
    ] = False,
) -> None:
    """Test every device, kernel family and the network of this machine, and report the faults."""
    from paramserver.doctor import run_checks, tune_devices  # their imports are slow

    raise SystemExit(run_loop((tune_devices if tune else run_checks)(device, print)))
