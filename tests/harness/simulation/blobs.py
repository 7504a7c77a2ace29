"""The data of a simulated run: blobs that a worker must fetch before it computes their examples."""

from __future__ import annotations

import asyncio
from dataclasses import asdict, dataclass
from pathlib import Path
from random import Random
from typing import Any

from paramserver.base.files import content_hash
from paramserver.config.spec.run import TableRunSpec
from paramserver.errors import TryAgain
from paramserver.training.blobs.client import BlobClient
from tests.harness.simulation.loop import InvariantViolation, WouldBlock


@dataclass(frozen=True, slots=True)
class SimulatedData:
    """``count`` blobs of ``size`` bytes; ``relayed`` if workers cannot connect to the driver."""

    count: int = 0
    size: int = 3000
    relayed: bool = False

    @classmethod
    def of(cls, spec: TableRunSpec) -> SimulatedData:
        """Return the data that `recipe` put into a run's specification."""
        fields: dict[str, Any] = spec.recipe
        return cls(**fields)

    def recipe(self) -> dict[str, object]:
        """Return the value of ``TableRunSpec.recipe`` for a run with this data."""
        return asdict(self)

    def content(self, index: int) -> bytes:
        """Return a blob."""
        return Random(index).randbytes(self.size)

    def digest(self, index: int) -> str:
        """Return the name of a blob."""
        return content_hash(self.content(index))

    def write(self, directory: Path) -> dict[str, Path]:
        """Write the blobs, and return their files by digest."""
        files = {self.digest(index): directory / f"blob-{index}" for index in range(self.count)}
        for index, path in enumerate(files.values()):
            path.write_bytes(self.content(index))
        return files


class BlobCache:
    """Holds one blob at a time, so that a worker keeps fetching throughout a run."""

    def __init__(self, spec: TableRunSpec, client: BlobClient) -> None:
        self._data = SimulatedData.of(spec)
        self._examples = spec.examples
        self._client = client
        self._index = -1
        self._download: asyncio.Task[bytearray] | None = None
        client._direct = not self._data.relayed

    def require(self, position: int) -> None:
        """Block the compute thread until the blob of an example has arrived."""
        if not self._data.count:
            return
        index = position * self._data.count // self._examples
        if self._download is None or (index != self._index and self._download.done()):
            self._index = index
            self._download = self._client.start(self._data.digest(index))
        download = self._download
        if not download.done():
            raise WouldBlock(download)
        if download.cancelled() or download.exception() is not None:
            self._download = None
            raise TryAgain(
                "the run has ended" if download.cancelled() else f"{download.exception()}"
            )
        if download.result() != self._data.content(index):
            raise InvariantViolation(f"blob {index} arrived with the wrong content")
