"""A writer or a reader of a versioned table, which runs until it is killed or a call fails.

Usage: ``python -m tests.harness.faults.version_clients NAME ADDRESS JOURNAL``. All clients append the
start and the result of each call to one journal, whose order is therefore that of real time.
"""

from __future__ import annotations

import itertools
import secrets
import sys
from pathlib import Path

import paramserver
from tests.harness.versions import History, tag_of, tagged_weights

TABLE = "policy"
SIZE = 1 << 18
WRITER = "writer"


def main(name: str, address: str, path: str) -> None:
    """Publish versions if ``name`` is `WRITER`, or else pull them."""
    with (
        paramserver.connect_sync(address, timeout=60) as client,
        Path(path).open("a", buffering=1, encoding="utf-8") as journal,
    ):
        table = client.open_table(TABLE)
        number = 0
        for call in itertools.count():
            journal.write(f"{name}\n")
            if name == WRITER:
                tag = secrets.randbits(30)
                number = table.publish(tagged_weights(tag, SIZE))
            else:
                waits = call % 2
                found = table.wait_for_version(newer_than=number) if waits else table.pull_version()
                assert found is not None
                assert found.number >= number + waits
                number = found.number
                tag = tag_of(found.weights)
            journal.write(f"{name} {number} {tag}\n")


class Journal:
    """Checks the clients' journal as it grows; ``seen`` has the last version of each client."""

    def __init__(self, path: Path) -> None:
        path.touch()
        self.path = path
        self.history = History()
        self.pulls = 0
        self.seen: dict[str, int] = {}
        self._at_least: dict[str, int] = {}
        self._offset = 0

    def check(self) -> None:
        """Check the lines that were added since the last call."""
        *lines, _unfinished = self.path.read_text("utf-8")[self._offset :].split("\n")
        for line in lines:
            self._offset += len(line) + 1
            name, *result = line.split()
            if result:
                number, tag = map(int, result)
                self.history.record(number, tag, at_least=self._at_least[name])
                self.seen[name] = number
                self.pulls += name != WRITER
            else:
                self._at_least[name] = self.history.newest + (name == WRITER)


if __name__ == "__main__":
    main(*sys.argv[1:])
