"""The worker of a run, which requests work, pulls weights, computes, pushes and reports.

The numerical work is not here: a `paramserver.training.task.Compute` does it.

- `role` opens the device and joins one run after another.
- `loop` hands each of the scheduler's assignments to a training loop.
- `deltas` is the loop of SSP and ASP: it takes local steps while it exchanges deltas. Start there.
- `bsp` and `stale_gradients` (SSP and ASP without local steps) are the other loops.
- `trainer` is their base class, and `pushing` sends stale gradients at the `stale_rate`.
- `overlap` hides the transfers of a BSP step between hosts, and `fresh_steps` plans its local steps.
- `reporter` talks to the scheduler. `table` and `prefetch` talk to the shards.
- `compute_thread` calls the `Compute`, and validates what it returns.
- `limits` says when a gradient is suspicious, and `watch` whether the data or the device has caused it.
- `speed` and `stopwatch` measure how the worker spends its time.
"""

from typing import TYPE_CHECKING

from paramserver.base.exports import lazy_exports

if TYPE_CHECKING:
    from paramserver.worker.limits import MAX_UNEXPLAINED, NormLimit, is_unexplained
    from paramserver.worker.reporter import MAX_ERROR_CHARS, TRANSIENT_ERRORS, Reporter
    from paramserver.worker.role import WorkerRole
    from paramserver.worker.speed import SpeedMeter
else:
    __getattr__ = lazy_exports(__name__)
