"""Manages a child process that writes to a log file, and exits when its parent does.

The child watches a pipe from its parent, the *lifeline*, which closes when the parent exits.
"""

from __future__ import annotations

import contextlib
import os
import subprocess
import time
from collections.abc import Collection
from pathlib import Path

from paramserver.base import private_opener
from paramserver.launch.bootstrap import BootstrapInfo
from paramserver.launch.launcher import MAX_LOG_BYTES, PeerCommand
from paramserver.operating_system import allowed_cores, kill_group, pin

POLL_INTERVAL = 0.1
"""Seconds between checks of child processes."""
STOP_TIMEOUT = 3.0
"""Seconds within which a child should exit after its lifeline closes."""
KILL_TIMEOUT = 1.0
"""Seconds to wait for a killed process, which may be stuck in uninterruptible I/O."""
THREAD_VARIABLES = (
    "POCL_MAX_PTHREAD_COUNT",
    "OMP_NUM_THREADS",
    "OPENBLAS_NUM_THREADS",
    "VECLIB_MAXIMUM_THREADS",  # Apple's Accelerate, which is the BLAS of NumPy and PyTorch on macOS
)
SCRIPT_THREAD_VARIABLES = ("MKL_NUM_THREADS", "PJRT_NPROC")  # JAX ignores OMP_NUM_THREADS


class Child:
    """A running peer process, which waits for `send_bootstrap` before it joins its cluster.

    Linux kills it when the thread that created it exits.

    Args:
        command: What to run; ``--lifeline FD`` is added.
        log: The file to which stdout and stderr are appended.

    Raises:
        OSError: The process could not be created, e.g. for lack of memory.
    """

    def __init__(self, command: PeerCommand, log: Path) -> None:
        self._log = log
        read, self._lifeline = os.pipe()
        try:
            with open(log, "ab", opener=private_opener) as output:
                self._log_offset = output.tell()
                self.process = subprocess.Popen(
                    command.argv("--lifeline", str(read)),
                    stdin=subprocess.DEVNULL,
                    stdout=output,
                    stderr=output,
                    pass_fds=(read,),
                    start_new_session=True,
                    env={**os.environ, **command.environment},
                )
        except BaseException:
            os.close(self._lifeline)
            raise
        finally:
            os.close(read)
        if command.cores:
            pin(self.process.pid, command.cores)

    def send_bootstrap(self, bootstrap: BootstrapInfo | bytes) -> None:
        """Send the child its cluster's address and secret. Bytes are forwarded unchanged."""
        line = bootstrap if isinstance(bootstrap, bytes) else bootstrap.encode()
        with contextlib.suppress(BrokenPipeError):  # the child exited; its exit code says why
            os.write(self._lifeline, line)

    def close_lifeline(self) -> None:
        """Close the pipe that keeps the child alive, so that it exits without draining.

        Idempotent.
        """
        if self._lifeline >= 0:
            os.close(self._lifeline)
            self._lifeline = -1

    def tail(self) -> str:
        """Return the end of this process's output."""
        return read_tail(self._log, self._log_offset)


def read_tail(log: Path, offset: int = 0) -> str:
    """Return the last `MAX_LOG_BYTES` of a file from ``offset`` on; empty if it is unreadable."""
    with contextlib.suppress(OSError), log.open("rb") as file:
        file.seek(max(log.stat().st_size - MAX_LOG_BYTES, offset))
        return file.read(MAX_LOG_BYTES).decode(errors="replace")
    return ""


def stop_children(children: Collection[Child], grace: float = STOP_TIMEOUT) -> None:
    """Tell child processes to exit, and kill those that still run after ``grace`` seconds."""
    for child in children:
        child.close_lifeline()
    try:
        _wait(children, grace)
    finally:
        for child in children:
            if child.process.poll() is None:
                kill_group(child.process.pid)
        _wait(children, KILL_TIMEOUT)


def _wait(children: Collection[Child], timeout: float) -> None:
    deadline = time.monotonic() + timeout
    for child in children:
        with contextlib.suppress(subprocess.TimeoutExpired):
            child.process.wait(max(deadline - time.monotonic(), 0.0))


def partition_cores(count: int) -> list[set[int]]:
    """Split this process's CPU affinity into ``count`` disjoint sets of cores.

    With fewer cores than ``count``, all sets are empty, which means no pinning.
    """
    cores = sorted(allowed_cores())
    total = len(cores)
    if total < count:
        return [set()] * count
    return [set(cores[total * i // count : total * (i + 1) // count]) for i in range(count)]


def cleared_settings() -> dict[str, str]:
    """Return overrides that clear this machine's peer settings, as a launcher configures its peers."""
    prefixes = tuple(f"PARAMSERVER_{section}__" for section in ("CLUSTER", "DEVICE", "STATUS"))
    return {name: "" for name in os.environ if name.startswith(prefixes)}


def gpu_environment(ids: Collection[int | str]) -> dict[str, str]:
    """Return the variables that limit NVIDIA's, AMD's and Intel's OpenCL drivers to some GPUs."""
    names = ("CUDA_VISIBLE_DEVICES", "GPU_DEVICE_ORDINAL", "ZE_AFFINITY_MASK")
    return dict.fromkeys(names, ",".join(map(str, ids))) if ids else {}
