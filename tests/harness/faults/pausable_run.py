"""A multi-process training run that can be suspended and resumed, in part or as a whole.

    with PausableRun(directory, "bsp") as run:
        run.freeze("everything")
        time.sleep(3)
        run.thaw()
        print(run.seconds_until_recovered(5.0), run.finish())

One shard, which is also the scheduler, and two workers train on digits. They are children of
`paramserver train`, or standalone peers that coordinate through ZooKeeper.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import signal
import subprocess
import sys
import time
import urllib.request
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, Literal

from safetensors.numpy import load_file
from xxhash import xxh3_128_hexdigest

from paramserver.config.spec.slicing import MIN_SLICE_BYTES
from tests.harness.process import ROOT, peers_of, signal_all

START_TIMEOUT = 60.0
FINISH_TIMEOUT = 120.0

DRIVER = "train"
SCHEDULER = "shard-0"
WORKERS = ("worker-0", "worker-1")

FreezeTarget = Literal["everything", "scheduler", "worker", "workers"]
"""The processes to freeze: all of them, the scheduler's peer alone, one worker, or both."""


class WaitFailed(Exception):
    """A wait timed out or the run ended early; the message includes the driver's log."""


class PausableRun:
    """A context manager that starts a run in ``directory`` and kills its processes on exit.

    With a ``zookeeper`` address the peers are standalone; otherwise `paramserver train` starts them.
    ``options`` are extra arguments for `paramserver train`.
    """

    def __init__(
        self,
        directory: Path,
        consistency: str,
        zookeeper: str | None = None,
        *,
        epochs: int = 100,
        timeout: float = 2.0,
        options: Sequence[str] = (),
    ) -> None:
        self._directory = directory
        self._output = directory / "run"
        self._zookeeper_args = ("--zookeeper", zookeeper) if zookeeper is not None else ()
        self._timeout_args = ("--set", f"cluster.timeout={timeout}")
        self._train = [
            *("train", "digits", "--json", "--consistency", consistency, "--epochs", str(epochs)),
            *("--set", f"cluster.min_slice_bytes={MIN_SLICE_BYTES}", "--set", "mode=gradient"),
            *("--output", str(self._output), *self._timeout_args, *options),
        ]
        self._processes: dict[str, subprocess.Popen[bytes]] = {}
        self._thawed = 0.0

    def __repr__(self) -> str:
        return f"<PausableRun in {self._directory}: {', '.join(self._processes)}>"

    def __enter__(self) -> PausableRun:
        try:
            self._launch()
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        signal_all(self._pids("everything"), signal.SIGCONT)
        for process in self._processes.values():
            process.kill()
            process.communicate()

    # Public interface

    def freeze(self, target: FreezeTarget) -> None:
        """Send SIGSTOP to the selected processes."""
        signal_all(self._pids(target), signal.SIGSTOP)

    def thaw(self) -> None:
        """Send SIGCONT to all processes."""
        signal_all(self._pids("everything"), signal.SIGCONT)
        self._thawed = time.monotonic()

    def seconds_until_recovered(self, within: float) -> float:
        """Return the seconds from `thaw` until every worker has reported new work.

        Raises:
            WaitFailed: That took longer than ``within`` seconds, or the run ended first.
        """
        first = self._workers()

        def recovered() -> bool:
            seen = self._workers()
            if not any(first.values()):  # the scheduler had not responded yet
                first.update(seen)
            return all(seen[name] not in (None, first[name]) for name in WORKERS)

        self.wait_until(recovered, self._thawed + within - time.monotonic())
        return time.monotonic() - self._thawed

    def wait_until(self, condition: Callable[[], bool], within: float = FINISH_TIMEOUT) -> None:
        """Wait until ``condition()`` is true.

        Raises:
            WaitFailed: That took longer than ``within`` seconds, or the run ended first.
        """
        end = time.monotonic() + within
        while not condition():
            if time.monotonic() > end or self._processes[DRIVER].poll() is not None:
                raise WaitFailed(f"condition not met within {within:.1f} s: {self.stderr}")
            time.sleep(0.02)

    def finish(self) -> tuple[int, dict[str, Any]]:
        """Wait for the run's end; return the exit code of `paramserver train`, and its result."""
        driver = self._processes[DRIVER]
        out, _ = driver.communicate(timeout=FINISH_TIMEOUT)
        return driver.returncode, json.loads(out)

    def terminate(self) -> None:
        """Send SIGTERM to `paramserver train`."""
        self._processes[DRIVER].terminate()

    @property
    def stderr(self) -> str:
        """The stderr output of `paramserver train` so far."""
        return self._log(DRIVER).read_text(errors="replace")

    def model(self) -> str:
        """Return a digest of the final weights."""
        tensors = load_file(self._output / "model.safetensors")
        return xxh3_128_hexdigest(b"".join(tensors[name].tobytes() for name in sorted(tensors)))

    # Processes

    def _launch(self) -> None:
        if self._zookeeper_args:
            for name in (SCHEDULER, *WORKERS):
                command = "start" if name == SCHEDULER else "worker"
                self._start(
                    name,
                    "paramserver",
                    command,
                    "--name",
                    name,
                    *self._zookeeper_args,
                    *self._timeout_args,
                )
            both = ("--set", f"cluster.min_workers={len(WORKERS)}")
            self._start(DRIVER, "paramserver", *self._train, *self._zookeeper_args, *both)
        else:
            topology = ("--shards", "1", "--workers", str(len(WORKERS)))
            self._start(DRIVER, "paramserver", *self._train, *topology)
        self.wait_until(lambda: None not in self._workers().values(), START_TIMEOUT)

    def _start(self, name: str, module: str, *arguments: str) -> None:
        paths = os.pathsep.join(filter(None, (os.environ.get("PYTHONPATH"), str(ROOT))))
        with self._log(name).open("wb") as log:
            self._processes[name] = subprocess.Popen(
                [sys.executable, "-m", module, *arguments],
                cwd=self._directory,
                env={**os.environ, "PYTHONPATH": paths},
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE if name == DRIVER else log,
                stderr=log,
                start_new_session=True,
            )

    def _log(self, name: str) -> Path:
        own = self._zookeeper_args or name == DRIVER
        return (self._directory if own else self._output) / f"{name}.log"

    def _pids(self, target: FreezeTarget) -> list[int]:
        pids = {name: process.pid for name, process in self._processes.items()}
        pids |= peers_of(pids[DRIVER]) if DRIVER in pids else {}
        names = {
            "everything": tuple(pids),
            "scheduler": (SCHEDULER,),
            "worker": WORKERS[:1],
            "workers": WORKERS,
        }
        return [pids[name] for name in names[target]]

    # Work

    def _workers(self) -> dict[str, tuple[int, int] | None]:
        """Return each worker's incarnation and count of examples, as the scheduler sees them.

        The value is None for a worker that is absent or has not reported any examples.
        """
        seen: dict[str, Any] = {}
        with contextlib.suppress(OSError):  # the scheduler has not started, or is frozen
            log = self._log(SCHEDULER).read_text(errors="replace")
            for page in re.findall(r"status page (http://[\d.:]+)/", log)[-1:]:
                with urllib.request.urlopen(f"{page}/status", timeout=1.0) as reply:
                    seen = (json.load(reply)["run"] or {}).get("workers", {})
        return {
            name: (seen[name]["incarnation"], seen[name]["examples"])
            if name in seen and seen[name]["examples"]
            else None
            for name in WORKERS
        }
