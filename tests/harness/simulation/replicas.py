"""Checks that the replicas of a slice hold the same rows."""

from __future__ import annotations

import numpy as np

from paramserver.shard.replication.messages import ReplicateSlices, ReplicateSlicesReply, SliceBatch
from paramserver.shard.rows.partition import RowPartition, lacks_row
from paramserver.shard.rows.store import is_absent
from tests.harness.simulation.cluster import Cluster
from tests.harness.simulation.loop import Process

COMPARE_EVERY = 5
"""One in this many batches is checked, and every snapshot. A difference rarely goes away again."""


class ReplicaChecker:
    """Compares a backup with its predecessor as it acknowledges a batch.

    The comparison covers the weights, the optimizer state, the stamps and the admission counters.
    """

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._batches = 0

    def on_reply(self, client: Process, process: Process, request: object, reply: object) -> None:
        """Check a reply from ``process`` to ``client``."""
        if not (isinstance(request, ReplicateSlices) and isinstance(reply, ReplicateSlicesReply)):
            return
        for batch in request.batches:
            if batch.rows is None or batch.slice not in reply.slices:
                continue
            self._batches += 1
            if batch.rows.snapshot or self._batches % COMPARE_EVERY == 0:
                self._compare(client, process, request.table, batch)

    def _compare(self, sender: Process, backup: Process, table: str, batch: SliceBatch) -> None:
        """Compare the batch's version; after a snapshot, also the steps that it can undo."""
        mine = self._rows(sender, table, batch)
        theirs = self._rows(backup, table, batch)
        if mine is None or theirs is None or batch.rows is None:
            return
        undone = batch.rows.updates if batch.rows.snapshot else 0
        oldest = max(batch.n - undone, mine.n - len(mine.log), theirs.n - len(theirs.log))
        for n in range(oldest, batch.n + 1):
            if not _agree(mine, theirs, n):
                self._cluster.fabric.loop.violations.append(
                    f"{sender.name} and {backup.name} have different rows in slice "
                    f"{table}/{batch.slice} at update {n}"
                )

    def _rows(self, process: Process, table: str, batch: SliceBatch) -> RowPartition | None:
        """Return a process's rows of a batch's slice, if it can still read the batch's version."""
        member = self._cluster.member(process.name)
        if member.process is not process or member.peer is None or member.peer._replicator is None:
            return None
        replicated = member.peer._replicator._tables.get(table)
        local = replicated.slices.get(batch.slice) if replicated is not None else None
        if local is None or local.replica.position.chain_version != batch.chain_version:
            return None
        rows = (local.primary or local.backup).rows
        return rows if rows is not None and 0 <= rows.n - batch.n <= len(rows.log) else None


def _agree(one: RowPartition, other: RowPartition, n: int) -> bool:
    one.flush()
    other.flush()
    for store, (mine, theirs) in enumerate(zip(one.stores, other.stores, strict=True)):
        keys = np.union1d(mine.keys(), theirs.keys())
        both = [partition.read(store, keys, n) for partition in (one, other)]
        for records in both:
            is_table = store < len(one.tables)
            records[
                lacks_row(one.tables[store], records, n) if is_table else is_absent(records)
            ] = 0
        if both[0].tobytes() != both[1].tobytes():
            return False
    return True
