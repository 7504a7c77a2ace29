"""The worker of a run, which requests work, pulls weights, computes, pushes and reports.

The numerical work is not here: a `paramserver.training.task.Compute` does it.

- `role` opens the device and joins one run after another.
- `loop` hands each of the scheduler's assignments to a training loop.
- `deltas` is the loop of SSP and ASP: it takes local steps while it exchanges deltas. Start there.
- `bsp` and `stale_gradients` (SSP and ASP without local steps) are the other loops.
- `trainer` is their base class, and `pushing` sends stale gradients at the `stale_rate`.
- `overlap` hides the transfers of a BSP step between hosts, and `fresh_steps` plans its local steps.
- `reporter` talks to the scheduler. `table`, `prefetch` and `rows` talk to the shards.
- `compute_thread` calls the `Compute`, and validates what it returns.
- `watch` settles whether a suspicious gradient comes from the data or from a faulty device.
- `speed` and `stopwatch` measure how the worker spends its time.
"""
