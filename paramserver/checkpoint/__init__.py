"""Saves the state of tables and runs, and restores it.

This package does not decide when a run is checkpointed (`paramserver.training.driver.saver`), and does
not keep old versions of slices in memory (`paramserver.shard`).

`docs/concepts/checkpoints.md` describes the design, which is the same for tables and for runs.

- `log` commits checkpoints, fences earlier writers and deletes old checkpoints. Start reading there.
- `copying` verifies and copies a checkpoint's files into another log.
- `retention` decides which checkpoints stay.
- `manifest` describes one checkpoint, and `messages` defines the requests to the shards.
- `service` assembles a shard's components, and `calls` runs their blocking calls on threads.
- `slices` pins slices on their primaries, and moves them to and from a checkpoint's files.
- `tables` decides when the tables of the client library are checkpointed and restored.
- `runs` adds the scheduler's state to a run's checkpoints, and exports its models.
- `saved_map` keeps a copy of the cluster map for a restarted coordinator.
- `storage` gives access to shared folders and object stores.
- `tensors` encodes safetensors files, and `tensor_files` reads those that a user may overwrite.
- `rows` and `row_checksums` store sparse tables in a model file.
"""

from typing import TYPE_CHECKING

from paramserver.base.exports import lazy_exports

if TYPE_CHECKING:
    from paramserver.checkpoint.calls import StorageCalls
    from paramserver.checkpoint.copying import copy_checkpoint_files, digest_of, stage_range
    from paramserver.checkpoint.log import MIN_KEPT, READ_BYTES, CheckpointLog
    from paramserver.checkpoint.manifest import (
        FileDigest,
        Manifest,
        decode_manifest,
        encode_manifest,
    )
    from paramserver.checkpoint.rows import (
        ROWS_PREFIX,
        MappedRows,
        add_rows,
        dense_part,
        lookup_rows,
        row_counts,
        row_tensors,
        write_rows,
    )
    from paramserver.checkpoint.runs.checkpointer import Checkpointer
    from paramserver.checkpoint.runs.export import ModelExport, export_model
    from paramserver.checkpoint.runs.optimizer_state import OptimizerState
    from paramserver.checkpoint.runs.run_log import RunLog
    from paramserver.checkpoint.runs.saved import (
        BEST_FILE,
        CHECKPOINTS_DIR,
        MODEL_FILE,
        MODEL_INFO_FILE,
        STATE_FILE,
        Checkpoint,
        attempt_and_step,
        has_checkpoints,
        is_ahead,
        load_latest,
        newest_manifest,
        open_log,
        refuse_remains,
        run_location,
    )
    from paramserver.checkpoint.saved_map import (
        coordinator_directory,
        keep_map_saved,
        read_saved_map,
        write_saved_map,
    )
    from paramserver.checkpoint.service import CheckpointService
    from paramserver.checkpoint.storage.bucket import STREAM_BYTES, Bucket, ObjectInfo
    from paramserver.checkpoint.storage.default import default_storage
    from paramserver.checkpoint.storage.directory import (
        Directory,
        LocalDirectory,
        Subdirectory,
        open_directory,
        sync_folder,
    )
    from paramserver.checkpoint.storage.identity import (
        NO_STORAGE,
        find_storage,
        init_storage,
        open_storage,
    )
    from paramserver.checkpoint.storage.urls import SCHEMES, ObjectUrl, parse_location
    from paramserver.checkpoint.tables.catalog import roll_back
    from paramserver.checkpoint.tables.restorer import Restorer
    from paramserver.checkpoint.tensor_files import TensorFile, TensorInfo, read_json_metadata
    from paramserver.checkpoint.tensors import (
        Tensors,
        encode_tensors,
        stream_safetensors,
        view_metadata,
        view_tensors,
        write_safetensors,
    )
else:
    __getattr__ = lazy_exports(__name__)
