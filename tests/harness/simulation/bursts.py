"""Checks that a burst of steps skips no version that somebody needs, and counts how bursts end."""

from __future__ import annotations

import contextlib
from collections import Counter
from collections.abc import Callable, Iterator
from typing import cast
from unittest import mock

from paramserver.shard.dense.transaction import StepTransaction
from paramserver.shard.replication.replicated_table import ReplicatedTable

BURST_ENDS: set[tuple[str, int]] = set()
"""The tables and steps at which the current seed has committed a burst. No earlier step is retained."""


@contextlib.contextmanager
def checked_bursts(fail: Callable[[str], None], events: Counter[str]) -> Iterator[None]:
    """Call ``fail`` if a burst is committed on a slice that has another replica.

    That replica would be several steps behind. The result shows this only if the primary dies between
    two replication messages, which few seeds achieve.
    """
    commit = StepTransaction.commit

    def on_commit(transaction: StepTransaction) -> bool:
        table = transaction._table
        steps = transaction.step - transaction._first
        if not commit(transaction):
            events["discarded bursts"] += 1
            return False
        replicas = cast(ReplicatedTable, table.replication).slices.values()
        if any(local.replica.position.successor for local in replicas):
            fail(f"a burst has left a replica of {table.name} {steps} steps behind")
        BURST_ENDS.add((table.name, transaction.step))
        events["bursts of several steps"] += steps > 1
        events["bursts ended by a checkpoint"] += transaction.step in table.awaited_updates
        events["bursts after a second shard has left"] += table.slices[0].chain_version > 2
        return True

    BURST_ENDS.clear()
    with mock.patch.object(StepTransaction, "commit", on_commit):
        yield
