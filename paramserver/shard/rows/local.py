"""The sparse tables of a script that runs without a cluster. No I/O."""

from __future__ import annotations

from paramserver.base import Floats
from paramserver.config import Keys, RowBlock, Rows, TableSpec
from paramserver.errors import NonFinite
from paramserver.shard.rows.partition import RowMemory, RowPartition
from paramserver.shard.rows.update import RowGradients, RowUpdate, read_page, read_rows
from paramserver_kernels.errors import NotFinite


class LocalRows:
    """Holds all rows of a table in this process, and updates them as a shard would.

    The methods are those of `nodes.frameworks.member.rows.MemberRows`, for the current step.
    """

    def __init__(self, spec: TableSpec) -> None:
        self._partition = RowPartition(spec, RowMemory())

    def pull_rows(self, step: int, table: int, keys: Keys, training: bool) -> Floats:
        """Return the weights of ascending, distinct keys."""
        return read_rows(table, [(self._partition, keys, step)], zeros=not training)[0]

    def push_rows(self, step: int, rows: Rows) -> None:
        """Apply a step's gradient."""
        update = RowUpdate([RowGradients(self._partition, rows, 1.0)], 1)
        try:
            update.compute()
        except NotFinite as error:
            raise NonFinite(f"step {step}: {error}: lower the learning rate") from None
        update.reserve()
        update.apply()
        self._partition.flush()
        self._partition.trim(0, 0)

    def all_rows(self, step: int, table: int) -> RowBlock:
        """Return a copy of a sparse table's keys and weights."""
        return read_page(self._partition, table, step, 0, 1 << 62)[0]
