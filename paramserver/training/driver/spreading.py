"""Gives a run's table enough slices for its hosts, so that no host sends much more than the others.

The leader balances the slices, but cannot split them. So each attempt starts with enough for the hosts
that it expects. If many more arrive, the driver saves a checkpoint and starts another attempt from it.
"""

from __future__ import annotations

import math

from paramserver.config import TableRunSpec, async_multiple_for, slice_multiple_for

MAX_IMBALANCE = 4 / 3
"""The most of its even share of an asynchronous run's slices that a host keeps without a restart."""
SETTLING_SECONDS = 10.0
"""How long the number of hosts must be constant before a run restarts, since hosts arrive in groups."""


class Outgrown(Exception):
    """Signals that the run has saved a checkpoint, from which it should resume with more slices."""


def spread_over(spec: TableRunSpec, hosts: int, *, has_trained: bool) -> TableRunSpec:
    """Return a specification with enough slices for ``hosts``, or ``spec`` itself if it needs no more.

    Slices do not affect an update, which is elementwise. But a global norm, a codec and a solver's dot
    products work slice by slice, and so round differently with other slices. If the microbatches are
    fixed, the weights must not depend on the hosts. The first two then get the slices for one host per
    microbatch, which is as many as can compute. A solver communicates little, and keeps its slices.

    An asynchronous run that ``has_trained`` keeps its slices unless they exceed `MAX_IMBALANCE`.
    """
    table = spec.table
    is_bsp = table.consistency == "bsp"
    if table.rows or table.min_slice_bytes or spec.uses_solver:
        return spec
    if has_trained and not is_bsp and _is_spread(table.slices, hosts):
        return spec
    rounds_by_slice = table.optimizer.clip_norm is not None or table.compression is not None
    if is_bsp and rounds_by_slice and not spec.elastic_microbatches:
        hosts = table.microbatches
    multiple = (slice_multiple_for if is_bsp else async_multiple_for)(table.size, hosts)
    if multiple <= table.slice_multiple:
        return spec
    return spec.model_copy(update={"table": table.model_copy(update={"slice_multiple": multiple})})


def _is_spread(slices: int, hosts: int) -> bool:
    return math.ceil(slices / max(hosts, 1)) * hosts <= MAX_IMBALANCE * slices


class HostGrowth:
    """Decides when the hosts have outgrown the slices of a running attempt. No I/O."""

    def __init__(self) -> None:
        self._hosts = 0
        self._since = 0.0
        self._delay = SETTLING_SECONDS

    def needs_restart(self, spec: TableRunSpec, hosts: int, now: float) -> bool:
        """Return True if the run should try to restart now. The wait doubles with each try."""
        if hosts != self._hosts:
            self._hosts = hosts
            self._since = now
        if now < self._since + self._delay or spread_over(spec, hosts, has_trained=True) is spec:
            return False
        self._since = now
        self._delay *= 2
        return True
