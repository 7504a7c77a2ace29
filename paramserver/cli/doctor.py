"""The command ``paramserver doctor``."""

from __future__ import annotations

from typing import Annotated

import typer

from paramserver.base.loop import run_loop


def doctor(
    device: Annotated[str | None, typer.Option(help="Check only this device.")] = None,
    tune: Annotated[
        bool, typer.Option("--tune", help="Autotune the matmul kernels instead.")
    ] = False,
) -> None:
    """Check this machine's installation, network, devices and kernels, and report any problems."""
    from paramserver.doctor import run_checks, tune_devices  # slow to import

    raise SystemExit(run_loop((tune_devices if tune else run_checks)(device, print)))
