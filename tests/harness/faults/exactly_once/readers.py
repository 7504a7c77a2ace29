"""Readers that pull continuously and detect stale or non-monotonic reads."""

from __future__ import annotations

import asyncio
import contextlib
import time

import numpy as np
import numpy.typing as npt

from paramserver.cluster.chain import READ_LEASE_DURATION
from paramserver.errors import NotReady, RequestFailed
from tests.harness.faults.exactly_once.marks import PARTS
from tests.harness.faults.exactly_once.tables import MarkedTable

REQUEST_INTERVAL = 0.02
"""Seconds between two pulls."""


class Reader:
    """Checks that each pull includes all pushes seen before or acknowledged a read lease ago.

    ``acknowledged_at`` holds each push's acknowledgment time, or infinity.

    Attributes:
        missed: The pushes that a pull should have included but did not.
    """

    def __init__(self, table: MarkedTable, acknowledged_at: npt.NDArray[np.float64]) -> None:
        self._table = table
        self._acknowledged_at = acknowledged_at
        self._seen = np.zeros((PARTS, len(acknowledged_at)), np.int64)
        self.missed: set[int] = set()
        self.pulls = 0

    def __repr__(self) -> str:
        return f"<Reader, {self.pulls} pulls, {len(self.missed)} pushes missed>"

    async def run(self) -> None:
        """Pull until cancelled."""
        while True:
            with contextlib.suppress(RequestFailed, NotReady):  # timed out
                await self.pull()
            await asyncio.sleep(REQUEST_INTERVAL)

    async def pull(self) -> None:
        """Pull once and check the weights.

        Raises:
            RequestFailed, NotReady: The pull timed out.
        """
        due = self._acknowledged_at < time.monotonic() - READ_LEASE_DURATION
        self.compare(await self._table.counts(), due)
        self.pulls += 1

    def compare(self, counts: npt.NDArray[np.int64], due: npt.NDArray[np.bool_]) -> None:
        """Record the pushes that ``counts`` [PARTS, pushes] lacks, though seen before or ``due``."""
        missed = counts < np.maximum(self._seen, due)
        self.missed.update(np.flatnonzero(missed.any(axis=0)).tolist())
        self._seen = np.maximum(self._seen, counts)
