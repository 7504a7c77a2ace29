"""Trains a script that was started with ``python script.py`` instead of ``paramserver run``.

The script's process is the only worker, and it starts the driver as a child process. Nothing restarts
the script or catches its exceptions, so debuggers and notebooks work as usual.
"""

from __future__ import annotations

import atexit
import contextlib
import json
import multiprocessing
import os
import subprocess
import sys
import threading

from nodes.frameworks.description import Description
from nodes.frameworks.messages import ScriptEnd
from nodes.frameworks.worker.compute import ScriptBackend
from nodes.frameworks.worker.membership import Membership
from nodes.frameworks.worker.peer import LEFT_LOOP, WorkerPeer
from paramserver.base import echo, new_identity, safe_path
from paramserver.config import ClusterConfig, PeerConfig
from paramserver.errors import UserError, error_class
from paramserver.peer import LocalRun

WORKER = "worker-0"
PATIENCE = 86_400.0
"""Seconds for which the run waits for this process, which a debugger may have suspended."""
SAVE_TIMEOUT = 600.0
"""Seconds for which the driver may save the run after the loop has ended."""


def train_standalone(description: Description, backend: ScriptBackend) -> None:
    """Start a driver with one shard, and connect the script's loop to its run.

    The driver and the shard exit when the loop ends.

    Raises:
        ParamserverError: The driver did not start, or a child process is importing the script.
    """
    if getattr(multiprocessing.current_process(), "_inheriting", False):
        raise UserError(
            'a child process has reached the training loop: put it under `if __name__ == "__main__":`'
        )
    is_script = hasattr(sys.modules["__main__"], "__file__") and os.path.isfile(sys.argv[0])
    driver, run = _start_driver(sys.argv if is_script else ["script.py"])
    config = PeerConfig(cluster=ClusterConfig(name=run.cluster, recovery_timeout=PATIENCE))
    secret = bytes.fromhex(run.secret)
    worker = WorkerPeer(
        Membership(config, new_identity(WORKER), secret, run.address, run.run), owned=False
    )
    try:
        worker.start()
    except BaseException:
        driver.kill()
        driver.wait()
        raise
    worker.enter_loop(description, backend)
    stop_working = backend.on_close

    def on_close() -> None:
        stop_working()
        completed = backend.final_weights is not None
        if not completed and worker.dismissal is None:
            driver.terminate()  # it saves a checkpoint
            if is_script:
                atexit.register(_fail_after_break, os.getpid())
        worker.end(ScriptEnd(0) if completed else None)
        with contextlib.suppress(subprocess.TimeoutExpired):
            driver.wait(SAVE_TIMEOUT)

    backend.on_close = on_close
    # If the script still refers to its iterator, Python would wait for the compute thread for ever.
    threading._register_atexit(backend.close)  # type: ignore[attr-defined]


def _start_driver(script: list[str]) -> tuple[subprocess.Popen[bytes], LocalRun]:
    read, write = os.pipe()
    options = ["--peers=1", "--progress=lines", "--set=status.linger=0"]
    options += ["--set=mode=gradient"]  # `prepare` has returned, whatever the environment says
    options += [f"--set=cluster.recovery_timeout={PATIENCE}", f"--parent={write}"]
    with open(read, "rb") as pipe:
        try:
            driver = subprocess.Popen(
                [sys.executable, *safe_path(), "-m", "paramserver", "run", *options, "--", *script],
                stdin=subprocess.DEVNULL,
                stdout=2,  # the script's stdout is its own
                pass_fds=(write,),
                start_new_session=True,  # Ctrl-C is for the script, or for its debugger
            )
        finally:
            os.close(write)
        if not (line := pipe.readline()):
            raise error_class(driver.wait())(
                "the run's driver did not start: see its message above"
            )
    return driver, LocalRun(**json.loads(line))


def _fail_after_break(pid: int) -> None:
    """At exit, make the process fail because its script left the loop early.

    The function does nothing if an uncaught exception is already making the process fail.
    """
    if os.getpid() == pid and not hasattr(sys, "last_value"):
        echo(f"paramserver: {LEFT_LOOP.error}")
        with contextlib.suppress(OSError, ValueError):
            sys.stdout.flush()
        os._exit(LEFT_LOOP.exit_code)
