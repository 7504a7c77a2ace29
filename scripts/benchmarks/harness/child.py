"""Benchmark child process: ``python -m scripts.benchmarks.harness.child SUITE ROLE SETTINGS``."""

from __future__ import annotations

import importlib
import json
import sys

from paramserver.base.loop import run_loop
from paramserver.errors import NotReady, ParamserverError
from paramserver_kernels.errors import KernelError
from scripts.benchmarks.harness.channel import ParentChannel


async def run_role(channel: ParentChannel, suite: str, name: str) -> None:
    """Run one role of a suite until stopped, and report expected errors to the parent."""
    try:
        await importlib.import_module(f"scripts.benchmarks.suites.{suite}").ROLES[name](channel)
    except KernelError as error:
        channel.send(error=NotReady.__name__, text=str(error))
    except ParamserverError as error:
        channel.send(error=type(error).__name__, text=str(error))


def main() -> None:
    """Run the role named on the command line."""
    suite, name, settings = sys.argv[1:]
    run_loop(run_role(ParentChannel(json.loads(settings)), suite, name))


if __name__ == "__main__":
    main()
