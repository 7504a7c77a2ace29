"""Runs the command line inside the test process, which saves the second that Python needs to start.

This suits commands that end before they start a peer, such as those with an invalid argument. Tests of
signals, standard streams or the choice of a device need a process: see `tests.harness.process`.
"""

from __future__ import annotations

import contextlib
import io
import json
import logging
import os
import signal
import sys
from pathlib import Path
from subprocess import CompletedProcess
from unittest import mock

import pytest

from nodes.cli.main import main


def run_in_process(
    program: str, *arguments: str, cwd: Path | None = None, **env: str
) -> CompletedProcess[str]:
    """Run ``program``, which is "paramserver" or "node", and undo its changes to this process."""
    out = io.StringIO()
    err = io.StringIO()
    with contextlib.ExitStack() as stack:
        for context in (
            contextlib.chdir(cwd or Path.cwd()),
            contextlib.redirect_stdout(out),
            contextlib.redirect_stderr(err),
            mock.patch.dict(os.environ, env),
            mock.patch.object(sys, "argv", [program, *arguments]),
            # A CI service may ask for colors.
            mock.patch.multiple("typer.rich_utils", MAX_WIDTH=80, FORCE_TERMINAL=False),
        ):
            stack.enter_context(context)
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            stack.callback(signal.signal, number, signal.getsignal(number))
        for logger in map(logging.getLogger, ("paramserver_kernels", "paramserver", "nodes")):
            stack.callback(logger.setLevel, logger.level)
        with pytest.raises(SystemExit) as ended:
            main(program)
    assert isinstance(ended.value.code, int)
    return CompletedProcess([program, *arguments], ended.value.code, out.getvalue(), err.getvalue())


def error_line(done: CompletedProcess[str], code: int) -> str:
    """Check that ``paramserver`` failed with ``code`` and one error line; return that line."""
    assert done.returncode == code, done.stderr
    assert "Traceback" not in done.stderr
    lines = [line for line in done.stderr.splitlines() if line.startswith("paramserver: ")]
    assert len(lines) == 1, done.stderr
    if "--json" in done.args:
        result = json.loads(done.stdout)
        assert result["status"] == "failed"
        assert result["error"] in lines[0]
    return lines[0].removeprefix("paramserver: ")
