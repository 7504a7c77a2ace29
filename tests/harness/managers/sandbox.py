"""Namespaces with only a loopback interface, in which no process outlives the test."""

from __future__ import annotations

import contextlib
import os
import subprocess
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

import psutil
import pytest

from tests.harness.process import environment


@dataclass(frozen=True)
class Sandbox:
    """Network and PID namespaces that share the file system with the test.

    Attributes:
        init: The PID, outside the sandbox, of its first process.
    """

    init: int

    @property
    def prefix(self) -> list[str]:
        """The words before a command that runs inside. The command is a child of that process."""
        user = ["--user", "--preserve-credentials"] if os.geteuid() else []
        enter = ["nsenter", f"--target={self.init}", *user, "--net", "--pid", "--mount", "--wd=."]
        # That directory is on the outer mounts, where renaming to an absolute path fails (EXDEV).
        return [*enter, "sh", "-c", 'cd "$(pwd -P)" && exec "$@"', "sh"]

    def run(
        self,
        command: Sequence[str | Path],
        env: Mapping[str, str] | None = None,
        *,
        cwd: Path | None = None,
        seconds: float = 120.0,
    ) -> subprocess.CompletedProcess[str]:
        """Run a command to completion, with ``env`` added to the environment."""
        return subprocess.run(
            [*self.prefix, *command],
            cwd=cwd,
            env=environment(**(env or {})),
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=seconds,
            check=False,
        )

    def start(
        self, command: Sequence[str | Path], log: Path, env: Mapping[str, str] | None = None
    ) -> None:
        """Start a daemon, which lives until the sandbox ends, and appends its output to ``log``."""
        with log.open("ab") as output:
            subprocess.run(
                [*self.prefix, "setsid", "--fork", *command],
                env=environment(**(env or {})),
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                check=True,
            )

    def processes(self) -> dict[psutil.Process, list[str]]:
        """Return the live processes inside with their command lines; their PIDs are the outer ones."""
        namespace = os.readlink(f"/proc/{self.init}/ns/pid")
        found = {}
        for process in psutil.process_iter():
            with contextlib.suppress(OSError, psutil.Error):
                inside = os.readlink(f"/proc/{process.pid}/ns/pid") == namespace
                if inside and (words := process.cmdline()):
                    found[process] = words
        return found

    def peers(self) -> dict[str, psutil.Process]:
        """Return the launched peers' processes by name."""
        return {
            words[words.index("--name") + 1]: process
            for process, words in self.processes().items()
            if Path(words[0]).name.startswith("python")
            and "--name" in words
            and {"start", "worker"} & set(words)
        }


@contextlib.contextmanager
def open_sandbox() -> Iterator[Sandbox]:
    """Yield a new sandbox, and kill everything in it afterwards. Skips the test if not permitted."""
    user = ["--map-root-user"] if os.geteuid() else []
    # Slurm resolves no name without a second address. The shell stays, to reap orphans.
    script = "ip link set lo up && ip addr add 127.0.0.2/8 dev lo && cat; true"
    unshare = ["unshare", *user, "--net", "--pid", "--fork", "--kill-child", "--mount-proc"]
    command = ["env", *unshare, "sh", "-c", script]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder:
        assert holder.stdout is not None
        assert holder.stdin is not None
        with contextlib.suppress(BrokenPipeError):  # `cat` repeats this, so it exists from then on
            os.write(holder.stdin.fileno(), b"ready\n")
        if not holder.stdout.readline():
            pytest.skip("NO NETWORK OF ONE'S OWN: that needs unshare, ip and the right to use them")
        (init,) = psutil.Process(holder.pid).children()
        yield Sandbox(init.pid)


def wait_for(condition: Callable[[], object], what: Callable[[], object], seconds: float) -> None:
    """Poll ``condition`` until it is true; on a timeout, fail with the text of ``what()``."""
    deadline = time.monotonic() + seconds
    while not condition():
        assert time.monotonic() < deadline, f"timed out after {seconds:g} s: {what()}"
        time.sleep(0.25)
