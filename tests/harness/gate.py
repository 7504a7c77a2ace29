"""Lets a test hold a training script's loop at a step."""

import os
import time
from pathlib import Path

CRAWL_SECONDS = 1.0


def gate(step: int) -> None:
    """Call this first in a loop's body. It does nothing unless `Gate.env` is set."""
    if "GATE" not in os.environ:
        return
    directory = Path(os.environ["GATE"])
    while True:
        block_at, crawl_at = map(int, (directory / "limits").read_text().split())
        if step < block_at:
            break
        (directory / f"{os.getpid()}-at-{block_at}").touch()
        time.sleep(0.05)
    if step >= crawl_at:
        (directory / f"{os.getpid()}-at-{crawl_at}").touch()
        time.sleep(CRAWL_SECONDS)


class Gate:
    """The test's side of `gate`, which keeps its files in a new directory."""

    def __init__(self, directory: Path, step: int) -> None:
        self._directory = directory
        directory.mkdir()
        self.env = {"GATE": str(directory)}
        self.move(step)

    def move(self, step: int, *, crawl: bool = False) -> None:
        """Let the script train up to ``step``, where it blocks or slows to a crawl."""
        self._step = step
        never = 1 << 60
        part = self._directory / "part"
        part.write_text(f"{never} {step}" if crawl else f"{step} {never}")
        part.replace(self._directory / "limits")

    def arrived(self) -> list[int]:
        """Return the PIDs of the workers that have reached the gate."""
        markers = self._directory.glob(f"*-at-{self._step}")
        return sorted(int(path.name.partition("-")[0]) for path in markers)
