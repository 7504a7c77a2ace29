"""Implements ``paramserver check``, which rehearses failures in short runs of a user's script.

- `session` runs the scenarios, each as a real ``paramserver run``. Start reading there.
- `scenarios` chooses the step of the faults, and judges each scenario. It does no I/O.
- `comparison` compares the results of two runs. It does no I/O, so `weights` reads their model files.
- `determinism` asks the frameworks to avoid noise.
- `group` runs in the workers. It cuts their loops short, injects the fault, and records what happens.
- `journal` holds those records, through which the workers also wait for each other.
- `workspace` is the copy of the user's directory.
- `child` executes ``paramserver run``, also for `report`, the test of PyTorch in ``doctor --report``.
"""
