"""The client library, which pulls weights from the tables of a cluster and pushes gradients to them.

A client stores no table (`paramserver.shard` does) and runs no training loop (`paramserver.training`
does, using this package). Start reading at `connect`, and then read `table` and `routing`.

    connect           connects to a cluster, and creates, opens and drops tables
    table, sparse     the handles to a dense table and to a sparse table
    sync, thread      blocking versions of the client and of the handles, and their event loop
    signals           defers signal handlers while a caller runs that loop
    forwarding        reaches a peer at the given address, if it advertises another
    vectors           linear algebra on the shards, for solvers
    values, results   the conversion of a user's arrays, and the results of pulls and pushes
    layout, selection find a table's arrays by name, and the elements that a call moves
    statistics        refuses running statistics among a table's trained weights
    routing, retry    send a request to the slices' primaries, and retry it after a failure
    pulls             pulls the weights of slices
    pushes, window    send an SSP or ASP push, and limit those that a handle has in flight
    deltas/           the exchanges of a worker that trains with deltas, and their rules
    shadows           pulls compressed weights
    steps             pushes the partial sums of a BSP step, and waits for the step
    versions          makes a pull of a BSP table return one step from all slices
    rows              pulls and scans rows, and lays out the rows of a push
    parquet           writes rows to a Parquet file, and reads them from such files
    packing           converts between values and the bytes of a versioned table
    publishing        publishes the versions of a versioned table, waits for them, and pulls them
    checkpoints       requests a table's checkpoint, and waits for a restore
    operator          administrative requests, such as stopping a run or draining a peer
    run_config        reads a run's configuration from the coordinator
"""

from typing import TYPE_CHECKING

from paramserver.base.exports import lazy_exports

if TYPE_CHECKING:
    from paramserver.client.checkpoints import request_checkpoint
    from paramserver.client.connect import open_client
    from paramserver.client.deltas.cycles import (
        MAX_FRAGMENTS,
        MAX_OVERHEAD,
        PROBES,
        Cycle,
        fit_cycle,
    )
    from paramserver.client.deltas.drift import Distances, DriftControl, StepClip
    from paramserver.client.deltas.exchange import DeltaExchange, Fragment, PreparedDelta
    from paramserver.client.deltas.spacing import Spacing
    from paramserver.client.operator import Operator
    from paramserver.client.results import PulledTable, PushResult
    from paramserver.client.retry import SCHEDULER_UNAVAILABLE, Deadline, RetryState, retry_until
    from paramserver.client.routing import GroupCall, Router, find_table
    from paramserver.client.rows import RowCursor
    from paramserver.client.run_config import (
        cluster_flags,
        list_members,
        list_runs,
        read_run_config,
    )
    from paramserver.client.steps import (
        MAX_ORDERING_DELAY,
        Overlapped,
        PartialSum,
        Remote,
        StepOutcome,
        StepPush,
    )
    from paramserver.client.sync import SyncSparseTable
    from paramserver.client.table import TableClient
    from paramserver.client.values import MAX_EXACT_INTEGER
    from paramserver.client.vectors import GRADIENT, WEIGHTS, TableVectors
else:
    __getattr__ = lazy_exports(__name__)
