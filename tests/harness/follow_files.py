"""Daily files of clicks, and a command that follows them."""

from __future__ import annotations

import signal
from pathlib import Path
from typing import Any

from paramserver.checkpoint import Version, VersionReader
from tests.harness.process import Running

FOLLOW = ("--label", "clicked", "--follow", "--device", "numpy", "--json")
PROMPT = ("follow.settle=0", "follow.poll=0.01", "train.microbatches=2")
OPTIONS = (*FOLLOW, *(word for key in PROMPT for word in ("--set", key)))


def clicks(day: int, rows: int = 60) -> bytes:
    """Return a CSV file with ten users, of whom two are new since the day before."""
    lines = [f"{2 * day + row % 10},{(row + day) % 7}.5,{row % 2}\n" for row in range(rows)]
    return "".join(["user_id,price,clicked\n", *lines]).encode()


def deliver(folder: Path, name: str, content: bytes) -> None:
    """Make a file appear at once."""
    (folder / name).parent.mkdir(parents=True, exist_ok=True)
    (folder / ".next").write_bytes(content)
    (folder / ".next").replace(folder / name)


def newest(run: Path) -> Version:
    """Return a run's newest version, or one with the number 0."""
    listed = VersionReader(run).list()
    return listed[0].version if listed else Version()


def stop_at(command: Running, run: Path, version: int) -> dict[str, Any]:
    """Stop a follow run once it has committed a version, and return its result."""
    command.wait_until(lambda: newest(run).number == version, 100)
    command.signal(signal.SIGTERM)
    _, result = command.finish()
    assert result["status"] == "stopped", command.stderr
    return result
