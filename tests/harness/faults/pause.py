"""A training run of real processes that can be frozen and thawed, in part or as a whole.

    with PausedRun(folder, "bsp") as run:
        run.freeze("everything")
        time.sleep(3)
        run.thaw()
        print(run.seconds_until_back(5.0), run.finish())

One shard, which serves the run as its scheduler, and two workers train digits. They are children of
`node train`, or peers of their own that meet at a ZooKeeper.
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

ROOT = Path(__file__).resolve().parents[3]
STARTS_WITHIN = 60.0
ENDS_WITHIN = 120.0

DRIVER, SCHEDULER, WORKERS = "train", "shard-0", ("worker-0", "worker-1")

What = Literal["everything", "scheduler", "worker", "workers"]
"""The processes to freeze: all of them, the scheduler's peer alone, one worker, or both."""


class NotBack(Exception):
    """A worker did not come back in time, or the run ended; the text says what was seen last."""


class PausedRun:
    """A run in ``folder``; as a context manager it begins, and all of its processes end.

    ``zookeeper`` is the address at which its peers meet; without one they are children of `node train`.
    ``options`` go to `node train` too.
    """

    def __init__(
        self,
        folder: Path,
        consistency: str,
        zookeeper: str | None = None,
        *,
        epochs: int = 100,
        timeout: float = 2.0,
        options: Sequence[str] = (),
    ) -> None:
        self._folder = folder
        self._output = folder / "run"
        self._meet = ("--zookeeper", zookeeper) if zookeeper is not None else ()
        self._pace = ("--set", f"cluster.timeout={timeout}")
        self._train = [
            *("train", "digits", "--json", "--consistency", consistency, "--epochs", str(epochs)),
            *("--output", str(self._output), *self._pace, *options),
        ]
        self._processes: dict[str, subprocess.Popen[bytes]] = {}
        self._thawed = 0.0

    def __repr__(self) -> str:
        return f"<PausedRun in {self._folder}: {', '.join(self._processes)}>"

    def __enter__(self) -> PausedRun:
        try:
            self._begin()
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self._signal(self._pids("everything"), signal.SIGCONT)
        for process in self._processes.values():
            process.kill()
            process.communicate()

    # What a caller does

    def freeze(self, what: What) -> None:
        """Stop processes where they are."""
        self._signal(self._pids(what), signal.SIGSTOP)

    def thaw(self) -> None:
        """Let all processes go on."""
        self._signal(self._pids("everything"), signal.SIGCONT)
        self._thawed = time.monotonic()

    def seconds_until_back(self, within: float) -> float:
        """Return the seconds from the thaw until every worker has brought new work.

        Raises:
            NotBack: that took longer than ``within`` seconds, or the run ended before.
        """
        first = self._workers()

        def back() -> bool:
            seen = self._workers()
            if not any(first.values()):  # the scheduler has not answered before
                first.update(seen)
            return all(seen[name] not in (None, first[name]) for name in WORKERS)

        self.wait_until(back, self._thawed + within - time.monotonic())
        return time.monotonic() - self._thawed

    def wait_until(self, what: Callable[[], bool], within: float = ENDS_WITHIN) -> None:
        """Wait until ``what()`` is true.

        Raises:
            NotBack: that took longer than ``within`` seconds, or the run ended before.
        """
        end = time.monotonic() + within
        while not what():
            if time.monotonic() > end or self._processes[DRIVER].poll() is not None:
                raise NotBack(f"not within {within:.1f} s: {self.said}")
            time.sleep(0.02)

    def finish(self) -> tuple[int, dict[str, Any]]:
        """Wait for the run's end; return the exit code of `node train`, and its result."""
        driver = self._processes[DRIVER]
        out, _ = driver.communicate(timeout=ENDS_WITHIN)
        return driver.returncode, json.loads(out)

    def ask_to_end(self) -> None:
        """Send SIGTERM to `node train`."""
        self._processes[DRIVER].terminate()

    @property
    def said(self) -> str:
        """What `node train` has printed for people."""
        return self._log(DRIVER).read_text(errors="replace")

    def model(self) -> str:
        """Return a digest of the weights that the run ended with."""
        tensors = load_file(self._output / "model.safetensors")
        return xxh3_128_hexdigest(b"".join(tensors[name].tobytes() for name in sorted(tensors)))

    # Processes

    def _begin(self) -> None:
        if self._meet:
            for name in (SCHEDULER, *WORKERS):
                module = "paramserver" if name == SCHEDULER else "nodes"
                self._start(name, module, "start", "--name", name, *self._meet, *self._pace)
            both = ("--set", f"cluster.min_workers={len(WORKERS)}")
            self._start(DRIVER, "nodes", *self._train, *self._meet, *both)
        else:
            topology = ("--shards", "1", "--workers", str(len(WORKERS)))
            self._start(DRIVER, "nodes", *self._train, *topology)
        self.wait_until(lambda: None not in self._workers().values(), STARTS_WITHIN)

    def _start(self, name: str, module: str, *arguments: str) -> None:
        paths = os.pathsep.join(filter(None, (os.environ.get("PYTHONPATH"), str(ROOT))))
        with self._log(name).open("wb") as log:
            self._processes[name] = subprocess.Popen(
                [sys.executable, "-m", module, *arguments],
                cwd=self._folder,
                env={**os.environ, "PYTHONPATH": paths},
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE if name == DRIVER else log,
                stderr=log,
                start_new_session=True,
            )

    def _log(self, name: str) -> Path:
        own = self._meet or name == DRIVER
        return (self._folder if own else self._output) / f"{name}.log"

    def _pids(self, what: What) -> list[int]:
        found = {name: process.pid for name, process in self._processes.items()}
        found |= peers_of(found[DRIVER]) if DRIVER in found else {}
        names = {
            "everything": tuple(found),
            "scheduler": (SCHEDULER,),
            "worker": WORKERS[:1],
            "workers": WORKERS,
        }
        return [found[name] for name in names[what]]

    def _signal(self, pids: Sequence[int], number: signal.Signals) -> None:
        for pid in pids:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, number)

    # Work

    def _workers(self) -> dict[str, tuple[int, int] | None]:
        """Return each worker's incarnation and count of examples, as the scheduler sees them.

        None stands for a worker that is not there, or has brought nothing yet.
        """
        seen: dict[str, Any] = {}
        with contextlib.suppress(OSError):  # it has not begun, or is frozen
            log = self._log(SCHEDULER).read_text(errors="replace")
            for page in re.findall(r"status page (http://[\d.:]+)/", log)[-1:]:
                with urllib.request.urlopen(f"{page}/status", timeout=1.0) as answer:
                    seen = (json.load(answer)["run"] or {}).get("workers", {})
        return {
            name: (seen[name]["incarnation"], seen[name]["examples"])
            if name in seen and seen[name]["examples"]
            else None
            for name in WORKERS
        }


def peers_of(pid: int) -> dict[str, int]:
    """Return the peers that a process started, by name."""
    return {
        words[words.index("--name") + 1]: child
        for child, words in children_of(pid).items()
        if "--name" in words
    }


def children_of(pid: int) -> dict[int, list[str]]:
    """Return the processes that a process started, each with the words of its command line."""
    found = {}
    for listed in Path(f"/proc/{pid}/task").glob("*/children"):
        with contextlib.suppress(OSError):
            for child in listed.read_text().split():
                words = Path(f"/proc/{child}/cmdline").read_bytes().split(b"\0")
                found[int(child)] = [os.fsdecode(word) for word in words]
    return found
