"""Saves the state of tables and runs, and restores it.

This package does not decide when a run is checkpointed (`paramserver.training.driver.saver`), and does
not keep old versions of slices in memory (`paramserver.shard`).

- `runs` has the checkpoints that a driver writes into a run's directory. Start with `runs.files`.
- `tables` has the checkpoints that shards write to ``cluster.storage``. Start with `tables.log`.
- `storage` gives access to shared folders and object stores.
- `tensors` reads and writes safetensors files.
- `rows` and `row_checksums` store sparse tables in a model file.
- `messages` defines the requests with which shards write and load slices.
"""

from typing import TYPE_CHECKING

from paramserver.base.exports import lazy_exports

if TYPE_CHECKING:
    from paramserver.checkpoint.rows import (
        ROWS_PREFIX,
        MappedRows,
        add_rows,
        dense_part,
        lookup_rows,
        row_tensors,
    )
    from paramserver.checkpoint.runs.checkpointer import Checkpointer, Snapshot
    from paramserver.checkpoint.runs.files import (
        CHECKPOINTS_DIR,
        MANIFEST,
        MAX_MANIFEST_BYTES,
        MODEL_FILE,
        MODEL_INFO_FILE,
        STORED_SUFFIX,
        Checkpoint,
        StoredSlices,
        attempt_and_step,
        checkpoint_name,
        is_ahead,
        list_checkpoints,
        load,
        load_latest,
        next_attempt,
        step_of,
        write,
    )
    from paramserver.checkpoint.runs.remote.index import RunIndex, RunLock, read_index
    from paramserver.checkpoint.runs.remote.parts import download, download_latest, run_url
    from paramserver.checkpoint.runs.remote.uploader import RunFiles, Uploader
    from paramserver.checkpoint.runs.row_state import write_rows
    from paramserver.checkpoint.runs.row_transfer import PinnedRows, RowSource
    from paramserver.checkpoint.runs.snapshots import SnapshotClient, TableState
    from paramserver.checkpoint.storage.bucket import STREAM_BYTES, Bucket, ObjectInfo
    from paramserver.checkpoint.storage.directory import Directory, LocalDirectory, open_directory
    from paramserver.checkpoint.storage.identity import find_storage, init_storage, open_storage
    from paramserver.checkpoint.storage.urls import SCHEMES, ObjectUrl, parse_location
    from paramserver.checkpoint.tables.calls import StorageCalls
    from paramserver.checkpoint.tables.checkpointer import MAX_ABANDONED
    from paramserver.checkpoint.tables.primaries import Primaries
    from paramserver.checkpoint.tables.restorer import Restorer
    from paramserver.checkpoint.tables.runs import CheckpointId, RunSlices
    from paramserver.checkpoint.tables.service import DurableTables
    from paramserver.checkpoint.tensors import (
        MappedTensors,
        Tensors,
        encode_tensors,
        read_json_metadata,
        view_tensors,
        write_safetensors,
    )
else:
    __getattr__ = lazy_exports(__name__)
