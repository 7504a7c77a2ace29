"""Readers that pull all the time, and notice if a push that they must see is not there."""

from __future__ import annotations

import asyncio
import contextlib
import time

import numpy as np
import numpy.typing as npt

from paramserver.client.table import TableClient
from paramserver.cluster.chain import READ_LEASE_DURATION
from paramserver.errors import NotReady, RequestFailed
from tests.harness.faults.exactly_once.marks import PARTS, Marks

REST = 0.02
"""Seconds between two pulls."""


class Reader:
    """Sees each push that it saw before, and each that was acknowledged a second before it asks.

    ``acknowledged_at`` has the time of each push's acknowledgement, infinity without one. ``missed``
    has the pushes that the weights lacked nevertheless.
    """

    def __init__(
        self, table: TableClient, marks: Marks, acknowledged_at: npt.NDArray[np.float64]
    ) -> None:
        self._table = table
        self._marks = marks
        self._acknowledged_at = acknowledged_at
        self._seen = np.zeros((PARTS, len(acknowledged_at)), np.int64)
        self.missed: set[int] = set()
        self.pulls = 0

    def __repr__(self) -> str:
        return f"<Reader, {self.pulls} pulls, {len(self.missed)} pushes missed>"

    async def run(self) -> None:
        """Pull until cancelled."""
        while True:
            with contextlib.suppress(RequestFailed, NotReady):  # no answer within the timeout
                await self.pull()
            await asyncio.sleep(REST)

    async def pull(self) -> None:
        """Pull once, and compare.

        Raises:
            RequestFailed, NotReady: there was no answer within the timeout.
        """
        due = self._acknowledged_at < time.monotonic() - READ_LEASE_DURATION
        self.compare(self._marks.counts(await self._table.pull()), due)
        self.pulls += 1

    def compare(self, counts: npt.NDArray[np.int64], due: npt.NDArray[np.bool_]) -> None:
        """Compare how often each part (row) has each push with what was seen, and what is ``due``."""
        missed = counts < np.maximum(self._seen, due)
        self.missed.update(np.flatnonzero(missed.any(axis=0)).tolist())
        self._seen = np.maximum(self._seen, counts)
