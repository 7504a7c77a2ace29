"""The base class of a worker's training loops: BSP, and SSP or ASP with deltas or gradients."""

from __future__ import annotations

from dataclasses import dataclass

from paramserver.config import TableRunSpec
from paramserver.worker.compute_thread import ComputeThread
from paramserver.worker.prefetch import WeightPrefetcher
from paramserver.worker.reporter import Reporter
from paramserver.worker.stopwatch import Stopwatch
from paramserver.worker.table import WorkerTable
from paramserver.worker.watch import DeviceWatch


@dataclass(eq=False, repr=False)
class Trainer:
    """The components that the training loops of one incarnation of a worker share.

    Attributes:
        spec: The run's specification.
        reporter: The client of the run's scheduler.
        table: The client of the run's weights.
        prefetcher: Pulls and holds the weights. In SSP it respects the staleness bound.
        thread: Does the numerical work.
        stopwatch: Records how the worker spends its time.
        watch: Settles suspicious gradients.
    """

    spec: TableRunSpec
    reporter: Reporter
    table: WorkerTable
    prefetcher: WeightPrefetcher
    thread: ComputeThread
    stopwatch: Stopwatch
    watch: DeviceWatch

    def __post_init__(self) -> None:
        """Set up the loop's own state. The generated ``__init__`` calls a subclass's override."""
