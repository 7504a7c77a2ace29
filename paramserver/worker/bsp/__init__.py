"""A worker's part in BSP training.

- `machine` decides which step comes next, also after a failover. Start reading there.
- `trainer` is its shell, which pulls, pushes and reports.
- `gradients` computes the sums that a step pushes, and `summation` adds them in a fixed order.
- `burst` takes many steps at a time on a peer that trains alone.
"""
