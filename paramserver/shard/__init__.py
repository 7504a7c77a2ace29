"""The shard, which stores slices of tables, updates and replicates them, and serves pulls and pushes.

A shard does not decide which slices it holds (`paramserver.cluster` does), assign work to workers
(`paramserver.scheduler`), or write files (`paramserver.checkpoint`). Start reading at `handlers`,
which serves pulls and pushes, and then read `slice`.

    service             the shard itself, which follows the cluster map
    handlers/, messages the request handlers, and the requests and replies that they exchange
    replies             the conditions that replies wait for, and the building of replies
    store, table        the shard's tables, and the interface of work on a table
    slice               a slice's replicated state, and what its primary adds to that
    applier, jobs       the queue that runs work in order, and the arithmetic that it runs
    dedup               the detection of retried pushes, and the fencing of evicted workers
    holds               the BSP steps that are kept readable for pulls in progress
    layouts             the names and shapes of the tables' arrays
    pinning, loading    the snapshot of a slice for a checkpoint, and the loading of one
    memory              the allocation and reuse of arrays, and the rule of who owns them
    dense/              updates of dense weights: deltas and their rule, BSP steps, published versions
    rows/               sparse tables
    vectors/            the vectors of solvers such as L-BFGS
    compression/        compressed pushes and pulls
    reducer/            the sums of a script's gradients
    replication/        the replication of slices to their backups
"""

from typing import TYPE_CHECKING

from paramserver.base.exports import lazy_exports

if TYPE_CHECKING:
    from paramserver.shard.applier import Applier
    from paramserver.shard.compression.shadows import NO_SHADOW, shadow_name
    from paramserver.shard.compression.slices import (
        Bytes,
        EncodedGradient,
        ErrorFeedback,
        SliceCodec,
        fits_event_loop,
    )
    from paramserver.shard.dedup import MAX_UNACKED
    from paramserver.shard.dense.transaction import StepTransaction
    from paramserver.shard.loading import load_rows, require_room
    from paramserver.shard.memory import ArrayPool, allocate_resident
    from paramserver.shard.pinning import (
        WEIGHTS_TENSOR,
        PinAtWork,
        PinWork,
        SliceSnapshot,
        can_pin_previous,
        load_snapshot,
    )
    from paramserver.shard.reducer.chunks import check_gathered
    from paramserver.shard.reducer.lossless import lossless_seconds_per_byte
    from paramserver.shard.reducer.payloads import (
        OutgoingSum,
        compress,
        decode_total,
        decompress,
        encode_sums,
        join_payloads,
        padded_size,
        payload_parts,
        payload_size,
        total_room,
    )
    from paramserver.shard.reducer.precision import (
        STORAGE_TYPES,
        Elements,
        all_finite,
        factor_of,
        round_into,
        widen,
    )
    from paramserver.shard.reducer.service import Reducer
    from paramserver.shard.replication.replicator import ReplicationCounters, Replicator
    from paramserver.shard.rows.local import LocalRows
    from paramserver.shard.rows.optimizers import warm_records
    from paramserver.shard.rows.partition import (
        COUNTER_WIDTH,
        RowMemory,
        RowPartition,
        RowSnapshot,
        ages,
        counter_stores,
        stamp,
        store_widths,
    )
    from paramserver.shard.rows.scan import chunk_rows, read_pinned
    from paramserver.shard.rows.store import is_absent
    from paramserver.shard.service import Shard
    from paramserver.shard.slice import DEMOTED, Slice
    from paramserver.shard.store import SliceStore
    from paramserver.shard.table import ShardTable
else:
    __getattr__ = lazy_exports(__name__)
