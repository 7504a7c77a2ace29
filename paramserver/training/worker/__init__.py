"""The worker of a run, which requests work, pulls weights, computes, pushes and reports.

The numerical work is not here: a `paramserver.training.task.Compute` does it.

- `role` opens the device and joins one run after another.
- `loop` executes the scheduler's assignments in one run. Start reading there.
- `deltas` is the loop of SSP and ASP: it pulls, takes local steps, and pushes the delta.
- `bsp`, `ranges` (SSP and ASP with gradients) and `diloco` are the other training loops.
- `trainer` is their base class, and `pushing` sends the pushes of SSP and ASP.
- `overlap` hides the transfers of a BSP step between hosts.
- `local_schedule` plans a worker's local steps, and `downpour` keeps its own weights between them.
- `reporter` talks to the scheduler. `table`, `shadows`, `prefetch` and `rows` talk to the shards.
- `compute_thread` calls the `Compute`, and validates what it returns.
- `speed` and `stopwatch` measure how the worker spends its time.
"""
