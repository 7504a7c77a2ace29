"""Trains a model on a cluster, without knowing the model or the format of its data.

A run has one driver and any number of workers. This package has the driver, and what it shares with
`paramserver.worker`. It does not decide which worker computes what (`paramserver.scheduler`), apply
updates (`paramserver.shard`), define the files of checkpoints (`paramserver.checkpoint`) or contain any
model (`nodes`).

- `task` defines the protocols that a kind of model implements. Start reading there.
- `driver` submits a run, follows it, and saves its checkpoints and its model.
- `rows` fetches the rows of sparse tables that a computation reads.
- `traffic` fits the transfers of a worker, also those of a script's worker, to the slowest link.
- `blobs` delivers the training data from the driver to the workers.
- `copies` keeps the checkpoints on a second machine while a run trains on a single host.
- `context` lists the parts of a peer that a driver or a worker may use.
- `events` and `result` describe a run's progress and its outcome, whose file `result_file` names.
"""

from typing import TYPE_CHECKING

from paramserver.base.exports import lazy_exports

if TYPE_CHECKING:
    from paramserver.training.blobs.client import BlobClient
    from paramserver.training.blobs.relay import BlobRelay
    from paramserver.training.context import PeerContext, Role, run_router, wait_for_primaries
    from paramserver.training.copies.keeper import CopyCheckpoint, DriverSite
    from paramserver.training.copies.sender import send_checkpoint
    from paramserver.training.copies.store import STAGING, CopyReceiver, CopyStore
    from paramserver.training.driver.base import BaseDriver, StateListener
    from paramserver.training.driver.best_model import link, read_validation, set_aside
    from paramserver.training.driver.diagnosis import missing_peers
    from paramserver.training.driver.directory import (
        LOCK_FILE,
        RUNS,
        RunDirectory,
        is_locked,
        require_unlocked,
    )
    from paramserver.training.driver.driver import Driver
    from paramserver.training.driver.ownership import discard, is_member, read_submitted, withdraw
    from paramserver.training.driver.plan import BasePlan, Plan, Resume, ScriptPlan, new_run_name
    from paramserver.training.driver.restarts import drive
    from paramserver.training.driver.script_driver import ScriptDriver
    from paramserver.training.events import (
        EVENTS_FILE,
        Event,
        EventStream,
        Gap,
        Sink,
        with_validation,
    )
    from paramserver.training.result import Result
    from paramserver.training.result_file import RESULT_FILE
    from paramserver.training.rows import RowCall, RowFetcher, StepPassed
    from paramserver.training.task import (
        FULL_BATCH,
        MAX_PROBED_PARAMETERS,
        Backend,
        BlobFetcher,
        CheckedCompute,
        Compute,
        DeviceCompute,
        LocalCompute,
        LocalSteps,
        MemberTask,
        MicrobatchInfo,
        OptimizerStep,
        OverlapCompute,
        ReportActivity,
        RowGradient,
        RowReader,
        RunSolver,
        SolverOutcome,
        SparseCompute,
        StepResult,
        SummingCompute,
        Task,
        Transfers,
    )
    from paramserver.training.traffic import ChunkLimits, CompressionSwitch, bytes_in_flight
else:
    __getattr__ = lazy_exports(__name__)
