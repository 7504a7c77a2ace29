"""The worker that runs the code after a script's loop maps the final rows, on any machine."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any
from unittest import mock

import numpy as np
import pytest

from nodes.frameworks.driver.roster import Roster
from nodes.frameworks.driver.service import ScriptService
from nodes.frameworks.messages import MAX_BYTES_PER_FETCH, FetchModelFile
from nodes.frameworks.worker import link
from nodes.frameworks.worker.output import Output
from paramserver.checkpoint.rows import add_rows
from paramserver.checkpoint.tensors import write_safetensors
from paramserver.config.spec.rows import coalesce
from paramserver.errors import BadMessage
from tests.harness.cluster import cluster


def is_mapped(path: Path) -> bool:
    return str(path) in Path("/proc/self/maps").read_text()


async def test_rows_are_mapped_in_place_or_downloaded(
    tmp_path: Path, rng: np.random.Generator, monkeypatch: pytest.MonkeyPatch
) -> None:
    path, ids = tmp_path / "model.safetensors", np.arange(MAX_BYTES_PER_FETCH // 1000)
    weights = rng.random((len(ids), 300), np.float32)
    write_safetensors(path, {}, {})
    add_rows(path, {"t": coalesce(ids, weights)})
    async with cluster(both=1) as running:
        host, unused = running.host, mock.Mock()
        service = ScriptService(Roster("r", (), "here"), "r", host, unused, frozenset(), print)
        service._model_file = path
        worker = link.DriverLink(running.peers[0], "r", Output())
        worker._address = host.address
        with pytest.raises(BadMessage, match="has only"):
            await worker._request(FetchModelFile(1 << 30, 1))

        def elsewhere(name: str, *arguments: Any) -> Any:
            """Another machine has an unrelated file at that path."""
            return open(os.devnull if name == str(path) else name, *arguments)

        with monkeypatch.context() as patch:
            patch.setattr(link, "open", elsewhere, raising=False)
            downloaded = await worker.fetch_rows()
        assert not is_mapped(path)
        shared = await worker.fetch_rows()
        assert is_mapped(path)
    for rows in (downloaded, shared):
        np.testing.assert_array_equal(rows["t"].lookup(ids), weights)
