"""The worker of a run, which requests work, pulls weights, computes, pushes and reports.

The numerical work is not here: a `paramserver.training.task.Compute` does it.

- `role` opens the device and joins one run after another.
- `loop` hands each of the scheduler's assignments to a training loop.
- `deltas` is the loop of SSP and ASP: it pulls, takes local steps, and pushes the delta. Start there.
- `bsp`, `stale_gradients` (SSP and ASP without local steps) and `diloco` are the other loops.
- `trainer` is their base class, and `pushing` sends the pushes of SSP and ASP.
- `overlap` hides the transfers of a BSP step between hosts.
- `local_schedule` plans a worker's local steps.
- `reporter` talks to the scheduler. `table`, `shadows`, `prefetch` and `rows` talk to the shards.
- `compute_thread` calls the `Compute`, and validates what it returns.
- `speed` and `stopwatch` measure how the worker spends its time.
"""
