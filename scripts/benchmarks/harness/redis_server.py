"""Runs a Redis server as a baseline, with a Unix socket, huge pages and no persistence."""

from __future__ import annotations

import asyncio
import contextlib
import os
import shutil
import sys
import sysconfig
import time
from collections.abc import AsyncIterator, Sequence
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

from paramserver.errors import NotReady
from scripts.benchmarks.harness.pinning import pin_process
from scripts.benchmarks.harness.processes import START_TIMEOUT
from scripts.benchmarks.harness.reporter import Reporter

UNPACKED = Path(sys.prefix) / "redis" / "usr"
"""Where ``scripts/bench`` unpacks Debian's packages; installing them would start a service."""
POLL_INTERVAL = 0.02


def _find_server() -> str | None:
    return shutil.which("redis-server", path=UNPACKED / "bin") or shutil.which("redis-server")


def is_installed(reporter: Reporter) -> bool:
    """Return True if there is a Redis server; otherwise print how to get one."""
    if _find_server() is None:
        reporter.note("Redis is not installed and is skipped; add redis-server to the PATH")
    return _find_server() is not None


@contextlib.asynccontextmanager
async def serve(cores: Sequence[int], *options: str) -> AsyncIterator[str]:
    """Run a Redis server on ``cores`` with further ``options``, and yield the path of its socket."""
    libraries = UNPACKED / "lib" / (sysconfig.get_config_var("MULTIARCH") or "")
    with TemporaryDirectory(prefix="bench-") as directory:
        address = Path(directory) / "socket"
        log = Path(directory) / "log"
        with log.open("wb") as output:
            process = await asyncio.create_subprocess_exec(
                str(_find_server()),
                *("--port", "0", "--unixsocket", address, "--save", "", "--appendonly", "no"),
                *("--disable-thp", "no", *options),
                stdout=output,
                stderr=output,
                cwd=directory,
                env={**os.environ, "LD_LIBRARY_PATH": str(libraries), "MALLOC_CONF": "thp:always"},
                start_new_session=True,
                preexec_fn=partial(pin_process, os.getpid(), cores),
            )
        try:
            deadline = time.monotonic() + START_TIMEOUT
            while "ready to accept" not in log.read_text().lower():
                if process.returncode is not None or time.monotonic() > deadline:
                    raise NotReady(f"redis-server did not start: {log.read_text()[-300:]!r}")
                await asyncio.sleep(POLL_INTERVAL)
            yield str(address)
        finally:
            with contextlib.suppress(ProcessLookupError):
                process.kill()
            await process.wait()
