"""Executes ``paramserver run`` in a child process, for the commands that test with a real run."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

from paramserver.errors import ParamserverError
from paramserver.training import Result

LOG_FILE = "driver.log"
POLL_INTERVAL = 0.2
EXIT_TIMEOUT = 3.0


def environment() -> dict[str, str]:
    """Return this environment, without settings that would reach a real cluster or tracker."""
    return {
        name: value
        for name, value in os.environ.items()
        if name != "PARAMSERVER_WARN_ONLY"
        and not (name.startswith("PARAMSERVER_") and "__" in name)
    }


def execute(
    arguments: Sequence[str],
    folder: Path,
    project: Path,
    variables: Mapping[str, str],
    watch: Callable[[subprocess.Popen[bytes]], None],
) -> Result:
    """Execute ``paramserver run`` once, and return its result.

    Args:
        arguments: The command's options, and then the script.
        folder: Gets the command's result, and its other output as `LOG_FILE`.
        project: The working directory.
        variables: The environment.
        watch: Waits for the command, which is ended afterward. Its `TimeoutError` fails the run.
    """
    with (folder / "result.json").open("wb") as output, (folder / LOG_FILE).open("ab") as log:
        driver = subprocess.Popen(
            [sys.executable, "-P", "-m", "paramserver", "run", "--json", *arguments],
            cwd=project,
            env={**variables, "PWD": str(project)},
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=log,
            start_new_session=True,  # on Ctrl-C, only this process decides how it ends
        )
    try:
        watch(driver)
    except TimeoutError as error:
        return Result("", "", error=str(error))
    finally:
        _stop(driver)
    try:
        result = Result.from_json((folder / "result.json").read_bytes())
    except ValueError:
        last_line = "".join((folder / LOG_FILE).read_text(errors="replace").splitlines()[-1:])
        result = Result("", "", error=f"the driver exited without a result: {last_line}")
    result.exit_code = max(driver.returncode, ParamserverError.exit_code)
    return result


def _stop(driver: subprocess.Popen[bytes]) -> None:
    """End a driver that still runs. A second signal makes it abort, and its peers die with it."""
    for number in (signal.SIGTERM, signal.SIGTERM, signal.SIGKILL):
        driver.send_signal(number)
        with contextlib.suppress(subprocess.TimeoutExpired):
            driver.wait(EXIT_TIMEOUT)
