"""The metrics of a run on its test data, from what its workers counted."""

from __future__ import annotations

import logging
from typing import Any

from nodes.data.schema import Schema
from nodes.errors import DataError
from nodes.inference.metrics import figures
from nodes.inference.tally import merge, unpack
from paramserver.errors import ParamserverError
from paramserver.peer.peer import Peer
from paramserver.scheduler.evaluation import RANGE
from paramserver.spec.run import RunSpec
from paramserver.training.result import Result
from paramserver.wire.messages.scheduler import FetchEvalStats

log = logging.getLogger(__name__)

TABLES = ("classes", "confusion", "targets")
MAX_TABLE_ROWS = 200
"""Longer tables are omitted from a run's result; ``paramserver evaluate --json`` has them."""


def without_long_tables(metrics: dict[str, Any]) -> dict[str, Any]:
    """Return `metrics` with None in place of each table of more than `MAX_TABLE_ROWS` rows."""
    return metrics | {key: None for key in TABLES if len(metrics.get(key) or ()) > MAX_TABLE_ROWS}


async def add_test_metrics(result: Result, schema: Schema, spec: RunSpec, peer: Peer) -> None:
    """Add the metrics of the test data to a run's result; ``peer`` asks the scheduler for them.

    There are none if a worker or the scheduler is of a release that does not count.
    """
    examples = spec.test_examples
    if result.test_loss is None:
        return
    try:
        parts = [unpack(await _counted(at, spec, peer), schema) for at in range(0, examples, RANGE)]
        tally = merge(parts)
        if tally.rows != examples * schema.positions:
            raise DataError(f"{tally.rows:,} rows were counted of {examples:,} test examples")
        result.metrics |= without_long_tables(figures(schema, tally))
    except (ParamserverError, ArithmeticError) as error:
        log.warning("the test data have a loss, but no metrics: %s", error)


async def _counted(start: int, spec: RunSpec, peer: Peer) -> bytes:
    """Bring what a worker counted on the range of test examples that begins at ``start``."""
    found = b""
    while True:
        ask = FetchEvalStats(run=spec.name, start=start, offset=len(found))
        answer = await peer.pool.request(peer.runs.address(spec.name), ask, timeout=spec.timeout)
        if not answer.size:
            raise DataError(f"nothing was counted from test example {start:,} on")
        found += answer.chunk
        if not answer.chunk or len(found) >= answer.size:
            return found
