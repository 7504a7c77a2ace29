"""The scheduler: assigns a training run's work to workers and tracks their results.

Each run has its own scheduler, which is a deterministic state machine that is replicated along a chain
of peers. The scheduler never handles weights or gradients (see `paramserver.shard`). It does not decide
which runs start or which workers a run gets (see `paramserver.cluster.leader`).

    host            starts and stops this peer's scheduler replicas as the cluster map changes
    serving/        turns requests into events, and carries out the resulting instructions
    replicated/     sends the log of events to the backups
    machine/        the state machine of each kind of run: its phases, and the handling of each event
    explanation/    says why a run is as fast as it is, and which setting would help
    dispatch/       divides examples among workers in BSP, SSP and ASP, and for evaluation
    spares/         decides which workers a run is faster without
    state/          records of workers, statistics, validations and user-visible events
    advice          the settings that warnings and error messages suggest
    messages        the requests and replies that workers, drivers and operators exchange with it
    run_document    the format of a run's status
    gaps            the steps whose work was lost with a script's main worker

Start reading at `paramserver.scheduler.machine.kinds`.
"""

from typing import TYPE_CHECKING

from paramserver.base.exports import lazy_exports

if TYPE_CHECKING:
    from paramserver.scheduler.dispatch.deltas import ASSIGNMENT_STEPS
    from paramserver.scheduler.dispatch.evaluation import Split, evaluation_ranges
    from paramserver.scheduler.dispatch.local_steps import most_steps
    from paramserver.scheduler.dispatch.outliers import (
        OUTLIER_FACTOR,
        norms_agree,
        outvoted,
        results_agree,
    )
    from paramserver.scheduler.gaps import Gap, describe_gaps, merge_gaps
    from paramserver.scheduler.host import EndedRun, SchedulerHost
    from paramserver.scheduler.machine.kinds import StoredProgress, new_run, read_progress
    from paramserver.scheduler.machine.progress import SavedProgress
    from paramserver.scheduler.run_document import (
        EpochEnd,
        HostGain,
        JournalEvent,
        RunDocument,
        SpareDocument,
        SpeedDocument,
        StalenessDocument,
        TimeBreakdownDocument,
        TimeDocument,
        ValidationEnd,
        Validations,
        WorkerDocument,
        checkpoint_age,
        epoch_ends,
        workers_in_use,
    )
    from paramserver.scheduler.serving.probes import responds
    from paramserver.scheduler.state.early_stopping import exploded, exploded_since_pretraining
else:
    __getattr__ = lazy_exports(__name__)
