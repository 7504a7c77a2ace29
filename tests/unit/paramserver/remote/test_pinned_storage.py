"""Pins on a real file system. `tests/system/simulation/test_takeover.py` covers the copying."""

from __future__ import annotations

from pathlib import Path

import pytest

from paramserver.checkpoint import BEST_FILE, LocalDirectory
from paramserver.errors import BlobUnavailable
from paramserver.remote import PinnedStorage, RunWriter, StoredRun
from paramserver.remote.detached.stored import part_of


def test_a_replaced_file_stays_until_its_last_reader_has_left(tmp_path: Path) -> None:
    storage = LocalDirectory(tmp_path)
    stored = StoredRun(storage, "run")
    writer = RunWriter(stored, stored.submit(part_of(b"{}", 0), 0.0), tmp_path)
    pinned = PinnedStorage(storage, "run")
    served = StoredRun(pinned, "run")
    (tmp_path / BEST_FILE).write_bytes(b"first")
    writer.sync({})
    (part,) = stored.read_index(writer.state)[BEST_FILE]
    assert pinned.pin("laptop", "download") == (writer.state, True)
    pinned.pin("standby", "copy")

    (tmp_path / BEST_FILE).write_bytes(b"the second")
    writer.sync({})
    pinned.pin("laptop", "logs")
    pinned.unpin(["standby"])
    assert served.read_part(part) == b"first"

    pinned.pin("laptop", "download")
    with pytest.raises(BlobUnavailable):
        served.read_part(part)
    pinned.unpin(["laptop"])
    assert not storage.list("pins")
